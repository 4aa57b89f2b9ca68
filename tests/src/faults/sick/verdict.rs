//! Whether a row of the table passes. One error fails it, and a lost lock is an error. A long wait
//! must occur in two runs, because the machine that runs the table can stall too.

use super::callers::{Noticed, Report};
use super::{MAIN_CALLS, PUTS_AND_GETS};
use std::time::Duration;

/// The limit of `--check` on the wait of a put or get.
pub(in crate::faults) const WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Passed,
    /// The only run had a long wait. A second run decides.
    RunAgain,
    Failed(String),
}

/// Judges the runs that a row has had so far. Without `wait_max`, only errors count.
pub(super) fn judge(runs: &[Report], wait_max: Option<Duration>) -> Verdict {
    let errors: Vec<_> = runs.iter().flatten().filter_map(describe_errors).collect();
    if !errors.is_empty() {
        return Verdict::Failed(errors.join("; "));
    }
    let Some(wait_max) = wait_max else { return Verdict::Passed };
    if runs.iter().any(|run| !run.contains_key(MAIN_CALLS)) {
        return Verdict::Failed("no put or get was recorded".to_owned());
    }
    let waits: Vec<_> = runs.iter().filter_map(|run| describe_long_wait(run, wait_max)).collect();
    match (waits.len(), runs.len()) {
        (1, 1) => Verdict::RunAgain,
        (0 | 1, _) => Verdict::Passed,
        _ => Verdict::Failed(format!(
            "a put or get waited over {} s in two runs: {}",
            wait_max.as_secs_f64(),
            waits.join(", then ")
        )),
    }
}

fn describe_errors((kind, noticed): (&&str, &Noticed)) -> Option<String> {
    Some(format!("{kind}: {} errors, first {}", noticed.errors.len(), noticed.errors.first()?))
}

fn describe_long_wait(run: &Report, wait_max: Duration) -> Option<String> {
    let waits = PUTS_AND_GETS.iter().filter_map(|kind| Some((run.get(kind)?.longest, kind)));
    let (longest, kind) = waits.max()?;
    (longest > wait_max).then(|| format!("{:.2} s ({kind})", longest.as_secs_f64()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waited(kind: &'static str, ms: u64) -> Report {
        let mut run = Report::from([(MAIN_CALLS, Noticed::default())]);
        run.entry(kind).or_default().longest = Duration::from_millis(ms);
        run
    }

    fn with_lost_lock(mut run: Report) -> Report {
        run.entry("lock").or_default().errors.push("the lock is lost".to_owned());
        run
    }

    fn check(runs: &[Report]) -> Verdict {
        judge(runs, Some(WAIT_MAX))
    }

    #[test]
    fn a_row_runs_again_only_if_a_put_or_get_waited_over_the_limit() {
        for kind in PUTS_AND_GETS {
            assert_eq!(check(&[waited(kind, 3_000)]), Verdict::Passed);
            assert_eq!(check(&[waited(kind, 3_001)]), Verdict::RunAgain);
        }
        assert_eq!(check(&[waited("watch", 4_000)]), Verdict::Passed);
    }

    #[test]
    fn the_second_run_decides() {
        let then = |second| check(&[waited(MAIN_CALLS, 4_000), second]);
        assert_eq!(then(waited(MAIN_CALLS, 1_000)), Verdict::Passed);
        let why =
            "a put or get waited over 3 s in two runs: 4.00 s (puts and gets), then 3.50 s (Java)";
        assert_eq!(then(waited("Java", 3_500)), Verdict::Failed(why.to_owned()));
    }

    #[test]
    fn one_error_fails_a_row_in_either_run() {
        let failed = Verdict::Failed("lock: 1 errors, first the lock is lost".to_owned());
        let (slow, fast) = (|| waited(MAIN_CALLS, 4_000), || waited(MAIN_CALLS, 10));
        assert_eq!(check(&[with_lost_lock(slow())]), failed);
        assert_eq!(check(&[slow(), with_lost_lock(fast())]), failed);
        assert_eq!(judge(&[with_lost_lock(fast())], None), failed);
    }

    #[test]
    fn waits_are_not_judged_without_a_limit() {
        assert_eq!(judge(&[waited(MAIN_CALLS, 4_000)], None), Verdict::Passed);
    }

    #[test]
    fn a_run_without_calls_fails() {
        assert!(matches!(check(&[Report::new()]), Verdict::Failed(_)));
    }
}
