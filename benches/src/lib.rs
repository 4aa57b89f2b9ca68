//! What the subcommands of the program `bench` share, and the cases of the micro-benchmarks.
//!
//! 1. [`playground`] starts a whole cluster as a child process and stops it again; [`stores`]
//!    restarts single stores of it.
//! 2. [`workload`] describes what to send, [`keys`] to which keys; [`regions`] fills single regions.
//! 3. [`load`] sends it through the public client library and counts the operations of one window.
//! 4. [`machine`] and [`processes`] read the resource use from `/proc`, [`status`] reads a server's
//!    own figures, and [`leaders`] checks that the leaders are balanced.
//! 5. [`report`] is a finished row; [`suite`] lists the rows of the table, [`table`] runs them, and
//!    [`peers`] runs the same load on other systems.
//! 6. [`median`] combines the repetitions of a row, [`document`] writes a page of all rows, with
//!    [`plots`], or renews the [`summary`] in the manual.
//!
//! [`loaded`] is a cluster under load that is measured from outside: [`marks`] records the load's
//! progress, and [`perf`] samples stacks. [`program`] is how a subcommand runs and is interrupted,
//! [`child`] how it starts other processes, [`files`] how it writes; [`built`] finds the commit that
//! the programs were built from. [`cases`] are the micro-benchmarks. [`rocketmq`] runs RocketMQ's own
//! programs.

pub mod built;
pub mod cases;
pub mod child;
pub mod document;
pub mod error;
pub mod files;
pub mod keys;
pub mod leaders;
pub mod load;
pub mod loaded;
pub mod machine;
pub mod marks;
pub mod median;
pub mod peers;
pub mod perf;
pub mod playground;
pub mod plots;
pub mod processes;
pub mod program;
pub mod regions;
pub mod report;
pub mod rocketmq;
pub mod status;
pub mod stores;
pub mod suite;
pub mod summary;
pub mod table;
pub mod workload;

pub use error::Error;
