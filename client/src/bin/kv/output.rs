//! Standard output: text for users, JSON objects for programs.

use std::io::{self, BufWriter, StdoutLock, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use comfy_table::Table;
use comfy_table::presets::NOTHING;
use flotilla_client::{Got, Record, Written, escape};
use serde_json::{Map, Value, json};

use crate::common::Common;
use crate::failure::Failure;

/// A longer value is not part of an error's text.
const DESCRIBED_BYTES_MAX: usize = 1 << 10;

/// Buffered standard output. Errors are returned, so that a closed pipe does not panic.
pub struct Output {
    out: BufWriter<StdoutLock<'static>>,
    pub json: bool,
    hex: bool,
}

impl Output {
    pub fn new(common: &Common) -> Self {
        let out = BufWriter::with_capacity(1 << 16, io::stdout().lock());
        Output { out, json: common.json, hex: common.hex }
    }

    pub fn flush(&mut self) -> Result<(), Failure> {
        Ok(self.out.flush()?)
    }

    pub fn object(&mut self, object: &Value) -> Result<(), Failure> {
        serde_json::to_writer(&mut self.out, object).map_err(io::Error::from)?;
        self.bytes(b"\n")
    }

    pub fn line(&mut self, text: &str) -> Result<(), Failure> {
        Ok(writeln!(self.out, "{text}")?)
    }

    /// Prints what came of a command: the object for programs, the line for users.
    pub fn result(&mut self, object: &Value, line: &str) -> Result<(), Failure> {
        if self.json { self.object(object) } else { self.line(line) }
    }

    /// Bytes as they are.
    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        Ok(self.out.write_all(bytes)?)
    }

    pub fn table(&mut self, table: &Table) -> Result<(), Failure> {
        table.lines().try_for_each(|line| self.line(line.trim_end()))
    }

    /// Prints the result of a put or delete.
    pub fn written(&mut self, written: Written) -> Result<(), Failure> {
        let Written { region, revision } = written;
        let object = json!({"region": region, "revision": revision});
        self.result(&object, &format!("ok region={region} revision={revision}"))
    }

    /// Prints the result of a get. Without `--json` nothing is printed for an absent key.
    pub fn got(&mut self, key: &[u8], got: &Got) -> Result<(), Failure> {
        if self.json {
            let mut object = Map::new();
            object.insert("found".into(), json!(got.found()));
            insert_bytes(&mut object, "key", key);
            if let Some(value) = &got.value {
                insert_bytes(&mut object, "value", value);
                object.insert("mod_revision".into(), json!(got.mod_revision));
            }
            object.insert("region".into(), json!(got.region));
            object.insert("revision".into(), json!(got.revision));
            return self.object(&Value::Object(object));
        }
        let Some(value) = &got.value else { return Ok(()) };
        if self.hex {
            return self.line(&escape::to_hex(value));
        }
        self.bytes(value)?;
        self.bytes(b"\n")
    }

    /// Describes a record that stands in the way; with `--json` it is also printed as by a get.
    pub fn found(&mut self, key: &[u8], got: &Got) -> Result<String, Failure> {
        if self.json {
            self.got(key, got)?;
        }
        let value = match got.value.as_deref().unwrap_or_default() {
            long if long.len() > DESCRIBED_BYTES_MAX => format!("{} bytes", long.len()),
            value => self.show(value),
        };
        Ok(format!("{} exists since revision {}: {value}", self.show(key), got.mod_revision))
    }

    /// Bytes in a line of text.
    fn show(&self, bytes: &[u8]) -> String {
        match self.hex {
            true => escape::to_hex(bytes),
            false => escape::escape(bytes),
        }
    }

    /// Prints a record of a scan.
    pub fn record(&mut self, record: &Record) -> Result<(), Failure> {
        if self.json {
            let mut object = Map::new();
            insert_bytes(&mut object, "key", &record.key);
            insert_bytes(&mut object, "value", &record.value);
            object.insert("mod_revision".into(), json!(record.mod_revision));
            object.insert("region".into(), json!(record.region));
            return self.object(&Value::Object(object));
        }
        let (key, value) = (self.show(&record.key), self.show(&record.value));
        self.line(&format!("{key}\t{value}"))
    }
}

/// A table with only spaces between its columns.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_preset(NOTHING).set_header(header.iter().copied());
    table
}

/// Adds bytes as base64, and also as text if they are UTF-8.
pub fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        object.insert(name.to_owned(), json!(text));
    }
    object.insert(format!("{name}_b64"), json!(BASE64.encode(bytes)));
}

/// Reads bytes that [`insert_bytes`] wrote: base64 if present, otherwise the text.
pub fn extract_bytes(object: &Map<String, Value>, name: &str) -> Result<Vec<u8>, String> {
    let in_base64 = format!("{name}_b64");
    match (object.get(&in_base64), object.get(name)) {
        (Some(Value::String(text)), _) => {
            BASE64.decode(text).map_err(|error| format!("`{in_base64}` is not base64: {error}"))
        }
        (None, Some(Value::String(text))) => Ok(text.as_bytes().to_vec()),
        (Some(_), _) => Err(format!("`{in_base64}` is not a text in quotes")),
        (None, Some(_)) => Err(format!("`{name}` is not a text in quotes")),
        (None, None) => Err(format!("neither `{name}` nor `{in_base64}`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_round_trip_through_json() {
        for sample in [&b"text"[..], b"", b"\xff\x00", "文".as_bytes()] {
            let mut object = Map::new();
            insert_bytes(&mut object, "key", sample);
            assert_eq!(object.contains_key("key"), std::str::from_utf8(sample).is_ok());
            assert_eq!(extract_bytes(&object, "key").unwrap(), sample);
            object.remove("key_b64");
            assert_eq!(extract_bytes(&object, "key").ok(), {
                std::str::from_utf8(sample).ok().map(|text| text.as_bytes().to_vec())
            });
        }
    }
}
