//! The trait that a program implements, and the same without its types. Values are stored as CBOR.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::Any;

/// The state of one Raft group, in memory. Every group begins with [`Default::default`].
///
/// Serde must restore the state exactly: a member continues from it after a restart, and a new
/// member begins with it.
pub trait Machine: Default + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A change of the state. A member that cannot decode one stops its replica of the group.
    type Command: Serialize + DeserializeOwned;
    /// What the writer receives, up to 4 MiB. Use a `Result` to reject a command.
    type Answer: Serialize + DeserializeOwned;

    /// Applies a committed command. Every member calls it with the same commands in the same order.
    ///
    /// It must be deterministic: it uses no clock, random number, I/O or order of a `HashMap`. After
    /// a crash, it gets the commands since the last saved state again. All groups of a member wait
    /// for it. A panic stops this replica.
    fn apply(&mut self, command: Self::Command) -> Self::Answer;
}

/// A [`Machine`] that takes and gives bytes.
pub(super) trait State: Any + Send + Sync {
    /// The outer error: the command was not applied. The inner error: its answer has no encoding.
    fn apply_encoded(&mut self, command: &[u8]) -> Result<Result<Vec<u8>, String>, String>;

    fn save(&self, out: &mut Vec<u8>) -> Result<(), String>;

    fn load(&mut self, saved: &[u8]) -> Result<(), String>;
}

/// Makes the first state of a group.
pub(super) type NewState = fn() -> Box<dyn State>;

pub(super) fn new_state<M: Machine>() -> Box<dyn State> {
    Box::new(M::default())
}

impl<M: Machine> State for M {
    fn apply_encoded(&mut self, command: &[u8]) -> Result<Result<Vec<u8>, String>, String> {
        let command = decode(command).map_err(|why| {
            format!("cannot decode a command: {why}; start a version of the program that knows it")
        })?;
        Ok(encode(&self.apply(command)))
    }

    fn save(&self, out: &mut Vec<u8>) -> Result<(), String> {
        ciborium::into_writer(self, out).map_err(|error| error.to_string())
    }

    fn load(&mut self, saved: &[u8]) -> Result<(), String> {
        *self = decode(saved)?;
        Ok(())
    }
}

pub(super) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes).map_err(|error| error.to_string())?;
    Ok(bytes)
}

pub(super) fn decode<T: DeserializeOwned>(mut bytes: &[u8]) -> Result<T, String> {
    let value = ciborium::from_reader(&mut bytes).map_err(|error| match error {
        ciborium::de::Error::Semantic(_, why) => why,
        other => other.to_string(),
    })?;
    match bytes.len() {
        0 => Ok(value),
        left => Err(format!("{left} bytes follow the value")),
    }
}
