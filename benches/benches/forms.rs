//! Encoding and decoding: the client's frames, the log's commands, the frames between stores; and
//! the client's routing and packing; and whole calls.

mod timed;

use criterion::{Criterion, criterion_group, criterion_main};
use flotilla_benches::cases::calls::{self, Verb};
use flotilla_benches::cases::client;
use flotilla_benches::cases::frames::{self, Requests};
use flotilla_client::Rpc;
use timed::time;

fn forms(criterion: &mut Criterion) {
    for requests in [Requests::Batched, Requests::Single, Requests::Stamped] {
        time(criterion, frames::encode_requests(requests));
        time(criterion, frames::decode_requests(requests));
    }
    time(criterion, frames::commands());
    time(criterion, frames::stamped_commands());
    time(criterion, frames::envelopes());
    time(criterion, client::route());
    time(criterion, client::pack());
    for rpc in [Rpc::Unary, Rpc::Stream] {
        time(criterion, calls::one_by_one(Verb::Put, rpc));
        time(criterion, calls::one_by_one(Verb::Get, rpc));
    }
}

criterion_group! { name = benches; config = timed::criterion(); targets = forms }
criterion_main!(benches);
