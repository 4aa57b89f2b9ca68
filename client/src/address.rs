//! Server addresses, `HOST:PORT`, as all programs read them from flags, variables and files.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};

/// The address of a server: a name or an IP address, and a port.
///
/// Written `HOST:PORT`, with an IPv6 address in brackets: `[::1]:7100`. Surrounding blanks are
/// ignored.
///
/// ```
/// use flotilla_client::Address;
///
/// let address: Address = "store-1.example:7110".parse()?;
/// assert_eq!(address.host(), "store-1.example");
/// let error = "::1:7100".parse::<Address>().unwrap_err();
/// assert!(error.ends_with("write HOST:PORT, such as [::1]:7100"));
/// # Ok::<(), String>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(String);

/// Several addresses, separated by commas. Blanks and empty items, such as after a last comma, are
/// ignored. A configuration file may also have a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses(Vec<Address>);

/// The address of the placement member in a store that runs with `--peers`.
#[must_use]
pub fn member_address(store_address: &str) -> Option<String> {
    let (host, port) = store_address.rsplit_once(':')?;
    Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_add(1)?))
}

impl Address {
    /// As text, `HOST:PORT`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The host, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        let host = self.0.rsplit_once(':').map_or("", |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }

    /// Whether other machines can use the address: it is not "every interface of this machine"
    /// (`0.0.0.0`, `[::]`).
    #[must_use]
    pub fn reaches_one_host(&self) -> bool {
        !self.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for Address {
    /// Says what is wrong and how to write an address.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        match check(text) {
            Ok(()) => Ok(Address(text.to_owned())),
            Err(AddressError { what, example }) => {
                Err(format!("address '{text}' {what}: write HOST:PORT, such as {example}"))
            }
        }
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.0
    }
}

struct AddressError {
    what: &'static str,
    example: String,
}

impl AddressError {
    /// `example` is what the user probably meant.
    fn new(what: &'static str, example: impl Into<String>) -> Self {
        let example = Some(example.into()).filter(|example| check(example).is_ok());
        AddressError { what, example: example.unwrap_or_else(|| "127.0.0.1:7100".to_owned()) }
    }
}

impl From<&'static str> for AddressError {
    fn from(what: &'static str) -> Self {
        AddressError { what, example: "127.0.0.1:7100".to_owned() }
    }
}

/// Checks that a resolver or a socket could take the address. Names are not looked up.
fn check(text: &str) -> Result<(), AddressError> {
    if text.is_empty() {
        return Err("is empty".into());
    }
    if let Some((_, rest)) = text.split_once("://") {
        let rest = rest.split('/').next().unwrap_or_default();
        return Err(AddressError::new("begins as that of a web page", rest));
    }
    if text.contains(';') {
        return Err("has a semicolon in it, where a list has commas".into());
    }
    if text.contains(char::is_whitespace) {
        return Err("has a blank in it".into());
    }
    if let Some((before, _)) = text.split_once('/') {
        return Err(AddressError::new("has a path", before));
    }
    let (host, port) = if let Some(inside) = text.strip_prefix('[') {
        let (ip, port) = inside.split_once(']').ok_or("has no closing bracket")?;
        // A link-local address names its interface: fe80::1%eth0.
        if ip.split('%').next().is_none_or(|ip| ip.parse::<Ipv6Addr>().is_err()) {
            return Err("has brackets around what is no IPv6 address".into());
        }
        (&text[..ip.len() + 2], port.strip_prefix(':'))
    } else {
        match text.rsplit_once(':') {
            Some((host, port)) if host.contains(':') => {
                let whole = text.parse::<Ipv6Addr>().is_ok() && !is_port(port);
                let example =
                    if whole { format!("[{text}]:7100") } else { format!("[{host}]:{port}") };
                let mut wrong = AddressError::new("has an IPv6 host without brackets", example);
                if !wrong.example.starts_with('[') {
                    wrong.example = "[::1]:7100".to_owned();
                }
                return Err(wrong);
            }
            Some((host, port)) => (host, Some(port)),
            None => (text, None),
        }
    };
    if !host.starts_with('[') {
        check_name(host)?;
    }
    match port {
        Some(port) if is_port(port) => Ok(()),
        Some(_) => Err(AddressError::new("has no port from 1 to 65535", format!("{host}:7100"))),
        None => Err(AddressError::new("has no port", format!("{host}:7100"))),
    }
}

fn is_port(text: &str) -> bool {
    // The standard library would accept a sign, too.
    text.bytes().all(|byte| byte.is_ascii_digit()) && text.parse::<u16>().is_ok_and(|port| port > 0)
}

/// A name, or an IPv4 address.
fn check_name(host: &str) -> Result<(), AddressError> {
    if host.is_empty() {
        return Err("has no host".into());
    }
    let known = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if !host.chars().all(known) || host.starts_with('.') || host.contains("..") {
        return Err("has no valid host".into());
    }
    // Resolvers accept short forms such as 127.1, but no numbers that are too large or too many.
    let numbers: Option<Vec<u64>> = host.split('.').map(|part| part.parse().ok()).collect();
    match numbers {
        Some(parts) if parts.len() > 4 || parts.len() == 4 && parts.iter().any(|n| *n > 255) => {
            Err("has no valid IPv4 address".into())
        }
        _ => Ok(()),
    }
}

impl Addresses {
    /// Iterates over the addresses.
    pub fn iter(&self) -> std::slice::Iter<'_, Address> {
        self.0.iter()
    }
}

