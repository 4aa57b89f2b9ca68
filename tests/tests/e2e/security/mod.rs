//! Security: TLS, users and roles, limits, and the handling of files and text.

mod budget;
mod doors;
mod certs;
mod hygiene;
mod shares;
mod tls;
