//! The client's work per operation, without tasks and network.

use super::Case;
use crate::keys::spread_key;
use bytes::Bytes;
use flotilla_client::bench::Packing;
use flotilla_client::pb;
use std::hint::black_box;

const REGIONS: u8 = 24;
const OPS: u64 = 100;

fn packing() -> Packing {
    let bound = |number: u8| match number {
        0 | REGIONS => Bytes::new(),
        number => {
            let byte = u32::from(number) * 256 / u32::from(REGIONS);
            Bytes::copy_from_slice(&[u8::try_from(byte).expect("below 256")])
        }
    };
    let region = |number: u8| pb::Region {
        region: u64::from(number) + 1,
        group: u64::from(number) + 1,
        start: bound(number),
        end: bound(number + 1),
        epoch: Some(pb::Epoch { version: 1, members: 1 }),
        leader_store: 1,
        ..Default::default()
    };
    let regions: Vec<pb::Region> = (0..REGIONS).map(region).collect();
    Packing::new(&regions, OPS as usize)
}

/// Finds the region of a key.
#[must_use]
pub fn route() -> Case<()> {
    let packing = packing();
    let keys: Vec<Bytes> = (0..OPS).map(spread_key).collect();
    let run = move |()| {
        black_box(keys.iter().map(|key| packing.route(key)).sum::<u64>());
    };
    Case::new("client/route", OPS, || (), run)
}

/// 100 stamped puts over 24 regions: routed, packed and encoded into one frame, answered.
#[must_use]
pub fn pack() -> Case<()> {
    let mut packing = packing();
    let value = Bytes::from_static(b"sixteen bytes...");
    let puts: Vec<(Bytes, Bytes)> = (0..OPS).map(|i| (spread_key(i), value.clone())).collect();
    // The first answers tell the client that the regions take stamps.
    for stamped in [false, true] {
        let frames = packing.pack(&puts);
        for request in frames.iter().flat_map(|frame| &frame.requests) {
            assert_eq!(request.stamp.is_some_and(|stamp| stamp.writer != 0), stamped);
        }
        packing.answer(&frames);
    }
    let mut chunk = Vec::new();
    let run = move |()| {
        chunk.clear();
        assert_eq!(packing.pack_and_answer(&puts, &mut chunk), puts.len(), "all are answered");
    };
    Case::new("client/pack and answer a frame of 100 puts", OPS, || (), run)
}
