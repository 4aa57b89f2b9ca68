//! Follows the changes of a key, a prefix or a range.
//!
//! ```no_run
//! # async fn example(client: flotilla_client::Client) -> Result<(), flotilla_client::Error> {
//! use flotilla_client::watch::Keys;
//!
//! let mut snapshot = client.snapshot(Keys::prefix("topics/"));
//! while let Some(page) = snapshot.page().await? {
//!     println!("there: {:?}", page.records);
//! }
//! let mut watcher = snapshot.watch().await?;
//! loop {
//!     println!("changed: {:?}", watcher.next().await?.events);
//! }
//! # }
//! ```
//!
//! A [`Watcher`] gets every change once, those of a region in the order of their revisions, through
//! failures, splits, merges and moves. Changes of different regions have no order.

mod event;
mod search;
mod snapshot;
mod token;
mod watcher;

pub use event::{Changes, Event, WatchError};
pub use snapshot::{Snapshot, SnapshotPage};
pub use token::{Keys, Token};
pub use watcher::Watcher;

use super::client::Client;
use crate::Result;
use crate::observer::observed;

impl Client {
    /// Watches from now: no write that ended before the call is seen, and every write that begins after
    /// it. Leaders serve it, unless [`with_consistency`](Self::with_consistency) allows any replica.
    ///
    /// # Errors
    /// Every variant of [`Error`](crate::Error) but `Unknown`;
    /// [`Refusal::Refused`](crate::Refusal::Refused) if the stores' programs are too old.
    pub async fn watch(&self, keys: Keys) -> Result<Watcher> {
        observed!(self, "watch", Watcher::start(self.clone(), Token::new(keys, 0), true))
    }

    /// Watches the changes after `revision`: that of a get, a page or a transaction whose region had all
    /// of `keys`. For keys of several regions begin with a [`snapshot`](Self::snapshot).
    ///
    /// # Errors
    /// As [`watch_from`](Self::watch_from).
    pub async fn watch_after(&self, keys: Keys, revision: u64) -> Result<Watcher> {
        observed!(self, "watch_after", self.watch_from(Token::new(keys, revision)))
    }

    /// Goes on where the watcher or snapshot was that gave `token`.
    ///
    /// # Errors
    /// As [`watch`](Self::watch). If the token is too old, [`Watcher::next`] says so.
    pub async fn watch_from(&self, token: Token) -> Result<Watcher> {
        observed!(self, "watch_from", Watcher::start(self.clone(), token, false))
    }

    /// Reads all records of `keys`, those of each region at one revision.
    pub fn snapshot(&self, keys: Keys) -> Snapshot {
        Snapshot::new(self.clone(), keys)
    }
}
