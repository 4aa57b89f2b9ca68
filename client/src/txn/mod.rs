//! Transactions as values: `builder` makes one, `call` is its state while it is under way, and
//! `result` what came of it.

mod builder;
mod call;
mod result;

pub use builder::{Condition, Op, Txn};
pub(crate) use builder::{new_session_id, ttl_ms};
pub(crate) use call::TxnCall;
pub use result::{OpResult, TxnResult};
