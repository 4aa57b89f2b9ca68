//! The flags of every subcommand, and how they are read.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use flotilla_client::{Addresses, escape};

use crate::failure::Failure;

/// Flags of every subcommand.
#[derive(Args, Debug)]
pub struct Common {
    /// Addresses of placement members or stores of one cluster, separated by commas
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT,…",
        env = "FLOTILLA_PLACEMENT",
        default_value = "127.0.0.1:7100"
    )]
    pub placement: Vec<Addresses>,

    /// The cluster that is meant, as `kv status` prints it: servers of others are passed over.
    /// Without it addresses that lead to two clusters are refused
    #[arg(long, global = true, value_name = "ID", env = "FLOTILLA_CLUSTER_ID")]
    pub cluster_id: Option<String>,

    /// Print JSON: one object a line on standard output, errors as an object on standard error
    #[arg(long, global = true, env = "FLOTILLA_JSON", value_parser = clap::builder::FalseyValueParser::new())]
    pub json: bool,

    /// Take and print keys and values in hexadecimal
    #[arg(long, global = true, env = "FLOTILLA_HEX", value_parser = clap::builder::FalseyValueParser::new())]
    pub hex: bool,

    /// Take keys and values as typed: a backslash is a backslash
    #[arg(long, global = true, env = "FLOTILLA_RAW",
          value_parser = clap::builder::FalseyValueParser::new())]
    pub raw: bool,

    /// Deadline of each operation: 5s, 250ms, 2m; a bare number is seconds
    #[arg(
        long,
        global = true,
        value_name = "TIME",
        env = "FLOTILLA_TIMEOUT",
        default_value = "5s",
        value_parser = parse_timeout
    )]
    pub timeout: Duration,
}

impl Common {
    /// A key or value of the command line as bytes.
    pub fn bytes(&self, text: &str) -> Result<Bytes, Failure> {
        let bytes = match (self.hex, self.raw) {
            (true, true) => Err("--raw and --hex exclude each other".to_owned()),
            (true, _) => escape::from_hex(text),
            (_, true) => Ok(text.as_bytes().to_vec()),
            _ => escape::unescape(text),
        };
        bytes.map(Bytes::from).map_err(Failure::Usage)
    }

    /// Whether `text` has escapes that [`bytes`](Self::bytes) replaces.
    pub fn replaces(&self, text: &str) -> bool {
        !self.hex && !self.raw && text.contains('\\')
    }

    /// A bound of a range; none means no bound, which is empty on the wire.
    pub fn bound(&self, text: Option<&str>) -> Result<Bytes, Failure> {
        text.map_or(Ok(Bytes::new()), |text| self.bytes(text))
    }
}

/// A number, or `None` for `default`.
#[derive(Clone, Copy, Debug)]
pub struct Setting(pub Option<u64>);

impl FromStr for Setting {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let units = [("KiB", 10), ("MiB", 20), ("GiB", 30), ("", 0)];
        let number = units.into_iter().find_map(|(unit, shift)| {
            text.strip_suffix(unit)?.trim().parse::<u64>().ok()?.checked_mul(1 << shift)
        });
        if number.is_some() || text == "default" {
            return Ok(Setting(number));
        }
        Err(
            "write a whole number, as in 1000 or 64MiB, or `default`; times are milliseconds: 2000 for 2s",
        )
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(number) => write!(formatter, "{number}"),
            None => formatter.write_str("the default"),
        }
    }
}

pub fn at_least_one(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) => Err("must be at least 1".to_owned()),
        Ok(count) => Ok(count),
        Err(error) => Err(format!("{error}")),
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    let timeout = match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())?,
        Err(_) => humantime::parse_duration(text).map_err(|error| error.to_string())?,
    };
    match timeout {
        Duration::ZERO => Err("must be longer than nothing".to_owned()),
        _ if timeout > TIMEOUT_MAX => Err("must be at most a day".to_owned()),
        timeout => Ok(timeout),
    }
}

const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_read_with_units_and_without() {
        assert_eq!(parse_timeout("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(parse_timeout("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(parse_timeout("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_timeout("7"), Ok(Duration::from_secs(7)));
        assert_eq!(parse_timeout("0.5"), Ok(Duration::from_millis(500)));
        for bad in ["", "0", "-1", "soon", "1e99", "inf", "nan", "2 days"] {
            assert!(parse_timeout(bad).is_err(), "{bad}");
        }
    }
}
