//! Whether only this machine can reach a listen address.

use std::net::ToSocketAddrs;

/// Whether all IP addresses of `HOST:PORT` are on loopback. A name without any is not. Blocks while
/// it resolves a name.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    let all: Vec<_> = address.to_socket_addrs().into_iter().flatten().collect();
    !all.is_empty() && all.iter().all(|one| one.ip().to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_not_loopback() {
        for address in ["127.0.0.1:1", "127.8.0.2:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["0.0.0.0:1", "[::]:1", "10.0.0.1:1", "[::ffff:10.0.0.1]:1", "no port"] {
            assert!(!is_loopback(address), "{address}");
        }
    }
}
