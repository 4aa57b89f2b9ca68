//! Commands as bytes. Numbers are big-endian.
//!
//! ```text
//! frame:         length of the rest u32, form u8 (0 JSON, 1 binary), length of the header u24, header, body
//! binary header: code i16, language u8, version i16, opaque i32, flag i32, remark (u32, text),
//!                length of the fields u32, then each: name (u16, text), value (u32, text)
//! ```
//!
//! Both forms are read. JSON is written, which every peer reads.

use super::command::Command;
use bytes::Buf;
use flotilla_client::mq::{MqError, MqResult};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

pub const PREFIX_BYTES: usize = 8;
const HEADER_BYTES_MAX: usize = 256 << 10;
/// It would pass for the length of a huge frame.
const TLS_HANDSHAKE: &[u8] = &[0x16, 0x03];
const FIELDS_MAX: usize = 64;
/// Four times RocketMQ's default, which a registration of 100,000 topics exceeds.
pub const BODY_BYTES_MAX: usize = 64 << 20;

/// What the first bytes of a frame announce.
pub struct Prefix {
    binary: bool,
    pub header_bytes: usize,
    pub body_bytes: usize,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReadHeader {
    code: i32,
    #[serde(default)]
    version: i32,
    #[serde(default)]
    opaque: i32,
    #[serde(default)]
    flag: i32,
    remark: Option<String>,
    /// Some clients send numbers as such.
    ext_fields: Option<BTreeMap<String, Value>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WrittenHeader<'a> {
    code: i32,
    language: &'a str,
    version: i32,
    opaque: i32,
    flag: i32,
    #[serde(skip_serializing_if = "str::is_empty")]
    remark: &'a str,
    ext_fields: &'a BTreeMap<String, String>,
}

impl Prefix {
    pub fn decode(bytes: [u8; PREFIX_BYTES]) -> MqResult<Prefix> {
        let mut rest = &bytes[..];
        let (length, form) = (rest.get_u32() as usize, rest.get_u8());
        let header_bytes = rest.get_uint(3) as usize;
        if form > 1 || length < 4 + header_bytes || bytes.starts_with(TLS_HANDSHAKE) {
            return Err(MqError::invalid(format!(
                "\"{}\" begins no frame: this port speaks RocketMQ's remoting protocol; TLS and a \
                 PROXY header need settings of the gate",
                bytes.escape_ascii()
            )));
        }
        if header_bytes > HEADER_BYTES_MAX {
            return Err(MqError::invalid(format!(
                "the header has {header_bytes} bytes: send at most {HEADER_BYTES_MAX}"
            )));
        }
        Ok(Prefix { binary: form == 1, header_bytes, body_bytes: length - 4 - header_bytes })
    }

    /// The command without its body.
    pub fn decode_header(&self, header: &[u8]) -> MqResult<Command> {
        let decoded = match self.binary {
            true => binary_header(header).ok_or_else(|| "it is cut short, or no UTF-8".to_owned()),
            false => json_header(header).map_err(|error| error.to_string()),
        };
        let command = decoded
            .map_err(|why| MqError::invalid(format!("the header is damaged: {why:.200}")))?;
        match command.fields.len() {
            ..=FIELDS_MAX => Ok(command),
            count => Err(MqError::invalid(format!(
                "the header has {count} fields: send at most {FIELDS_MAX}"
            ))),
        }
    }
}

fn json_header(header: &[u8]) -> serde_json::Result<Command> {
    let ReadHeader { code, version, opaque, flag, remark, ext_fields } =
        serde_json::from_slice(header)?;
    let fields = ext_fields.into_iter().flatten().filter_map(|(name, value)| match value {
        Value::Null => None,
        Value::String(text) => Some((name, text)),
        other => Some((name, other.to_string())),
    });
    let (remark, fields) = (remark.unwrap_or_default(), fields.collect());
    Ok(Command { code, version, opaque, flag, remark, fields, ..Command::default() })
}

fn binary_header(mut header: &[u8]) -> Option<Command> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
    let mut fixed = header.split_off(..13)?;
    let (code, _language) = (fixed.get_i16().into(), fixed.get_u8());
    let (version, opaque, flag) = (fixed.get_i16().into(), fixed.get_i32(), fixed.get_i32());
    let remark = text(counted(&mut header, 4)?)?;
    let (mut pairs, mut fields) = (counted(&mut header, 4)?, BTreeMap::new());
    while !pairs.is_empty() {
        fields.insert(text(counted(&mut pairs, 2)?)?, text(counted(&mut pairs, 4)?)?);
    }
    Some(Command { code, version, opaque, flag, remark, fields, ..Command::default() })
}

/// Takes a length of `width` bytes, and then so many bytes.
fn counted<'a>(bytes: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let length = bytes.split_off(..width)?.get_uint(width);
    bytes.split_off(..length as usize)
}

impl Command {
    /// The whole frame.
    pub fn encode(&self) -> Vec<u8> {
        let Command { code, version, opaque, flag, ref remark, ref fields, ref body } = *self;
        let language = "OTHER";
        let header =
            WrittenHeader { code, language, version, opaque, flag, remark, ext_fields: fields };
        let header = serde_json::to_vec(&header).expect("a header has only strings as keys");
        let [length, header_length] =
            [4 + header.len() + body.len(), header.len()].map(|bytes| (bytes as u32).to_be_bytes());
        [&length[..], &header_length, &header, body].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_base::fuzz;

    fn decode(frame: &[u8]) -> Option<Command> {
        let (prefix, rest) = frame.split_first_chunk()?;
        let prefix = Prefix::decode(*prefix).ok()?;
        let (header, body) = rest.split_at_checked(prefix.header_bytes)?;
        Some(prefix.decode_header(header).ok()?.with_body(body.get(..prefix.body_bytes)?.to_vec()))
    }

    #[test]
    fn both_forms_are_read_and_damage_is_refused() {
        let command = Command::error(105, "é").with("topic", "t").with_body("body");
        let command = Command { opaque: 7, flag: 2, ..command };
        let binary = b"\0\0\0\x2b\x01\0\0\x23\0\x69\0\x02\x01\0\0\0\x07\0\0\0\x02\
            \0\0\0\x02\xc3\xa9\0\0\0\x0c\0\x05topic\0\0\0\x01tbody";
        for frame in [&command.encode()[..], binary] {
            assert_eq!(decode(frame).as_ref(), Some(&command));
            fuzz::check(frame, |bytes| decode(&bytes).is_some());
        }
    }

    #[test]
    fn fields_may_be_numbers_or_null() {
        let command = json_header(br#"{"code":1,"extFields":{"a":5,"b":null}}"#).unwrap();
        assert_eq!((command.field("a"), command.optional::<u8>("b")), (Ok(5), Ok(None)));
    }
}
