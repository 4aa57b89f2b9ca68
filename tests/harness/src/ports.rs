//! Reserves ports on 127.0.0.1, so that tests and benchmarks can run at the same time.

pub use flotilla_base::ports::Block;

use crate::Error;
use std::sync::{Mutex, PoisonError};

/// Reserves `count` consecutive ports until this process exits, and returns the first one.
pub fn reserve(count: u16) -> Result<u16, Error> {
    static BLOCKS: Mutex<Vec<Block>> = Mutex::new(Vec::new());
    let mut blocks = BLOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(first) = blocks.iter_mut().find_map(|block| block.take(count).ok()) {
        return Ok(first);
    }
    let mut block = Block::reserve().map_err(Error::about("cannot reserve ports"))?;
    let first = block.take(count).map_err(Error::about("cannot reserve ports"))?;
    blocks.push(block);
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_port_is_reserved_twice() {
        let firsts = (0..10).map(|_| reserve(30).unwrap());
        let ports: BTreeSet<u16> = firsts.flat_map(|first| first..first + 30).collect();
        assert_eq!(ports.len(), 300);
        assert!(reserve(Block::CAPACITY + 1).is_err());
    }
}
