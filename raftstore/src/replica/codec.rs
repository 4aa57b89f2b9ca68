//! The wire format of Raft messages.
//!
//! It is our own for two reasons. Entries decode to slices of the received frame, without a copy.
//! And the decoder of raft-rs's protobuf version, which has a known vulnerability
//! (RUSTSEC-2024-0437), never reads bytes from a peer. Of a snapshot only the manifest is sent
//! here; the blocks have a stream of their own.
//!
//! Layout: type byte, flag byte, then unsigned LEB128 varints and length-prefixed bytes. The stamp
//! for the leader's lease comes last.

use super::lease::Stamp;
use super::storage::conf_snapshot;
use crate::snapshot::Manifest;
use crate::varint;
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

const REJECT: u8 = 1;
const STAMPED: u8 = 2;

/// Encodes `message`, in one allocation of its exact size.
pub(crate) fn encode(message: &Message, stamp: Option<Stamp>) -> Bytes {
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    let mut header = Header::default();
    header.byte(message.msg_type as u8);
    header.byte(flag(message.reject, REJECT) | flag(stamp.is_some(), STAMPED));
    header.varint(message.to);
    header.varint(message.from);
    header.varint(message.term);
    header.varint(message.log_term);
    header.varint(message.index);
    header.varint(message.commit);
    header.varint(message.commit_term);
    header.varint(message.request_snapshot);
    header.varint(message.reject_hint);
    header.varint(message.priority as u64);
    let mut length = Length(header.length);
    put_rest(&mut length, message, stamp);
    let mut out = Vec::with_capacity(length.0);
    out.extend_from_slice(&header.bytes[..header.length]);
    put_rest(&mut out, message, stamp);
    debug_assert_eq!(out.len(), length.0);
    Bytes::from(out)
}

/// The fixed fields, encoded on the stack: type, flags and ten numbers. Most messages have little
/// else.
struct Header {
    bytes: [u8; 2 + 10 * varint::BYTES_MAX],
    length: usize,
}

impl Default for Header {
    fn default() -> Self {
        Header { bytes: [0; 2 + 10 * varint::BYTES_MAX], length: 0 }
    }
}

impl Header {
    #[inline]
    fn byte(&mut self, byte: u8) {
        self.bytes[self.length] = byte;
        self.length += 1;
    }

    #[inline]
    fn varint(&mut self, value: u64) {
        varint::encode(value, |byte| self.byte(byte));
    }
}

/// Receives the encoded fields.
trait Sink {
    fn varint(&mut self, value: u64);
    fn bytes(&mut self, bytes: &[u8]);
}

/// Only counts the bytes.
struct Length(usize);

impl Sink for Length {
    #[inline]
    fn varint(&mut self, value: u64) {
        self.0 += varint::length(value);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.0 += bytes.len();
    }
}

impl Sink for Vec<u8> {
    #[inline]
    fn varint(&mut self, value: u64) {
        varint::put(self, value);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        if !bytes.is_empty() {
            self.extend_from_slice(bytes);
        }
    }
}

/// Writes everything behind the header.
fn put_rest(out: &mut impl Sink, message: &Message, stamp: Option<Stamp>) {
    out.bytes(&message.context);
    out.varint(message.entries.len() as u64);
    for entry in &message.entries {
        out.varint(entry.entry_type as u64);
        out.varint(entry.term);
        out.varint(entry.index);
        out.bytes(&entry.data);
        out.bytes(&entry.context);
    }
    if message.get_msg_type() == MessageType::MsgSnapshot {
        out.bytes(message.get_snapshot().get_data());
    }
    if let Some(stamp) = stamp {
        out.varint(stamp.sent);
        out.varint(stamp.promise_ms);
    }
}

/// Decodes what [`encode`] made; the error says what is wrong with the bytes.
pub(crate) fn decode(bytes: &Bytes) -> Result<(Message, Option<Stamp>), String> {
    let mut input = Input { all: bytes, rest: bytes };
    let kind = input.byte()?;
    let flags = input.byte()?;
    let mut message = Message::default();
    message.set_msg_type(message_type(kind)?);
    message.reject = flags & REJECT != 0;
    message.to = input.varint()?;
    message.from = input.varint()?;
    message.term = input.varint()?;
    message.log_term = input.varint()?;
    message.index = input.varint()?;
    message.commit = input.varint()?;
    message.commit_term = input.varint()?;
    message.request_snapshot = input.varint()?;
    message.reject_hint = input.varint()?;
    message.priority = input.varint()? as i64;
    message.context = input.bytes()?;
    let count = input.varint()?;
    if count > input.rest.len() as u64 {
        return Err(format!("{count} entries in {} bytes", input.rest.len()));
    }
    let mut entries = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let mut entry = Entry::default();
        entry.set_entry_type(entry_type(input.byte()?)?);
        entry.term = input.varint()?;
        entry.index = input.varint()?;
        entry.data = input.bytes()?;
        entry.context = input.bytes()?;
        entries.push(entry);
    }
    message.entries = entries.into();
    if message.get_msg_type() == MessageType::MsgSnapshot {
        let manifest = Manifest::decode(&input.bytes()?)?;
        message.set_snapshot(conf_snapshot(&manifest));
    }
    let stamp = match flags & STAMPED {
        0 => None,
        _ => Some(Stamp { sent: input.varint()?, promise_ms: input.varint()? }),
    };
    match input.rest.len() {
        0 => Ok((message, stamp)),
        more => Err(format!("{more} bytes too many")),
    }
}

