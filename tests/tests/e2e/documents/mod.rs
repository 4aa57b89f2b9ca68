//! Tests of the documentation. This file checks that the tests and files that the internals
//! pages name exist.

mod commands;
mod links;
mod rust_blocks;
mod shell;
mod transcript;
mod translation;

#[cfg(feature = "system")]
mod deploy;
#[cfg(feature = "system")]
mod example_programs;
#[cfg(feature = "system")]
mod manual_0_5;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Bugs of other systems that are told, at least: none goes from the page unnoticed.
const BUGS_MIN: usize = 26;

fn page(name: &str) -> String {
    let path = Path::new("../docs/internals").join(name);
    fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// The rows of the first table below a heading.
fn rows<'a>(page: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let below = page.split_once(heading).unwrap_or_else(|| panic!("no {heading}")).1;
    let lines = below.lines().skip_while(|line| !line.starts_with("|--")).skip(1);
    lines.take_while(|line| line.starts_with('|')).map(cells).collect()
}

/// The cells of a table's row.
fn cells(row: &str) -> Vec<&str> {
    row.trim_matches('|').split('|').map(str::trim).collect()
}

/// The texts between backquotes.
fn quoted(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

/// Names of the test functions in a folder's sources.
fn tests_in(folder: &Path, names: &mut BTreeSet<String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            tests_in(&path, names);
        } else if path.extension().is_some_and(|e| e == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let mut tested = false;
            for line in text.lines().map(str::trim) {
                tested |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
                let Some((_, rest)) = line.split_once("fn ") else { continue };
                if std::mem::take(&mut tested) {
                    names.insert(rest.split('(').next().unwrap_or_default().to_owned());
                }
            }
        }
    }
}

#[test]
fn every_known_bug_has_tests_that_exist() {
    let mut names = BTreeSet::new();
    for member in crate::modules::members() {
        for part in ["src", "tests"].map(|part| member.join(part)) {
            if part.exists() {
                tests_in(&part, &mut names);
            }
        }
    }
    let scripts = fs::read_dir("../raftstore/src/replica/scripts").unwrap();
    names.extend(scripts.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
    assert!(names.len() > 100 && names.contains("every_known_bug_has_tests_that_exist"));
    // The list is only compiled with a feature that this test does not enable.
    let mutants = fs::read_to_string("sim/src/mutants.rs").unwrap();
    let text = page("testing.md");
    let bugs = rows(&text, "## Bugs that other systems had");
    assert!(bugs.len() >= BUGS_MIN, "{} bugs", bugs.len());
    for row in bugs {
        let [bug, tests, planted] = row[..] else { panic!("not three cells: {row:?}") };
        assert!(!quoted(tests).is_empty(), "no test for: {bug}");
        for name in quoted(tests) {
            assert!(names.contains(name), "{bug}: there is no test {name}");
        }
        for name in quoted(planted) {
            let listed = mutants.contains(&format!("\"{name}\""));
            assert!(listed, "{bug}: there is no planted bug {name}");
        }
    }
}

#[test]
fn a_put_is_read_in_ten_files() {
    let text = page("architecture.md");
    let steps = rows(&text, "## The life of a put");
    assert!((1..=10).contains(&steps.len()), "{} files", steps.len());
    for step in steps {
        let (file, function) = (quoted(step[0])[0], quoted(step[1])[0]);
        let source = fs::read_to_string(Path::new("..").join(file)).expect(file);
        assert!(source.contains(&format!("fn {function}(")), "{file} has no {function}");
    }
}
