//! The credentials for the servers of secure playgrounds.
//!
//! Loads and status requests name only an address, and one process can run a secure and a plaintext
//! cluster side by side. So the credentials are found by address.

use flotilla_client::Credentials;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

static SECURE: Mutex<BTreeMap<String, Credentials>> = Mutex::new(BTreeMap::new());

fn secure() -> MutexGuard<'static, BTreeMap<String, Credentials>> {
    SECURE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The credentials for the server at `address`. `None`: it has no TLS.
pub fn credentials(address: &str) -> Option<Credentials> {
    secure().get(address).cloned()
}

/// The addresses of one secure cluster. Dropping it removes their credentials.
pub struct Registration(Vec<String>);

impl Registration {
    pub fn new(addresses: Vec<String>, credentials: &Credentials) -> Registration {
        secure().extend(addresses.iter().map(|address| (address.clone(), credentials.clone())));
        Registration(addresses)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        secure().retain(|address, _| !self.0.contains(address));
    }
}
