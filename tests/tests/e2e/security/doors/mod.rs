//! Roles on real servers. `walk` tries every method, route and request code. `requests` covers keys,
//! requests that are passed on, queue clusters and revocation. `table` needs no server.

pub(super) mod cluster;
mod requests;
mod table;
mod users;
mod walk;
