//! The core count with which a test starts its servers.
//!
//! A server's layout of threads follows from its core count. Half of the tests use [`MANY`], and the
//! others [`FEW`], on every machine. The variable [`FORCED`] gives all tests one count.

/// The variable from which a server takes its core count. Versions before 0.5 ignore it.
pub const SERVER_VARIABLE: &str = "FLOTILLA_CORES";
/// The variable that sets the core count for all tests that do not set their own.
pub const FORCED: &str = "FLOTILLA_TEST_CORES";
/// The network and the shard share one thread.
pub const FEW: usize = 2;
/// The layout of a production machine.
pub const MANY: usize = 16;

/// [`MANY`] for an odd `number`, and [`FEW`] for an even one, unless [`FORCED`] is set.
///
/// # Panics
/// When [`FORCED`] is not a number.
#[must_use]
pub fn by_number(number: u64) -> usize {
    match std::env::var(FORCED).ok().filter(|value| !value.is_empty()) {
        Some(value) => value.parse().unwrap_or_else(|e| panic!("{FORCED}={value}: {e}")),
        None if number.is_multiple_of(2) => FEW,
        None => MANY,
    }
}

/// The count for the running test, which follows from its name.
///
/// # Panics
/// Like [`by_number`].
#[must_use]
pub fn of_this_test() -> usize {
    // Without nextest, the thread of a test has the test's name.
    let thread = std::thread::current();
    let name = std::env::var("NEXTEST_TEST_NAME");
    by_number(number_of(name.as_deref().ok().or(thread.name()).unwrap_or_default()))
}

/// The hashers of the standard library may change with the compiler.
fn number_of(name: &str) -> u64 {
    name.bytes().map(u64::from).sum()
}
