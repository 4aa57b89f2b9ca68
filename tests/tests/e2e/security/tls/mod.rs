//! TLS on the servers' ports and on all of their connections.

mod errors;
mod migration;
mod required;
mod site;
