//! Programs that embed a node: the example `broker`, and the code of the guides.

mod broker;
mod brokers;
mod faults;
mod guides;
