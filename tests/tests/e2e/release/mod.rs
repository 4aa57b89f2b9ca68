//! Everything that a released version wrote, sent and offered still works: its data directories,
//! the messages of its clients, its command lines and settings, and programs that use its libraries.
//!
//! `fixtures/VERSION` holds the files of each version. Its README says how they were made.

mod command_lines;
mod continued;
mod messages;
mod names;
mod playground;
mod v0_1;
mod v0_2;
mod v0_3;
mod v0_4;

use flotilla_harness::process::run_within;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const V0_1: Fixtures = Fixtures("0.1");
const V0_2: Fixtures = Fixtures("0.2");
const V0_3: Fixtures = Fixtures("0.3");
const V0_4: Fixtures = Fixtures("0.4");
const VERSIONS: [Fixtures; 4] = [V0_1, V0_2, V0_3, V0_4];

/// Only a failing test waits so long.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The distinct lines of the file `name` in the version `first` and in all later ones.
fn lines_since(first: Fixtures, name: &str) -> BTreeSet<String> {
    let text: String = first.and_later().map(|version| version.text(name)).collect();
    text.lines().map(str::to_owned).collect()
}

/// The files of the version with this number.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Fixtures(&'static str);

impl Fixtures {
    fn and_later(self) -> impl Iterator<Item = Fixtures> {
        VERSIONS.into_iter().skip_while(move |version| *version != self)
    }

    /// An absolute path. Tests run in the directory of their package.
    fn path(self, name: &str) -> PathBuf {
        std::path::absolute(Path::new("fixtures").join(self.0).join(name)).expect("a path")
    }

    fn text(self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).expect("a fixture")
    }

    /// Unpacks `NAME.tar.gz` into the new directory `to`.
    fn unpack(self, name: &str, to: &Path) {
        std::fs::create_dir(to).expect("a temporary directory");
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(self.path(&format!("{name}.tar.gz"))).arg("-C").arg(to);
        let output = run_within(tar, Duration::from_secs(30));
        assert!(output.status.success(), "{output:?}");
    }
}
