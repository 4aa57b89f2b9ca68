//! Security: TLS, users and roles, limits, and the handling of files and text.

mod budget;
mod certs;
mod doors;
mod exposure;
mod hygiene;
mod renewals;
mod roles;
mod shares;
mod tls;
