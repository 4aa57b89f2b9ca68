//! Reserves ports on 127.0.0.1, so that many test clusters can start at the same time.
//!
//! The range is divided into blocks. A process owns a block while it listens on the block's first
//! port, so the kernel releases the block when the process exits. The other ports of the block stay
//! reserved even while no server listens on them, for example during a restart.
//!
//! The tests of the Python and Java clients use the same range and block size.

use rand::seq::SliceRandom;
use std::io::{Error, ErrorKind, Result};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

/// Below the ephemeral range, from which outgoing connections get their ports.
const PORTS: Range<u16> = 10_000..32_000;
const BLOCK_PORTS: u16 = 100;

/// A block of ports. Dropping it releases them.
#[derive(Debug)]
pub struct Block {
    unused: Range<u16>,
    _lock: TcpListener,
}

impl Block {
    /// The number of ports that a block hands out.
    pub const CAPACITY: u16 = BLOCK_PORTS - 1;

    /// Reserves a block that has no owner and no listener.
    pub fn reserve() -> Result<Block> {
        let mut starts: Vec<u16> = PORTS.step_by(BLOCK_PORTS.into()).collect();
        starts.shuffle(&mut rand::rng());
        let mut cause = Error::from(ErrorKind::AddrInUse);
        for start in starts {
            match Block::reserve_at(start) {
                Ok(block) => return Ok(block),
                Err(error) => cause = error,
            }
        }
        let message = format!("no block of ports in {PORTS:?} is free on 127.0.0.1: {cause}");
        Err(Error::new(cause.kind(), message))
    }

    /// Reserves the block that contains `port`, if there is one and it is free.
    #[must_use]
    pub fn reserve_around(port: u16) -> Option<Block> {
        let offset = PORTS.contains(&port).then(|| (port - PORTS.start) % BLOCK_PORTS)?;
        Block::reserve_at(port - offset).ok()
    }

    fn reserve_at(start: u16) -> Result<Block> {
        let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let block = Block { unused: start + 1..start + BLOCK_PORTS, _lock: listen(start)? };
        // An unrelated program, or a server of the previous owner, can listen in the block.
        block.unused.clone().try_for_each(|port| listen(port).map(drop))?;
        Ok(block)
    }

    /// The first of `count` consecutive ports. The block hands out each port once.
    pub fn take(&mut self, count: u16) -> Result<u16> {
        if usize::from(count) > self.unused.len() {
            let message = format!("the block does not have {count} unused ports");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        self.unused.start += count;
        Ok(self.unused.start - count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_has_one_owner() {
        let block = Block::reserve().unwrap();
        assert!(Block::reserve_around(block.unused.start).is_none());
    }

    #[test]
    fn a_block_with_a_server_of_its_previous_owner_is_not_free() {
        let mut block = Block::reserve().unwrap();
        let port = block.take(1).unwrap();
        let _server = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        drop(block);
        assert!(Block::reserve_around(port).is_none());
    }

    #[test]
    fn a_block_hands_out_its_capacity_and_not_its_lock() {
        let mut block = Block::reserve().unwrap();
        assert_eq!(block.take(Block::CAPACITY).unwrap() % BLOCK_PORTS, 1);
        assert!(block.take(1).is_err());
    }

    #[test]
    fn a_port_outside_the_range_has_no_block() {
        for port in [0, PORTS.start - 1, PORTS.end, u16::MAX] {
            assert!(Block::reserve_around(port).is_none());
        }
    }
}
