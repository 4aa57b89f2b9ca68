//! Planted bugs: real mistakes, chosen by name at run time, that the simulator must find.
//!
//! Without the Cargo feature `mutants` [`active`] is a constant `false` and every planted branch
//! compiles away. With it, one thread plants at most one bug for everything that it runs: the
//! simulator runs a whole cluster on one thread, so clusters on other threads stay clean. The list
//! of all of them, with what each gets wrong, is in `tests/sim/src/mutants.rs`.
//!
//! A bug that can be made at a seam is planted in the simulator. Every other one is a `planted!`
//! statement of its own: a reader can skip these, and deleting them leaves the correct program.

/// Makes a mistake if the bug `$name` is planted. `planted!("name", let commit = u64::MAX);`
/// shadows a variable with a wrong value; `planted!("name", return false);` runs any other code.
#[doc(hidden)]
#[macro_export]
macro_rules! planted {
    ($name:literal, let $variable:ident = $wrong:expr) => {
        let $variable = if $crate::mutant::active($name) { $wrong } else { $variable };
    };
    ($name:literal, $mistake:expr) => {
        if $crate::mutant::active($name) {
            $mistake;
        }
    };
}

/// Whether the bug `name` is planted on this thread.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
#[must_use]
pub const fn active(_name: &str) -> bool {
    false
}

#[cfg(feature = "mutants")]
thread_local! {
    static PLANTED: std::cell::Cell<Option<&'static str>> = const { std::cell::Cell::new(None) };
}

/// Whether the bug `name` is planted on this thread.
#[cfg(feature = "mutants")]
#[must_use]
pub fn active(name: &str) -> bool {
    PLANTED.get() == Some(name)
}

/// Plants the bug `name` on this thread, or none.
#[cfg(feature = "mutants")]
pub fn plant(name: Option<&'static str>) {
    PLANTED.set(name);
}

#[cfg(feature = "mutants")]
thread_local! {
    static MEANWHILE: std::cell::Cell<Option<Box<dyn FnOnce()>>> = const { std::cell::Cell::new(None) };
}

/// Marks a place at which another thread could run. The simulator has only one thread, so it runs that
/// thread's work here. In a normal build it does nothing.
#[doc(hidden)]
#[inline(always)]
pub fn interleave() {
    #[cfg(feature = "mutants")]
    if let Some(work) = MEANWHILE.take() {
        work();
    }
}

/// Sets the work that the next [`interleave`] of this thread runs. Returns the work that has not run.
#[cfg(feature = "mutants")]
#[doc(hidden)]
pub fn run_meanwhile(work: Option<Box<dyn FnOnce()>>) -> Option<Box<dyn FnOnce()>> {
    MEANWHILE.replace(work)
}
