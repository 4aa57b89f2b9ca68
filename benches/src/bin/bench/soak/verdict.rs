//! Decides whether a series of samples grows.
//!
//! The first third of a series is the warm-up, in which caches and logs fill. Of the rest, the median
//! of the last third is compared with that of the first third. Medians ignore single peaks, and the
//! rise and fall between two compactions.

/// A measured resource of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    Memory,
    Descriptors,
    Threads,
    Disk,
}

impl Figure {
    pub fn name(self) -> &'static str {
        match self {
            Figure::Memory => "memory_mib",
            Figure::Descriptors => "descriptors",
            Figure::Threads => "threads",
            Figure::Disk => "disk_mib",
        }
    }

    /// The growth from `early` that still counts as flat.
    fn tolerance(self, early: f64) -> f64 {
        match self {
            Figure::Memory => (early * 0.1).max(4.0),
            Figure::Descriptors => 6.0,
            Figure::Threads => 3.0,
            // The Raft log grows and shrinks by files of 32 MiB.
            Figure::Disk => (early * 0.1).max(32.0),
        }
    }
}

#[derive(Debug)]
pub struct Trend {
    pub early: f64,
    pub late: f64,
    pub peak: f64,
    pub grows: bool,
}

/// `None` if there are too few samples.
pub fn trend(figure: Figure, samples: &[f64]) -> Option<Trend> {
    let steady = &samples[samples.len() / 3..];
    let third = steady.len() / 3;
    let (early, late) = (median(&steady[..third])?, median(&steady[steady.len() - third..])?);
    let peak = steady.iter().copied().fold(0.0, f64::max);
    Some(Trend { early, late, peak, grows: late - early > figure.tolerance(early) })
}

fn median(samples: &[f64]) -> Option<f64> {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For one hour with a sample every 5 s.
    fn grows(figure: Figure, at_minute: impl Fn(f64) -> f64) -> bool {
        let samples: Vec<f64> = (0..720).map(|index| at_minute(f64::from(index) / 12.0)).collect();
        trend(figure, &samples).unwrap().grows
    }

    #[test]
    fn a_warm_up_a_sawtooth_and_a_peak_are_flat() {
        assert!(!grows(Figure::Threads, |_| 30.0));
        assert!(!grows(Figure::Memory, |minute| 20.0 * minute.min(18.0)));
        assert!(!grows(Figure::Disk, |minute| 150.0 + 80.0 * (minute % 2.0)));
        assert!(!grows(Figure::Descriptors, |minute| if minute > 57.0 { 500.0 } else { 60.0 }));
        assert!(!grows(Figure::Memory, |minute| 400.0 - minute));
    }

    #[test]
    fn a_leak_grows_also_under_a_sawtooth() {
        assert!(grows(Figure::Memory, |minute| 150.0 + minute));
        assert!(grows(Figure::Disk, |minute| 150.0 + 80.0 * (minute % 2.0) + 3.0 * minute));
        // One for each restart of another store.
        assert!(grows(Figure::Descriptors, |minute| 60.0 + (minute / 3.0).floor()));
        assert!(grows(Figure::Threads, |minute| 30.0 + (minute / 3.0).floor()));
        assert!(grows(Figure::Memory, |minute| if minute > 45.0 { 300.0 } else { 200.0 }));
    }

    #[test]
    fn too_few_samples_have_no_verdict() {
        assert!(trend(Figure::Memory, &[]).is_none());
        assert!(trend(Figure::Memory, &[1.0, 2.0, 3.0]).is_none());
    }
}
