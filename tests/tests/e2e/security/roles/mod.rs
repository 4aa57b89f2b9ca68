//! Roles in daily operation: accidents, narrow grants, monitoring, certificates and the console.

mod accidents;
mod certificates;
mod console;
mod grants;
mod incidents;
mod locks;
mod monitoring;
mod recovery;
mod relays;
mod restores;
mod revoked;
mod stops;

use super::doors::cluster::{Site, WAIT_MAX};
use flotilla_client::Credentials;
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::process::write_file;
use flotilla_harness::{secure, wait};

/// Runs `kv` with one identity.
struct Person {
    address: String,
    flags: String,
}

impl Person {
    /// `holder` is a directory of the site's CA, such as `users/root`.
    fn certified(site: &Site, holder: &str) -> Person {
        let dir = site.authority.bundle().with_file_name(holder);
        Person { address: site.store(0), flags: format!("--tls-dir={}", dir.display()) }
    }

    fn with_token(site: &Site, name: &str, token: &str) -> Person {
        let (ca, file) = (site.authority.bundle(), write_file(site.cluster.dir(), name, token));
        let flags = format!("--tls-ca={} --token-file={}", ca.display(), file.display());
        Person { address: site.store(0), flags }
    }

    async fn add(site: &Site, name: &str, grants: &str) -> Person {
        Person::with_token(site, name, &site.add_user(name, grants).await)
    }

    fn run_within(&self, timeout: &str, line: &str) -> Kv {
        let line = format!("{} --timeout={timeout} {line}", self.flags);
        kv(&self.address, &Vec::from_iter(line.split(' ')))
    }

    /// Expects an exit code, and `text` in the output or the messages.
    #[track_caller]
    fn gets(&self, line: &str, code: i32, text: &str) -> Kv {
        let done = self.run_within("60s", line);
        assert!(
            done.code == code && (done.out.contains(text) || done.err.contains(text)),
            "{line}: {done:?}"
        );
        done
    }
}

/// Waits until a page has this status and contains `text`, and returns it.
async fn page(address: &str, path: &str, who: &Credentials, status: u16, text: &str) -> String {
    let fetch = async || match secure::get(address, path, who, WAIT_MAX).await {
        Ok((found, body)) if found == status && body.contains(text) => Ok(body),
        other => Err(format!("{path}: {other:?}")),
    };
    wait::until_async(WAIT_MAX, fetch).await.unwrap()
}
