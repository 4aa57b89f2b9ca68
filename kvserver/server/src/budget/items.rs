//! Estimates the size of a protobuf message in memory, before it is decoded.
//!
//! An empty item of a list has two bytes on the wire, and can have hundreds in memory. The estimate
//! walks the encoded message along its descriptor, and adds the size of each item and each embedded
//! message. The contents of strings and bytes are not counted: the length of the message covers them.

use parking_lot::RwLock;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use std::collections::HashMap;
use std::sync::LazyLock;
use tonic::Status;

/// The most that the items of a client's message may take. The largest valid request, 256
/// transactions of 1,024 operations, takes 52 MiB.
const ITEM_BYTES_MAX: usize = 56 << 20;
/// The same between servers, where a heartbeat lists all regions of a store.
const SERVER_ITEM_BYTES_MAX: usize = 256 << 20;
/// The sizes of fields in a decoded message.
const SCALAR_BYTES: usize = 8;
const BUFFER_BYTES: usize = 32;
/// The decoder has the same limit.
const DEPTH_MAX: usize = 100;

static METHODS: LazyLock<RwLock<HashMap<String, Method>>> = LazyLock::new(|| {
    let sets = [
        flotilla_client::pb::DESCRIPTORS,
        flotilla_client::mq::pb::DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
    ];
    RwLock::new(sets.into_iter().flat_map(methods).collect())
});

/// Makes the methods of an encoded `FileDescriptorSet` known. The public services are known already.
pub fn add_descriptors(set: &[u8]) {
    let methods = methods(set);
    METHODS.write().extend(methods);
}

/// What the budget knows about the requests of a gRPC method.
#[derive(Clone, Copy, Debug)]
pub struct Method {
    /// The message types of its descriptor set, and the index of its request type.
    request: Option<(&'static [Shape], usize)>,
    /// The client may send more than one message.
    pub(crate) is_streaming: bool,
    pub(super) is_between_servers: bool,
    /// Its requests are Oxia's `WriteRequest`.
    pub(super) is_oxia_write: bool,
    /// The service itself may have a lower limit.
    pub(super) message_bytes_max: usize,
}

/// A message type.
#[derive(Debug)]
struct Shape {
    bytes: usize,
    /// The fields that take memory outside the message, by their number.
    fields: Vec<(u32, Field)>,
}

#[derive(Clone, Copy, Debug)]
enum Field {
    /// One or a list, of the shape with this index.
    Messages(usize),
    /// A list of strings or bytes, or of a type of another descriptor set.
    Buffers,
    /// A list of numbers, each of which has at least so many bytes on the wire.
    Numbers(usize),
}

impl Method {
    /// The method with this path. If it has no descriptor, its items are not counted.
    #[must_use]
    pub fn of(path: &str) -> Method {
        METHODS.read().get(path).copied().unwrap_or_else(|| Method::new(path, None, true))
    }

