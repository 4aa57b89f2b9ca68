//! Flags against each other, and against what a folder holds.

use super::*;
use clap::Parser;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: PlaygroundArgs,
}

fn parse(words: &[&str]) -> Result<PlaygroundArgs, String> {
    Cli::try_parse_from(std::iter::once("playground").chain(words.iter().copied()))
        .map(|cli| cli.args)
        .map_err(|e| e.to_string())
}

fn manifest(words: &[&str], old: Option<Manifest>) -> Result<Manifest, String> {
    let args = parse(words).unwrap();
    merge_manifest(Path::new("d"), old, &args, args.log_engine).map_err(|e| e.to_string())
}

fn old() -> Option<Manifest> {
    Some(Manifest {
        format: 1,
        stores: 5,
        placements: 2,
        storage: Storage::Memory,
        log_engine: LogEngine::Rocksdb,
        secure: true,
    })
}

#[test]
fn an_old_folder_keeps_its_layout() {
    assert_eq!(manifest(&[], old()).unwrap(), old().unwrap());
    assert_eq!(manifest(&["--stores", "5", "--storage", "memory"], old()).unwrap(), old().unwrap());
    assert!(manifest(&["--stores", "3"], old()).unwrap_err().contains("5 stores, not 3"));
    let error = manifest(&["--storage", "rocksdb"], old()).unwrap_err();
    assert!(error.contains("storage memory, not rocksdb"), "{error}");
    let error = manifest(&["--log-engine", "raft-engine"], old()).unwrap_err();
    assert!(error.contains("engine rocksdb, not raft-engine"), "{error}");
    assert!(manifest(&["--placements", "1"], old()).unwrap_err().contains("2 placement members"));
    assert_eq!(manifest(&["--placements", "3"], old()).unwrap().placements, 3);
    assert_eq!(manifest(&[], None).unwrap().stores, 3);
    assert_eq!(manifest(&[], None).unwrap().log_engine, LogEngine::RaftEngine);
    let older: Manifest = toml::from_str("format = 1\nstores = 3\nstorage = 'memory'").unwrap();
    assert_eq!((older.log_engine, older.placements), (LogEngine::Rocksdb, 1));
}

#[test]
fn wrong_flags_are_named() {
    for (words, expected) in [
        (&["--stores", "0"][..], "--stores"),
        (&["--placements", "10"], "--placements"),
        (&["--regions", "0"], "--regions"),
        (&["--storage", "floppy"], "rocksdb, memory"),
        (&["--log-engine", "tape"], "rocksdb, raft-engine"),
        (&["--base-port", "70000"], "--base-port"),
        (&["--regions", "4", "--split-at", "a,b"], "--split-at"),
    ] {
        let error = parse(words).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn commands_carry_everything_and_survive_a_shell() {
    let args = parse(&["--split-at", "a b,c'd", "--base-port", "9000"]).unwrap();
    let manifest = merge_manifest(Path::new("d"), None, &args, None).unwrap();
    let placement = placement_spec(1, &args, Path::new("/p q"), &manifest, "/bin/placement".into());
    assert_eq!(
        placement.command_line(),
        r"/bin/placement run --dir '/p q/placement' --addr 127.0.0.1:9000 --stores 3 --split-at 'a b,c'\''d'"
    );
    let at = placement.address();
    let store = store_spec(2, &args, Path::new("/d"), &manifest, "/bin/kvserver".into(), &at);
    assert_eq!(
        store.command_line(),
        "/bin/kvserver run --dir /d/store-2 --addr 127.0.0.1:9011 --placement 127.0.0.1:9000 --storage rocksdb --log-engine raft-engine"
    );
    assert_eq!(store.log, Path::new("/d/store-2.log"));
}