impl FromStr for Addresses {
    /// Says what is wrong and how to write an address.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let addresses = parse_list(text)?;
        if addresses.is_empty() {
            return Err("no address is given: write HOST:PORT, such as 127.0.0.1:7100".to_owned());
        }
        Ok(Addresses(addresses))
    }
}

fn parse_list(text: &str) -> Result<Vec<Address>, String> {
    let given = text.split(',').filter(|place| !place.trim().is_empty());
    given.map(str::parse).collect()
}

impl IntoIterator for Addresses {
    type Item = Address;
    type IntoIter = std::vec::IntoIter<Address>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a> IntoIterator for &'a Addresses {
    type Item = &'a Address;
    type IntoIter = std::slice::Iter<'a, Address>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'de> Deserialize<'de> for Addresses {
    /// Reads a string or a list of strings. One without any address counts as absent.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected addresses, as in [\"127.0.0.1:7100\"]")]
        enum Given {
            Text(String),
            List(Vec<String>),
        }
        let texts = match Given::deserialize(deserializer)? {
            Given::Text(text) => vec![text],
            Given::List(texts) => texts,
        };
        let addresses: Result<Vec<_>, _> = texts.iter().map(|text| parse_list(text)).collect();
        Ok(Addresses(addresses.map_err(serde::de::Error::custom)?.concat()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_are_accepted() {
        for (text, host) in [
            ("127.0.0.1:7100", "127.0.0.1"),
            (" localhost:1 ", "localhost"),
            ("[::1]:65535", "::1"),
            ("[0:0:0:0:0:0:0:1]:7100", "0:0:0:0:0:0:0:1"),
            ("[fe80::1%eth0]:7100", "fe80::1%eth0"),
            ("store-1.db_a.example.:7110", "store-1.db_a.example."),
            ("127.1:7100", "127.1"),
            ("123456789012:7100", "123456789012"),
        ] {
            let address: Address = text.parse().unwrap_or_else(|error| panic!("{error}"));
            assert_eq!((address.as_str(), address.host()), (text.trim(), host));
            assert!(address.reaches_one_host());
        }
        for text in ["0.0.0.0:7100", "[::]:7100"] {
            assert!(!text.parse::<Address>().unwrap().reaches_one_host(), "{text}");
        }
    }

    #[test]
    fn invalid_addresses_are_refused_with_an_example() {
        for (text, what, example) in [
            ("", "is empty", "127.0.0.1:7100"),
            ("127.0.0.1", "has no port", "127.0.0.1:7100"),
            ("localhost", "has no port", "localhost:7100"),
            ("127.0.0.1:", "has no port from", "127.0.0.1:7100"),
            ("127.0.0.1:0", "has no port from", "127.0.0.1:7100"),
            ("127.0.0.1:99999", "has no port from", "127.0.0.1:7100"),
            ("127.0.0.1:+80", "has no port from", "127.0.0.1:7100"),
            (":7100", "has no host", "127.0.0.1:7100"),
            ("::1", "without brackets", "[::1]:7100"),
            ("::1:25300", "without brackets", "[::1]:25300"),
            ("fe80::a:b", "without brackets", "[fe80::a:b]:7100"),
            ("a:b:c", "without brackets", "[::1]:7100"),
            ("[::1]", "has no port", "[::1]:7100"),
            ("[::1:7100", "closing bracket", "127.0.0.1:7100"),
            ("[host]:7100", "no IPv6 address", "127.0.0.1:7100"),
            ("http://[::1]:25300", "web page", "[::1]:25300"),
            ("http://host:80/path", "web page", "host:80"),
            ("http://host", "web page", "127.0.0.1:7100"),
            ("host:7110/", "has a path", "host:7110"),
            ("a b:1", "blank", "127.0.0.1:7100"),
            ("user@host:1", "no valid host", "127.0.0.1:7100"),
            ("a..b:1", "no valid host", "127.0.0.1:7100"),
            ("256.0.0.1:7100", "no valid IPv4", "127.0.0.1:7100"),
            ("1.2.3.4.5:7100", "no valid IPv4", "127.0.0.1:7100"),
        ] {
            let error = text.parse::<Address>().unwrap_err();
            let (begin, end) = (format!("address '{text}' "), format!("such as {example}"));
            assert!(error.starts_with(&begin) && error.contains(what), "{error}");
            assert!(error.ends_with(&end) && error.contains("HOST:PORT"), "{error}");
        }
    }

    #[test]
    fn lists_may_have_blanks_and_a_comma_too_many() {
        let texts = |list: &str| {
            let list = list.parse::<Addresses>()?;
            Ok::<_, String>(list.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(texts("a:1, b:2 ,,c:3,"), Ok("a:1 b:2 c:3".to_owned()));
        assert!(texts("a:1,b").unwrap_err().contains("'b' has no port"));
        for nothing in ["", " ", ",", " , "] {
            assert!(texts(nothing).unwrap_err().contains("HOST:PORT"), "{nothing:?}");
        }
    }

    #[test]
    fn files_may_have_addresses_as_text_or_as_a_list() {
        let read = |json: &str| serde_json::from_str::<Addresses>(json).map_err(|e| e.to_string());
        let both: Addresses = "a:1,b:2".parse().unwrap();
        for json in [r#""a:1, b:2""#, r#"["a:1", "b:2"]"#, r#"["a:1,", "", "b:2"]"#] {
            assert_eq!(read(json), Ok(both.clone()), "{json}");
        }
        assert_eq!(read(r#""""#), Ok(Addresses::default()));
        assert!(read(r#"["a"]"#).unwrap_err().contains("'a' has no port"));
        assert!(read("7100").unwrap_err().contains("expected addresses"));
    }
}