    fn new(path: &str, request: Option<(&'static [Shape], usize)>, is_streaming: bool) -> Method {
        let (is_between_servers, message_bytes_max) = match path.split('.').nth(1) {
            Some("placement" | "raftstore") => (true, 64 << 20),
            Some("mq" | "oxia" | "streamnative") => (false, 16 << 20),
            Some("kv") => (false, 8 << 20),
            _ => (false, 64 << 10),
        };
        let is_oxia_write = path.contains(".OxiaClient/Write");
        Method { request, is_streaming, is_between_servers, is_oxia_write, message_bytes_max }
    }

    /// The memory that the items of `message` will take. Fails if that is above the limit.
    pub(super) fn item_bytes(&self, message: &[u8]) -> Result<usize, Status> {
        let Some((shapes, request)) = self.request else { return Ok(0) };
        let max = if self.is_between_servers { SERVER_ITEM_BYTES_MAX } else { ITEM_BYTES_MAX };
        let mut walk = Walk { shapes, bytes: 0, max };
        match walk.message(request, message, 0) {
            Some(()) => Ok(walk.bytes),
            None if walk.bytes > max => Err(Status::invalid_argument(format!(
                "the message has too many items: they would take more than {} MiB of memory; \
                 send several smaller messages",
                max >> 20
            ))),
            None => Err(Status::internal("the message is not valid protobuf")),
        }
    }
}

/// The key of the first put, as far as `start` has it. `start` is the beginning of Oxia's `WriteRequest`.
pub(super) fn first_oxia_key(mut start: &[u8]) -> Option<&[u8]> {
    loop {
        match (decode_key(&mut start).ok()?, decode_varint(&mut start).ok()?) {
            ((1, WireType::LengthDelimited), length) => {
                return Some(&start[..start.len().min(length as usize)]);
            }
            // It skips the shard, and enters the put.
            ((1, WireType::Varint) | (2, WireType::LengthDelimited), _) => {}
            _ => return None,
        }
    }
}

struct Walk {
    shapes: &'static [Shape],
    bytes: usize,
    max: usize,
}

impl Walk {
    /// `None` if the message is malformed or the limit is exceeded.
    fn message(&mut self, shape: usize, mut rest: &[u8], depth: usize) -> Option<()> {
        let fields = &self.shapes[shape].fields;
        // The fields of a group are unknown to the decoder. They are counted all the same.
        while !rest.is_empty() && !fields.is_empty() {
            let (number, wire_type) = decode_key(&mut rest).ok()?;
            let length = match wire_type {
                WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
                WireType::LengthDelimited => decode_varint(&mut rest).ok()?.try_into().ok()?,
                WireType::SixtyFourBit => 8,
                WireType::ThirtyTwoBit => 4,
                WireType::StartGroup | WireType::EndGroup => 0,
            };
            let content = rest.split_off(..length)?;
            match fields.iter().find(|(known, _)| *known == number).map(|(_, field)| *field) {
                Some(Field::Messages(inner)) if wire_type == WireType::LengthDelimited => {
                    self.bytes += self.shapes[inner].bytes;
                    (depth < DEPTH_MAX).then(|| self.message(inner, content, depth + 1))??;
                }
                Some(Field::Buffers) => self.bytes += BUFFER_BYTES,
                Some(Field::Numbers(width)) => self.bytes += (length / width).max(1) * SCALAR_BYTES,
                _ => {}
            }
            if self.bytes > self.max {
                return None;
            }
        }
        Some(())
    }
}

/// The methods of a descriptor set by their paths. The shapes live as long as the process.
fn methods(set: &[u8]) -> Vec<(String, Method)> {
    let set = FileDescriptorSet::decode(set).expect("the build has encoded the descriptors");
    let mut types = Vec::new();
    for file in &set.file {
        collect_types(&format!(".{}", file.package()), &file.message_type, &mut types);
    }
    let indexes: HashMap<&str, usize> =
        types.iter().enumerate().map(|(index, (name, _))| (name.as_str(), index)).collect();
    let shapes = types.iter().map(|(_, message)| shape(message, &indexes));
    let shapes: &'static [Shape] = shapes.collect::<Vec<_>>().leak();
    let mut methods = Vec::new();
    for file in &set.file {
        for (service, method) in
            file.service.iter().flat_map(|it| it.method.iter().map(move |method| (it, method)))
        {
            let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
            let request = indexes.get(method.input_type()).map(|index| (shapes, *index));
            let method = Method::new(&path, request, method.client_streaming());
            methods.push((path, method));
        }
    }
    methods
}

fn collect_types<'a>(
    scope: &str,
    messages: &'a [DescriptorProto],
    types: &mut Vec<(String, &'a DescriptorProto)>,
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect_types(&name, &message.nested_type, types);
        types.push((name, message));
    }
}

fn shape(message: &DescriptorProto, indexes: &HashMap<&str, usize>) -> Shape {
    let is_list = |field: &FieldDescriptorProto| field.label() == Label::Repeated;
    let bytes = |field: &FieldDescriptorProto| match field.r#type() {
        Type::String | Type::Bytes | Type::Message => BUFFER_BYTES,
        _ if is_list(field) => BUFFER_BYTES,
        _ => SCALAR_BYTES,
    };
    let outside = |field: &FieldDescriptorProto| {
        let kind = match (field.r#type(), indexes.get(field.type_name())) {
            (Type::Message, Some(index)) => Field::Messages(*index),
            _ if !is_list(field) => return None,
            (Type::String | Type::Bytes | Type::Message, _) => Field::Buffers,
            (Type::Fixed64 | Type::Sfixed64 | Type::Double, _) => Field::Numbers(8),
            _ => Field::Numbers(1),
        };
        Some((field.number() as u32, kind))
    };
    Shape {
        bytes: message.field.iter().map(bytes).sum(),
        fields: message.field.iter().filter_map(outside).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_client::limits::{TXN_OPS_MAX, TXNS_MAX};
    use flotilla_client::{CALL_PATH, pb};
    use tonic::Code;

    fn item_bytes(request: &pb::Request) -> Result<usize, Code> {
        Method::of(CALL_PATH).item_bytes(&request.encode_to_vec()).map_err(|status| status.code())
    }

    #[test]
    fn the_largest_valid_request_passes_with_an_estimate_of_at_least_its_size() {
        let txn = pb::Txn { then: vec![pb::Op::default(); TXN_OPS_MAX], ..pb::Txn::default() };
        let request = pb::Request { txns: vec![txn; TXNS_MAX], ..pb::Request::default() };
        let real = TXNS_MAX * TXN_OPS_MAX * size_of::<pb::Op>();
        assert!((real..2 * real).contains(&item_bytes(&request).unwrap()));
    }

    #[test]
    fn values_that_look_like_items_are_not_counted() {
        let request =
            pb::Request { writes: [0x0a, 0].repeat(1 << 20).into(), ..Default::default() };
        assert_eq!(item_bytes(&request), Ok(0));
    }

    #[test]
    fn lists_of_keys_and_packed_numbers_are_counted() {
        let gets = Some(pb::Gets { keys: vec!["k".into(); 100] });
        assert_eq!(item_bytes(&pb::Request { gets, ..Default::default() }), Ok(101 * BUFFER_BYTES));
        let renew = Some(pb::Renew { tickets: vec![1; 1_000], ..Default::default() }.into());
        assert!(item_bytes(&pb::Request { renew, ..Default::default() }).unwrap() >= 8_000);
    }

    #[test]
    fn a_long_list_of_empty_items_is_refused_by_every_kind_of_service() {
        let empty_items = [0x0a, 0].repeat(2 << 20);
        for path in ["kv.v1.Kv/Stream", "kv.v1.Watch/Changes", "mq.v1.Auth/ChangeUsers"] {
            let status = Method::of(&format!("/flotilla.{path}")).item_bytes(&empty_items);
            assert_eq!(status.unwrap_err().code(), Code::InvalidArgument, "{path}");
        }
    }

    #[test]
    fn a_malformed_message_is_an_error() {
        for message in [&[0x4a, 5, 0][..], &[0x4a], &[0x07], &[0x4a, 1, 0x80]] {
            let status = Method::of(CALL_PATH).item_bytes(message).unwrap_err();
            assert_eq!(status.code(), Code::Internal);
        }
    }
}
