//! Compares two folders of RocketMQ metadata.
//!
//! The files are JSON in the broker's own dialect (integer map keys without quotes), and the order
//! of their maps is arbitrary. So they are compared as values: maps by key, and lists in order,
//! except for lists that represent sets (the topics of a group, the results of a listing). The data
//! versions must differ, because a broker must take the export for newer than its own files.
//! The passwords of users must be missing, because an import does not store them.

use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

/// The field that counts the changes of a file.
const VERSION: &str = "dataVersion";

/// Tables whose lists are sets.
const SETS: [&str; 1] = ["groupTopicMap"];

/// The first difference between two folders, or the number of equal files.
pub fn compare(input: &Path, output: &Path) -> Result<usize, String> {
    let (mut before, after) = (read(input)?, read(output)?);
    take_passwords(&mut before);
    for (name, value) in &before {
        let Some(exported) = after.get(name) else {
            return Err(format!("{name} is missing in the export"));
        };
        if let Some(place) = difference(value, exported, name) {
            return Err(format!("the export differs at {place}"));
        }
    }
    if before.is_empty() {
        return Err(format!("{} holds no metadata", input.display()));
    }
    Ok(before.len())
}

/// The passwords of the users in `folder`.
pub fn passwords(folder: &Path) -> Result<Vec<String>, String> {
    Ok(take_passwords(&mut read(folder)?))
}

fn take_passwords(files: &mut BTreeMap<String, Value>) -> Vec<String> {
    let users = files.get_mut("users.json").and_then(Value::as_array_mut).into_iter().flatten();
    let passwords = users.filter_map(|user| user.as_object_mut()?.remove("password"));
    passwords.filter_map(|password| Some(password.as_str()?.to_owned())).collect()
}

/// All metadata files in `folder`, by name.
fn read(folder: &Path) -> Result<BTreeMap<String, Value>, String> {
    let entries = std::fs::read_dir(folder).map_err(|e| format!("{}: {e}", folder.display()))?;
    let mut files = BTreeMap::new();
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !entry.path().is_file() || name.ends_with(".md") || name.starts_with('.') {
            continue;
        }
        let text = std::fs::read_to_string(entry.path()).map_err(|e| format!("{name}: {e}"))?;
        let value = serde_json::from_str(&quote_integer_keys(&text));
        files.insert(name.clone(), value.map_err(|e| format!("{name}: {e}"))?);
    }
    Ok(files)
}

/// The path of the first difference between `a` and `b`.
fn difference(a: &Value, b: &Value, path: &str) -> Option<String> {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) => {
            let missing = b.keys().find(|key| !a.contains_key(*key));
            if let Some(key) = missing {
                return Some(format!("{path}/{key}, which the input does not have"));
            }
            a.iter().find_map(|(key, value)| match b.get(key) {
                None => Some(format!("{path}/{key}, which it does not have")),
                Some(other) if key == VERSION && !path.contains('/') => {
                    (!is_newer(other, value)).then(|| format!("{path}/{key}, which is no newer"))
                }
                Some(other) if SETS.contains(&key.as_str()) => {
                    difference(&sorted_lists(value), &sorted_lists(other), &format!("{path}/{key}"))
                }
                Some(other) => difference(value, other, &format!("{path}/{key}")),
            })
        }
        (Value::Array(a), Value::Array(b)) if is_listing(path) => {
            (sorted(a) != sorted(b)).then(|| path.to_owned())
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => a
            .iter()
            .zip(b)
            .enumerate()
            .find_map(|(i, (a, b))| difference(a, b, &format!("{path}/{i}"))),
        _ => (a != b).then(|| path.to_owned()),
    }
}

fn is_newer(version: &Value, than: &Value) -> bool {
    ["counter", "timestamp"].iter().all(|field| version[*field].as_i64() > than[*field].as_i64())
}

/// Whether a file is a single list, the result of an administrator's listing.
fn is_listing(path: &str) -> bool {
    !path.contains('/')
}

