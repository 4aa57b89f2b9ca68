//! The one core count from which all defaults for threads follow.
//!
//! It is the number of cores that the process may use: CPU affinity and the quota of a control group
//! both lower it. The environment variable [`VARIABLE`] replaces it. Both are read once.

use std::ffi::OsStr;
use std::num::NonZero;
use std::sync::LazyLock;

/// The environment variable that sets the core count.
pub const VARIABLE: &str = "FLOTILLA_CORES";
const COUNT_MAX: usize = 4_096;

static SET: LazyLock<Result<Option<usize>, InvalidCount>> =
    LazyLock::new(|| std::env::var_os(VARIABLE).map_or(Ok(None), |value| parse(&value)));
static AVAILABLE: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));

/// The value of [`VARIABLE`] is not a core count.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{VARIABLE}={0}: must be a whole number from 1 to {COUNT_MAX}")]
pub struct InvalidCount(String);

/// The core count, at least 1. An invalid [`VARIABLE`] is ignored here: see [`validate`].
#[must_use]
pub fn count() -> usize {
    match *SET {
        Ok(Some(count)) => count,
        Ok(None) | Err(_) => *AVAILABLE,
    }
}

/// Checks [`VARIABLE`]. A program calls it at its start.
///
/// # Errors
/// The variable is neither empty nor a core count.
pub fn validate() -> Result<(), InvalidCount> {
    SET.clone().map(drop)
}

fn parse(value: &OsStr) -> Result<Option<usize>, InvalidCount> {
    let text = value.to_string_lossy();
    match text.parse::<usize>() {
        Ok(count @ 1..=COUNT_MAX) => Ok(Some(count)),
        _ if text.is_empty() => Ok(None),
        _ => Err(InvalidCount(text.into_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_is_empty_or_a_whole_number_of_cores() {
        let parsed = |text: &str| parse(OsStr::new(text));
        assert_eq!(["", "1", "4096"].map(parsed), [Ok(None), Ok(Some(1)), Ok(Some(4_096))]);
        for text in ["0", "-2", "1.5", "500m", "4097"] {
            let expected = format!("FLOTILLA_CORES={text}: must be a whole number from 1 to 4096");
            assert_eq!(parsed(text).unwrap_err().to_string(), expected);
        }
    }
}
