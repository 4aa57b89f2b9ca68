//! The hooks with which the simulator runs this library and the gRPC services. Not part of the API.
//!
//! One seed must determine a simulated run. So code that the simulator runs takes its random numbers,
//! its `select!` and its blocking threads from here, and its time from tokio. Without the Cargo feature
//! `mutants`, each hook is the library's own function.

use crate::hosted::{watched, watched_call};
use tokio::task::JoinHandle;

#[cfg(feature = "mutants")]
pub use hooks::*;
#[cfg(not(feature = "mutants"))]
pub use plain::*;

/// tokio's `spawn_blocking`. The simulator has one thread, and its disks never block.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    match is_active() {
        true => tokio::spawn(watched(async { work() })),
        false => tokio::task::spawn_blocking(watched_call(work)),
    }
}

#[cfg(not(feature = "mutants"))]
mod plain {
    pub use rand::rng;
    pub use tokio::select;

    macro_rules! planted {
        ($($mistake:tt)*) => {};
    }
    pub(crate) use planted;

    /// Whether the simulator runs the caller.
    #[inline(always)]
    pub const fn is_active() -> bool {
        false
    }
}

#[cfg(feature = "mutants")]
mod hooks {
    use std::io;
    use std::net::SocketAddr;
    use std::rc::Rc;

    use rand::SeedableRng;
    use rand::rngs::SmallRng;
    use tokio::io::DuplexStream;

    pub use crate::repeatable_select as select;
    pub(crate) use flotilla_base::planted;

    /// What a simulated process gets from its machine.
    pub trait Machine {
        /// A random number.
        fn random(&self) -> u64;

        /// Opens a connection.
        fn connect(&self, address: SocketAddr) -> io::Result<DuplexStream>;
    }

    tokio::task_local! {
        static MACHINE: Rc<dyn Machine>;
    }

    /// Runs `work` as a process on `machine`.
    pub fn run_on<T>(machine: Rc<dyn Machine>, work: impl FnOnce() -> T) -> T {
        MACHINE.sync_scope(machine, work)
    }

    /// Whether the simulator runs the caller.
    pub fn is_active() -> bool {
        MACHINE.try_with(|_| ()).is_ok()
    }

    /// A generator for ids and jitter, not for secrets.
    pub fn rng() -> SmallRng {
        let seed = MACHINE.try_with(|machine| machine.random());
        SmallRng::seed_from_u64(seed.unwrap_or_else(|_| rand::random()))
    }

    /// `None` outside the simulator.
    pub(crate) fn connect(address: SocketAddr) -> Option<io::Result<DuplexStream>> {
        MACHINE.try_with(|machine| machine.connect(address)).ok()
    }

    /// tokio's `select!`. Its random order cannot be seeded, so the simulator uses the written order.
    #[doc(hidden)]
    #[macro_export]
    macro_rules! repeatable_select {
        ($($branches:tt)*) => {
            match $crate::simulation::is_active() {
                true => ::tokio::select! { biased; $($branches)* },
                false => ::tokio::select! { $($branches)* },
            }
        };
    }
}
