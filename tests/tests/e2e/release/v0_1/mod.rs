//! Version 0.1: its data directories.

mod directories;

use super::V0_1;
use flotilla_harness::playground::Playground;
use tempfile::TempDir;

/// This version's programs on a copy of a data directory of version 0.1.
struct Continued {
    cluster: Playground,
    _dir: TempDir,
}

impl Continued {
    fn start(name: &str) -> Continued {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = dir.path().join("cluster");
        V0_1.unpack(name, &data);
        Continued { cluster: Playground::start(&data, &[]), _dir: dir }
    }

    fn store_addresses(&self) -> Vec<String> {
        let stores = self.cluster.kv(&["--json", "stores"]).json();
        stores.iter().map(|store| store["address"].as_str().expect("text").to_owned()).collect()
    }
}
