//! The users as a server looks them up, and their tokens.
//!
//! A token is `flotilla_ID_SECRET`, with 8 and 32 random bytes in hexadecimal. Only its SHA-256 is
//! stored. The secret is too long to be guessed, so the hash needs no salt and no stretching.

use flotilla_client::auth::{Grant, ROOT};
use flotilla_client::escape::to_hex;
use flotilla_client::pb;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::sync::Arc;

#[derive(Debug, PartialEq)]
pub struct Account {
    pub name: Arc<str>,
    pub grants: Vec<Grant>,
    pub quotas: pb::Quotas,
}

impl Account {
    #[must_use]
    pub fn new(name: &str, grants: Vec<Grant>) -> Account {
        Account { name: name.into(), grants, quotas: pb::Quotas::default() }
    }
}

#[derive(Debug, Default, PartialEq)]
pub struct Accounts {
    by_name: HashMap<Arc<str>, Arc<Account>>,
    by_token_hash: HashMap<Vec<u8>, Arc<Account>>,
}

impl Accounts {
    /// A grant that this version does not know gives no right.
    #[must_use]
    pub fn new(users: Vec<pb::User>) -> Accounts {
        let mut accounts = Accounts::default();
        for user in users.into_iter().filter(|user| user.name != ROOT) {
            let grants = user.grants.iter().filter_map(|text| text.parse().ok()).collect();
            let quotas = user.quotas.unwrap_or_default();
            let account = Arc::new(Account { name: user.name.into(), grants, quotas });
            for token in user.tokens {
                accounts.by_token_hash.insert(token.sha256.into(), Arc::clone(&account));
            }
            accounts.by_name.insert(Arc::clone(&account.name), account);
        }
        accounts
    }

    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<&Arc<Account>> {
        self.by_name.get(name)
    }

    /// The look-up compares hashes, so its time tells nothing about a stored token.
    #[must_use]
    pub fn by_token(&self, token: &[u8]) -> Option<&Arc<Account>> {
        self.by_token_hash.get(&Sha256::digest(token)[..])
    }
}

/// A new token, and what is stored of it.
pub(super) fn new_token(created_ms: u64) -> (String, pb::UserToken) {
    // The thread's generator is cryptographically secure, and the operating system seeds it.
    let (id, secret) = (to_hex(&rand::random::<[u8; 8]>()), to_hex(&rand::random::<[u8; 32]>()));
    let token = format!("flotilla_{id}_{secret}");
    let sha256 = Sha256::digest(&token).to_vec().into();
    (token, pb::UserToken { id, created_ms, sha256 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str, token: &pb::UserToken) -> pb::User {
        let grants = vec!["monitor".to_owned(), "of-a-later-version".to_owned()];
        pb::User { name: name.to_owned(), grants, tokens: vec![token.clone()], quotas: None }
    }

    #[test]
    fn only_the_whole_token_finds_its_user() {
        let ((token, stored), (other, _)) = (new_token(1), new_token(1));
        let accounts = Accounts::new(vec![user("billing", &stored)]);
        let account = accounts.by_token(token.as_bytes()).unwrap();
        assert_eq!(**account, Account::new("billing", vec![Grant::Monitor]));
        let cut = &token.as_bytes()[..token.len() - 1];
        for wrong in [other.as_bytes(), cut, stored.id.as_bytes(), &stored.sha256, b""] {
            assert_eq!(accounts.by_token(wrong), None);
        }
    }

    #[test]
    fn no_record_makes_a_token_root() {
        let (token, stored) = new_token(1);
        assert_eq!(Accounts::new(vec![user(ROOT, &stored)]).by_token(token.as_bytes()), None);
    }
}