/// The types that may arrive from the network. The others are local to raft-rs, or not used.
fn message_type(kind: u8) -> Result<MessageType, String> {
    use MessageType::*;
    [
        MsgAppend,
        MsgAppendResponse,
        MsgHeartbeat,
        MsgHeartbeatResponse,
        MsgRequestVote,
        MsgRequestVoteResponse,
        MsgRequestPreVote,
        MsgRequestPreVoteResponse,
        MsgTimeoutNow,
        MsgSnapshot,
    ]
    .into_iter()
    .find(|t| *t as u8 == kind)
    .ok_or_else(|| format!("message type {kind} does not cross the network"))
}

fn entry_type(kind: u8) -> Result<EntryType, String> {
    [EntryType::EntryNormal, EntryType::EntryConfChange, EntryType::EntryConfChangeV2]
        .into_iter()
        .find(|t| *t as u8 == kind)
        .ok_or_else(|| format!("unknown entry type {kind}"))
}

/// The bytes of a message that are not decoded yet. Taking from a plain slice is faster than from
/// [`Bytes`].
struct Input<'a> {
    all: &'a Bytes,
    rest: &'a [u8],
}

/// The message ends too early. A type of its own, because a `String` would make every decoded
/// number's `Result` larger.
struct UnexpectedEnd;

impl From<UnexpectedEnd> for String {
    fn from(_: UnexpectedEnd) -> String {
        "cut short, or a number longer than 64 bits".to_owned()
    }
}

impl Input<'_> {
    #[inline]
    fn byte(&mut self) -> Result<u8, UnexpectedEnd> {
        let (first, rest) = self.rest.split_first().ok_or(UnexpectedEnd)?;
        self.rest = rest;
        Ok(*first)
    }

    #[inline]
    fn varint(&mut self) -> Result<u64, UnexpectedEnd> {
        varint::take(&mut self.rest).ok_or(UnexpectedEnd)
    }

    /// A slice that shares the memory of the whole message.
    fn bytes(&mut self) -> Result<Bytes, UnexpectedEnd> {
        match self.varint()? {
            0 => Ok(Bytes::new()),
            length => {
                let length = usize::try_from(length).map_err(|_| UnexpectedEnd)?;
                let (bytes, rest) = self.rest.split_at_checked(length).ok_or(UnexpectedEnd)?;
                self.rest = rest;
                Ok(self.all.slice_ref(bytes))
            }
        }
    }
}

/// An append of one entry with `data`, in which every other field has its greatest length.
#[cfg(test)]
pub(crate) fn largest_append(data: Bytes) -> Bytes {
    let entry =
        raft::eraftpb::Entry { term: u64::MAX, index: u64::MAX, data, ..Default::default() };
    let mut message = Message { term: u64::MAX, log_term: u64::MAX, ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    (message.index, message.commit) = (u64::MAX - 1, u64::MAX);
    message.entries = vec![entry].into();
    encode(&message, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        message.from = 300;
        message.to = 2;
        message.term = u64::MAX;
        message.priority = -1;
        message.reject = true;
        message.context = Bytes::from_static(b"read");
        let entries: Vec<Entry> = (1..4)
            .map(|i| Entry {
                index: i,
                term: 7,
                data: Bytes::from(vec![i as u8; 200]),
                ..Entry::default()
            })
            .collect();
        message.entries = entries.into();
        message
    }

    #[test]
    fn a_message_survives_the_wire() {
        let stamp = Stamp { sent: u64::MAX, promise_ms: 900 };
        for stamp in [None, Some(stamp), Some(Stamp::default())] {
            assert_eq!(decode(&encode(&sample(), stamp)).unwrap(), (sample(), stamp));
        }
    }

    #[test]
    fn votes_and_heartbeats_without_reads_are_control_messages() {
        use MessageType::*;
        let envelope = |kind: MessageType, context: &'static [u8]| {
            let message =
                Message { msg_type: kind, context: Bytes::from_static(context), ..sample() };
            let bytes = encode(&message, Some(Stamp::default()));
            let (id, payload) = (crate::ReplicaId(1), crate::Payload::Raft { bytes, bulk: false });
            crate::Envelope { group: crate::GroupId(1), from: id, to: id, payload }
        };
        let is_control = |kind, context| envelope(kind, context).is_control();
        for kind in
            [MsgRequestVote, MsgRequestVoteResponse, MsgRequestPreVote, MsgRequestPreVoteResponse]
        {
            assert!(is_control(kind, b"") && is_control(kind, raft::CAMPAIGN_TRANSFER), "{kind:?}");
        }
        for kind in [MsgHeartbeat, MsgHeartbeatResponse] {
            assert!(is_control(kind, b"") && !is_control(kind, &[0; 24]), "{kind:?}");
        }
        for kind in [MsgAppend, MsgAppendResponse, MsgSnapshot, MsgTimeoutNow] {
            assert!(!is_control(kind, b""), "{kind:?}");
            assert_eq!(envelope(kind, b"").is_confirmation(), kind == MsgAppendResponse);
        }
    }

    #[test]
    fn torn_and_foreign_bytes_are_refused() {
        let bytes = encode(&sample(), Some(Stamp { sent: 300, promise_ms: 900 }));
        crate::fuzz::check(&bytes, |bytes| decode(&bytes).is_ok());
        for end in 0..bytes.len() {
            assert!(decode(&bytes.slice(..end)).is_err(), "cut at {end}");
        }
        let mut local = sample();
        local.set_msg_type(MessageType::MsgHup);
        assert!(decode(&encode(&local, None)).unwrap_err().contains("does not cross"));
    }
}
