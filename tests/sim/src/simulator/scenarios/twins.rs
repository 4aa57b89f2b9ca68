//! Reports a seed of [`crate::twins`] like one of any other scenario.

use crate::simulator::counts::Counts;
use crate::simulator::run::{Report, panic_text};
use crate::twins::{Plan, Run};

pub(super) fn run(seed: u64, verbose: bool) -> Report {
    let mut counts = Counts::default();
    let (lines, violation) = match std::panic::catch_unwind(|| Run::new(Plan::draw(seed), seed)) {
        Ok(run) => {
            run.decisions.iter().flatten().for_each(|step| counts.add(step.reason.text()));
            (run.describe(), run.violation)
        }
        Err(panic) => (Vec::new(), Some(panic_text(&*panic))),
    };
    let text = lines.join("\n");
    if verbose {
        println!("{text}");
    }
    Report {
        seed,
        trace_hash: xxhash_rust::xxh3::xxh3_64(text.as_bytes()),
        events: lines.len() as u64,
        simulated: 0,
        cluster_hours: 0.0,
        counts,
        last_events: if violation.is_some() { lines } else { Vec::new() },
        violations: Vec::from_iter(violation),
    }
}