fn sorted_lists(table: &Value) -> Value {
    match table {
        Value::Object(map) => map
            .iter()
            .map(|(key, value)| match value {
                Value::Array(list) => (key.clone(), Value::Array(sorted(list))),
                other => (key.clone(), other.clone()),
            })
            .collect::<serde_json::Map<_, _>>()
            .into(),
        other => other.clone(),
    }
}

fn sorted(list: &[Value]) -> Vec<Value> {
    let mut list = list.to_vec();
    // Objects keep the order of their keys, and equal objects with another order would differ here.
    // So they are put into a canonical order first.
    list.sort_by_cached_key(canonical);
    list
}

/// The same text for equal values.
fn canonical(value: &Value) -> String {
    match value {
        Value::Object(map) => {
            let ordered: BTreeMap<_, _> = map.iter().map(|(k, v)| (k, canonical(v))).collect();
            format!("{ordered:?}")
        }
        Value::Array(list) => format!("{:?}", list.iter().map(canonical).collect::<Vec<_>>()),
        other => other.to_string(),
    }
}

/// Turns `{0:1}` into `{"0":1}`.
fn quote_integer_keys(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + text.len() / 8);
    let mut rest = text;
    let mut in_string = false;
    while let Some(c) = rest.chars().next() {
        let number =
            rest.len() - rest.trim_start_matches(|c: char| c == '-' || c.is_ascii_digit()).len();
        if !in_string && number > 0 {
            let (digits, after) = rest.split_at(number);
            if after.trim_start().starts_with(':') {
                out.extend(["\"", digits, "\""]);
            } else {
                out.push_str(digits);
            }
            rest = after;
            continue;
        }
        let mut taken = c.len_utf8();
        match c {
            '"' => in_string = !in_string,
            '\\' if in_string => taken += rest[1..].chars().next().map_or(0, char::len_utf8),
            _ => {}
        }
        out.push_str(&rest[..taken]);
        rest = &rest[taken..];
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn differ(a: &str, b: &str) -> Option<String> {
        let parse = |text: &str| serde_json::from_str::<Value>(&quote_integer_keys(text)).unwrap();
        difference(&parse(a), &parse(b), "f")
    }

    #[test]
    fn integer_keys_are_quoted_outside_strings_only() {
        let text = r#"{0:12,-1 :3,"a\"{5:":"1:2","l":[1,2.5,-3e4]}"#;
        let quoted = r#"{"0":12,"-1" :3,"a\"{5:":"1:2","l":[1,2.5,-3e4]}"#;
        assert_eq!(quote_integer_keys(text), quoted);
    }

    #[test]
    fn order_of_maps_and_sets_does_not_count() {
        assert_eq!(differ(r#"{"a":{"x":1,"y":2}}"#, r#"{"a":{"y":2,"x":1}}"#), None);
        let (a, b) =
            (r#"{"groupTopicMap":{"g":["t","u"]}}"#, r#"{"groupTopicMap":{"g":["u","t"]}}"#);
        assert_eq!(differ(a, b), None);
        assert_eq!(differ(r#"[{"u":1,"v":2},{"u":0}]"#, r#"[{"u":0},{"v":2,"u":1}]"#), None);
    }

    #[test]
    fn differences_are_reported_with_their_path() {
        assert_eq!(differ(r#"{"t":{0:5}}"#, r#"{"t":{0:6}}"#).unwrap(), "f/t/0");
        assert!(differ(r#"{"t":{0:5}}"#, r#"{"t":{}}"#).unwrap().contains("f/t/0"));
        assert!(differ("{}", r#"{"x":1}"#).unwrap().contains("f/x"));
        assert_eq!(differ(r#"{"l":[1,2]}"#, r#"{"l":[2,1]}"#).unwrap(), "f/l/0");
    }

    #[test]
    fn a_version_must_be_newer() {
        let version = |counter: u32| {
            format!(r#"{{"dataVersion":{{"counter":{counter},"timestamp":{counter}}}}}"#)
        };
        assert_eq!(differ(&version(1), &version(2)), None);
        assert!(differ(&version(1), &version(1)).unwrap().starts_with("f/dataVersion"));
    }
}
