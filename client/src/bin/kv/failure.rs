//! Exit codes and error output.

use std::io;
use std::path::Path;

use flotilla_client::{Error, Refusal};
use serde_json::json;

/// Every way to end without success.
#[derive(Debug)]
pub enum Failure {
    /// A key that does not exist; already reported.
    NotFound,
    /// The key exists, and the write was for an absent one; with what is there.
    Exists(String),
    /// Wrong arguments or input.
    Usage(String),
    /// An error of the client library.
    Client(Error),
    /// The reader of standard output has closed it; nothing can be reported.
    BrokenPipe,
}

impl Failure {
    /// An input or output file that cannot be used.
    pub fn file(path: &Path, error: &io::Error) -> Self {
        Failure::Usage(format!("{}: {error}", path.display()))
    }

    pub fn refused(message: String) -> Self {
        Failure::Client(Error::NotApplied { kind: Refusal::Refused, message })
    }

    pub fn no_store(store: u64) -> Self {
        Failure::refused(format!("there is no store {store}: see `kv stores`"))
    }

    pub fn exit_code(&self) -> u8 {
        match self {
            Failure::BrokenPipe => 0,
            Failure::NotFound => 1,
            Failure::Usage(_) => 2,
            Failure::Exists(_) => 3,
            Failure::Client(error) => match error {
                Error::Invalid { .. } => 2,
                Error::NotApplied { .. } => 3,
                Error::Unknown { .. } => 4,
                Error::Unavailable { .. } => 5,
            },
        }
    }

    /// The line for standard error; `None` if there is nothing to say.
    pub fn line(&self, as_json: bool) -> Option<String> {
        let (kind, message, applied) = match self {
            Failure::NotFound | Failure::BrokenPipe => return None,
            Failure::Usage(message) => ("invalid", message.clone(), Some(false)),
            Failure::Exists(found) => ("exists", format!("not applied: {found}"), Some(false)),
            Failure::Client(error) => (error.kind(), error.message().to_owned(), error.applied()),
        };
        if as_json {
            let object = json!({"kind": kind, "message": message, "applied": applied});
            return Some(json!({ "error": object }).to_string());
        }
        Some(match self {
            Failure::Usage(_) | Failure::Exists(_) => format!("kv: {message}"),
            Failure::Client(Error::Unknown { .. }) => {
                format!("kv: outcome unknown, read before writing again: {message}")
            }
            _ => format!("kv: {kind}: {message}"),
        })
    }
}

/// Prints a note about something unexpected that is not an error.
pub fn print_note(as_json: bool, note: &str) {
    match as_json {
        true => eprintln!("{}", json!({ "note": note })),
        false => eprintln!("kv: note: {note}"),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Client(error)
    }
}

/// Only errors of standard output have no file name.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::BrokenPipe,
            _ => Failure::Usage(format!("standard output: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_and_error_objects_follow_the_contract() {
        let message = || "m".to_owned();
        let busy = Error::NotApplied { kind: Refusal::Busy, message: message() };
        let cases = [
            (Error::Invalid { message: message() }, 2, "invalid", "false"),
            (busy, 3, "busy", "false"),
            (Error::Unknown { message: message() }, 4, "unknown", "null"),
            (Error::Unavailable { message: message() }, 5, "unavailable", "false"),
        ];
        for (error, code, kind, applied) in cases {
            let failure = Failure::from(error);
            assert_eq!(failure.exit_code(), code);
            let expected =
                format!(r#"{{"error":{{"kind":"{kind}","message":"m","applied":{applied}}}}}"#);
            assert_eq!(failure.line(true).unwrap(), expected);
        }
        assert_eq!(Failure::NotFound.exit_code(), 1);
        assert_eq!(Failure::NotFound.line(true), None);
    }
}
