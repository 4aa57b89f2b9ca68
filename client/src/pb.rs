//! The public contract, generated from the files in `proto`. Servers use it too.
#![allow(missing_docs, clippy::all, clippy::pedantic)]

tonic::include_proto!("flotilla.kv.v1");
