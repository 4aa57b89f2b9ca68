//! Operations as the parts of a request.
//!
//! Puts, deletes and gets are encoded without their generated messages, so that a key or value is
//! copied only once. The bytes of each part are those that prost would write.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::{settle, txn};
use crate::operation::{Operation, Range};
use crate::pb;

/// `RequestFrame.requests`, `WriteBatch.writes` and `Gets.keys`.
const ITEM: u32 = 1;
/// The fields of `Request`.
const WRITES: u32 = 4;
const GETS: u32 = 5;
/// The fields of `Write`.
const KEY: u32 = 1;
const VALUE: u32 = 2;

fn scan_request(range: &Range) -> pb::Scan {
    pb::Scan {
        start: range.in_region.0.clone(),
        end: range.in_region.1.clone(),
        limit: range.limit,
        bytes_max: 0,
        reverse: range.reverse_from.is_some(),
        keys_only: range.keys_only,
    }
}

/// The size of a field with `length` bytes of content.
fn field_bytes(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

#[inline]
fn begin_field(number: u32, length: usize, out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

#[inline]
fn put_field(number: u32, content: &[u8], out: &mut Vec<u8>) {
    begin_field(number, content.len(), out);
    out.extend_from_slice(content);
}

/// The length of the `Write` of a put or delete, or of the key of a get.
fn item_length(operation: &Operation) -> usize {
    match operation {
        Operation::Put { key, value } => field_bytes(key.len()) + field_bytes(value.len()),
        Operation::Delete { key } => field_bytes(key.len()),
        get => get.key().len(),
    }
}

/// Appends a put or delete to a `WriteBatch`, or a get to `Gets`.
#[inline]
fn put_item(operation: &Operation, out: &mut Vec<u8>) {
    begin_field(ITEM, item_length(operation), out);
    match operation {
        Operation::Put { key, value } => {
            put_field(KEY, key, out);
            put_field(VALUE, value, out);
        }
        Operation::Delete { key } => put_field(KEY, key, out),
        get => out.extend_from_slice(get.key()),
    }
}

/// Appends `request` to an encoded `RequestFrame`.
pub(super) fn append(request: &pb::Request, out: &mut Vec<u8>) {
    prost::encoding::message::encode(ITEM, request, out);
}

/// [`append`] for a request that also gets `items`: only gets, or only puts and deletes.
pub(super) fn append_with_items<'a>(
    request: &pb::Request,
    items: impl Iterator<Item = &'a Operation> + Clone,
    out: &mut Vec<u8>,
) {
    let number = if items.clone().next().is_some_and(Operation::is_read) { GETS } else { WRITES };
    let items_length = items.clone().map(|item| field_bytes(item_length(item))).sum();
    let length = request.encoded_len() + field_bytes(items_length);
    out.reserve(field_bytes(length));
    begin_field(ITEM, length, out);
    request.encode_raw(out);
    begin_field(number, items_length, out);
    items.for_each(|item| put_item(item, out));
}

/// Puts `operation` into `request`, which has no other operation unless both are transactions.
pub(super) fn add(request: &mut pb::Request, operation: &Operation) {
    match operation {
        Operation::Put { .. } | Operation::Delete { .. } => {
            let mut writes = Vec::with_capacity(field_bytes(item_length(operation)));
            put_item(operation, &mut writes);
            request.writes = writes.into();
        }
        Operation::Update(update) => {
            let write = pb::Write { update: Some((**update).clone()), ..Default::default() };
            request.writes = Bytes::from(pb::WriteBatch { writes: vec![write] }.encode_to_vec());
        }
        Operation::Txn(_) | Operation::Renew(_) => txn::add(request, operation),
        Operation::Settle(settling) => settle::add(request, settling),
        Operation::Get { key, .. } => request.gets = Some(pb::Gets { keys: vec![key.clone()] }),
        Operation::Scan(range) => {
            request.background = range.background;
            request.scan = Some(scan_request(range));
        }
    }
}

/// A request with a single operation, for unary calls.
pub(super) fn single_request(operation: &Operation, region: u64, epoch: pb::Epoch) -> pb::Request {
    let mut request = pb::Request { id: 1, region, epoch: Some(epoch), ..Default::default() };
    add(&mut request, operation);
    operation.consistency().set_on(&mut request);
    request
}
