//! The published rows under more load. The published table does not say how many operations were in
//! flight, so each row also gets its best rate among four fixed loads.

use crate::keys::KeyMode;
use crate::markdown::Table;
use crate::median::Repeated;
use crate::report::thousands;
use crate::suite::CURVES;
use crate::summary::cell;

/// A load counts only with a lower p99 latency.
const P99_MAX_US: u64 = 100_000;

/// The rows of each load of the published row `name`, as far as they were measured.
fn points<'a>(rows: &[&'a Repeated], name: &str) -> Vec<Option<&'a Repeated>> {
    let find = |name: &&str| {
        let is_spread = |r: &&Repeated| r.row.sent.keys.parse() != Ok(KeyMode::StartKey);
        rows.iter().copied().filter(is_spread).find(|repeated| repeated.row.name == *name)
    };
    CURVES.iter().filter(|names| names[0] == name).flatten().map(find).collect()
}

/// The best rate of the published row `name`, with its load. `None` unless every load was measured.
#[must_use]
pub fn best(rows: &[&Repeated], name: &str) -> Option<String> {
    let points: Vec<&Repeated> = points(rows, name).into_iter().collect::<Option<_>>()?;
    let best = points
        .iter()
        .map(|repeated| &repeated.row)
        .filter(|row| row.invalid.is_none() && row.latency.p99_us < P99_MAX_US)
        .max_by(|a, b| a.ops_per_s.total_cmp(&b.ops_per_s))?;
    let [rate, load] = [best.ops_per_s as u64, best.sent.in_flight as u64].map(thousands);
    Some(format!("{rate} at {load} in flight"))
}

/// Whether the row `name` is a published row under more load.
#[must_use]
pub fn is_higher_load(name: &str) -> bool {
    CURVES.iter().any(|names| names[1..].contains(&name))
}

/// Each published row under all its loads; empty if no higher load was measured.
#[must_use]
pub fn table(rows: &[&Repeated]) -> String {
    if !rows.iter().any(|repeated| is_higher_load(&repeated.row.name)) {
        return String::new();
    }
    let mut table =
        Table::new(["row", ">its load", ">× 2", ">× 4", ">× 8", ">best with a p99 under 100 ms"]);
    for [name, ..] in CURVES {
        let cells = points(rows, name).into_iter().map(|point| point.map(cell));
        let cells = cells.chain([best(rows, name)]).map(|it| it.unwrap_or_else(|| "–".to_owned()));
        table.row([name.to_owned()].into_iter().chain(cells));
    }
    format!("\n{table}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::median;

    #[test]
    fn the_best_load_is_valid_and_has_a_low_p99() {
        let point = |name, in_flight, rate, p99_us, invalid| {
            let mut row = median::row(name, rate, invalid);
            row.sent.keys = "spread:1000000".to_owned();
            (row.sent.in_flight, row.latency.p99_us) = (in_flight, p99_us);
            row
        };
        let rows = median::of(&[
            median::row("unbatched", 9e5, false),
            point("unbatched", 512, 1e5, 10_000, false),
            point("unbatched-x2", 1_024, 2e5, 99_999, false),
            point("unbatched-x4", 2_048, 3e5, 50_000, true),
            point("unbatched-x8", 4_096, 4e5, 100_000, false),
        ]);
        let rows: Vec<&Repeated> = rows.iter().collect();
        let line = "| unbatched | 100 k (0.00/10) | 200 k (0.00/100) | invalid: uneven | \
                    400 k (0.00/100) | 200,000 at 1,024 in flight |\n";
        assert!(table(&rows).contains(line), "{}", table(&rows));
        assert_eq!(best(&rows[..4], "unbatched"), None, "a load is missing");
        assert_eq!(table(&rows[..2]), "");
    }
}
