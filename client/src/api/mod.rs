//! What callers use. A client is made by `builder`; its calls are in `client`, many at a time in
//! `pipeline`, ranges in `scan`, and an operator's requests in [`admin`], [`recover`] and
//! [`scheduling`].

pub mod admin;
mod builder;
mod client;
mod members;
mod pipeline;
mod placement;
pub mod recover;
mod scan;
pub mod scheduling;

pub use builder::ClientBuilder;
pub use client::{Client, Got, Written};
pub use pipeline::{Done, Ended, Pipeline};
pub use scan::{Page, Record, Scanner};
