//! What every host of a [`crate::Store`] does about its directory and its cluster. The hosts are the
//! key-value store, placement, and the library's `member`.
//!
//! A host brings its own messages and file formats, because its previous release must understand them.
//! It also words the results, because the remedies differ.
//!
//! | question | answered in |
//! |---|---|
//! | Is this directory mine, and may this program open it? | `identity` |
//! | Is it an old copy? | `witness` |
//! | Does an empty directory create a cluster, enter one, or wait? | [`first_start`] |
//! | Which member gets a vote next, and which one leaves? | [`joining`] |
//! | Where are the other members now? | `greetings` |
//! | Do the running members have a majority, and which one continues if not? | [`survivors`] |
//! | How does that member continue? | [`crate::Store::recover`] |
//! | Which replicas differ? | [`comparison`] |

pub mod comparison;
pub mod first_start;
#[cfg(feature = "grpc")]
pub mod greetings;
#[cfg(feature = "witness")]
pub mod identity;
pub mod joining;
pub mod survivors;
