//! Golden scripts of replica behaviour: one group on three of five stores, driven step by step.
//!
//! Every file in `src/replica/scripts` is a test: a list of commands and what they print. Nothing runs by
//! itself: there are no threads, and the clock advances by 100 ms with every tick of a store, or of
//! all stores. `UPDATE_GOLDENFILES=1` writes the outputs again; read the difference. To learn how
//! the engine works begin with `intro_pre_vote`, `intro_read_index` and `intro_joint_change`.
//!
//! - `trace on` prints what every store sends, writes, applies and becomes from now on, in order,
//!   until `trace off`.
//! - `tick STORE [COUNT]` ticks a store; `ticks COUNT` ticks all stores; `elect STORE` ticks only
//!   this one until it leads.
//! - `settle` delivers messages and writes until nothing is left to do.
//! - `propose STORE TEXT`, `transfer STORE TO` and `read STORE [HOW]` send a request and print the
//!   answer; HOW is `lease` or `follower`.
//! - `wait MS` lets time pass without a tick, and rings alarms; `lease STORE` prints whether the store has a lease.
//! - `freeze STORE` and `thaw STORE` stop and release its disk: writes wait, and so do held
//!   messages.
//! - `cut STORE` and `mend STORE` disconnect it from the network and connect it again;
//!   `restart STORE` restarts it from its log, losing what waits for the disk.
//! - `change STORE OPERATION PART…` requests a membership change; the parts are `voter/ID@STORE`,
//!   `learner/ID@STORE`, `promote/ID`, `demote/ID`, `remove/ID`, `rebuild/ID@NEW`,
//!   `priority/ID@PRIORITY`, `cancel/OPERATION` and `force`.
//! - `recover STORE OPERATION LOST…` recovers the group there without the lost stores, and without
//!   replicas named as `gone/ID`.
//! - `leave STORE` tells the store that it is about to stop.
//! - `keep STORE` records everything that is sent to a store from now on; `replay STORE` sends it
//!   again.
//! - `sync STORE` makes its state durable, so that its log can be truncated; at most four entries
//!   of a log are kept for a member that lags. `snapshot STORE` requests a snapshot.
//! - `fail STORE TEXT` makes its state machine fail at that command, `fail STORE` at none.
//!   `told STORE` prints the callbacks since the last time.
//! - `disk STORE MIB` sets the free space of its disk, with a limit of 100 MiB; `disk STORE` gives
//!   it enough space. `delete STORE TEXT` proposes a command that only frees space.
//! - `spoil STORE` damages the blocks of the next snapshot that it has received, and of those that
//!   replace them, until `spoil STORE off`.
//! - `timed STORE SECONDS` restarts it with that interval between periodic snapshots; `made STORE`
//!   prints how many snapshots it has made.
//! - `hold STORE` holds back snapshots that are sent to it; `lose STORE` makes them fail;
//!   `release STORE` lets them arrive.
//! - `damage STORE` reports that its state is damaged. `why STORE` prints why its replica takes no
//!   part.
//! - `copy STORE` makes a copy of its folder. `old STORE` replaces the folder by the copy and
//!   restarts the store; `old STORE noticed` does the same and marks the copy as not to be trusted.
//! - `status` prints every replica, `members STORE` the members as this store knows them,
//!   `record STORE` what its log holds of the group.

mod cluster;
mod journal;
mod store;
mod trace;

use cluster::Cluster;
use libtest_mimic::{Arguments, Trial};

fn main() {
    let scripts = std::fs::read_dir("src/replica/scripts").expect("the folder of the scripts");
    let paths = scripts.map(|entry| entry.expect("a readable folder").path());
    let trials = paths.map(|path| {
        let name = path.file_name().expect("a file").to_string_lossy().into_owned();
        Trial::test(name, move || Ok(goldenscript::run(&mut Cluster::default(), path)?))
    });
    libtest_mimic::run(&Arguments::from_args(), trials.collect()).exit();
}
