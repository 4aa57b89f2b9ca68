//! Locks, elections, queues and barriers. All are plain records, changed by transactions and waited
//! for by a watch (`waiter`), so that clients in other languages can take part.

mod barrier;
mod cache;
mod election;
mod lock;
mod lock_queue;
mod queue;
mod waiter;

pub use barrier::Barrier;
pub use cache::{Cache, CacheListener};
pub use election::Election;
pub use lock::{Lock, LockGuard};
pub use queue::{Queue, Taken};
