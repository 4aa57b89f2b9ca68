//! The `kvserver` program replaces `malloc`, so that RocksDB uses jemalloc. Its library does not.

use flotilla_harness::process::command;

/// Whether glibc's dynamic linker finds `function` in `program` itself.
fn replaces(program: &str, function: &str) -> bool {
    let output = command(program).arg("--version").env("LD_DEBUG", "bindings").output().unwrap();
    let bindings = String::from_utf8_lossy(&output.stderr);
    let symbol = format!(" [0]: normal symbol `{function}'");
    assert!(bindings.contains(&symbol), "nothing in {program} uses {function}");
    bindings.contains(&format!("/{program}{symbol}"))
}

#[test]
fn only_the_program_of_the_store_replaces_malloc() {
    for function in ["malloc", "calloc", "realloc", "free"] {
        assert!(replaces("kvserver", function), "{function}");
        // It links the store's library, and is built together with the store.
        assert!(!replaces("sim", function), "{function}");
    }
}
