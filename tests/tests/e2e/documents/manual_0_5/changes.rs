//! A frozen example differs from the release only by changes that name an upgrade step.
//!
//! The README of `fixtures/0.5` describes the files, and how to change one.

use super::{MANUAL, blocks, code};
use flotilla_harness::not_run;
use flotilla_harness::wait::require;
use serde::Deserialize;
use std::fs;
use std::path::Path;
use std::process::Command;

const COMMIT: &str = "2df39d8";

/// An entry of `changes.json`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    file: String,
    /// The bold title of a step in the changelog's section "Upgrade steps".
    step: String,
    old: String,
    new: String,
}

/// A file of the release. `None` if the history lacks it.
fn released(path: &str) -> Option<String> {
    let output = Command::new("git").args(["show", &format!("{COMMIT}:{path}")]).output().ok()?;
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

/// What the frozen `file` holds without a change.
fn original(file: &str) -> String {
    let name = file.strip_suffix(".txt").expect(file);
    let (page, suffix) = name.rsplit_once('.').expect(file);
    if let Ok(number) = suffix.parse::<usize>() {
        let code = code(&blocks(&released(page).expect(page))[number - 1]);
        return if code.contains("fn ") { code } else { format!("{{\n{code}}}\n") };
    }
    let text = released(name).expect(name);
    match suffix {
        "md" => blocks(&text).concat(),
        _ => text.split_inclusive('\n').filter(|line| !line.starts_with("//!")).collect(),
    }
}

/// Applies a change, if the changelog has its step.
fn apply(change: &Change, text: &str, changelog: &str) -> Result<String, String> {
    let Change { step, old, new, .. } = change;
    let steps = changelog.split_once("# Upgrade steps\n").unwrap_or_default().1;
    let steps = steps.split("\n#").next().unwrap_or_default();
    let has_step = !step.is_empty() && steps.contains(&format!("**{step}**"));
    require(has_step, format!("CHANGELOG.md has no upgrade step **{step}**"))?;
    require(!old.is_empty() && text.contains(old), format!("the example has no text {old:?}"))?;
    Ok(text.replace(old, new))
}

#[test]
fn every_difference_from_the_release_has_its_upgrade_step() {
    if released("README.md").is_none() {
        return not_run("version 0.5 is not in this clone: `git fetch --unshallow` gets it");
    }
    let manual = Path::new("..").join(MANUAL);
    let read = |path: &Path| fs::read_to_string(path).unwrap();
    let changelog = read(Path::new("../CHANGELOG.md"));
    let mut changes: Vec<Change> =
        serde_json::from_str(&read(&manual.join("changes.json"))).unwrap();
    let mut count = 0;
    for entry in ignore::WalkBuilder::new(&manual).standard_filters(false).build() {
        let path = entry.unwrap().into_path();
        let file = path.strip_prefix(&manual).unwrap().to_str().unwrap();
        if path.is_file() && file != "changes.json" {
            let mut expected = original(file);
            for change in changes.extract_if(.., |change| change.file == file) {
                expected = apply(&change, &expected, &changelog).expect(file);
            }
            assert_eq!(read(&path), expected, "{file}: name each change in changes.json");
            count += 1;
        }
    }
    assert_eq!(changes.first().map(|change| &change.file), None, "no such file");
    assert_eq!(count, 27, "an example was added or removed");
}

#[test]
fn a_change_needs_a_step_of_the_changelog() {
    let changelog = "## 0.6\n### Upgrade steps\n1. **Say all.** Why.\n### Fixed\n- **Locks.**\n";
    let change = |step: &str, old: &str| {
        let (file, new) = (String::new(), "--all".to_owned());
        apply(&Change { file, step: step.into(), old: old.into(), new }, "kv delete ''", changelog)
    };
    assert_eq!(change("Say all.", "''").unwrap(), "kv delete --all");
    for (step, old) in [("Locks.", "''"), ("Say", "''"), ("", "''"), ("Say all.", "put")] {
        assert!(change(step, old).is_err(), "{step} {old}");
    }
}
