//! Cuts or delays the links between stores, and between their placement members. Clients are cut off only by
//! [`Cluster::cut_this_process`]. The cluster needs [`super::Options::proxies`].

use super::Cluster;
use std::time::Duration;

/// The index of the test itself among the callers.
const THIS_PROCESS: usize = usize::MAX;

impl Cluster {
    /// No Raft message or call of `from` reaches `to`. Those of `to` still reach `from`.
    pub fn cut(&self, from: u16, to: u16) {
        self.cut_where(|a, b| (a, b) == (from, to));
    }

    /// These stores reach only each other.
    pub fn partition(&self, side: &[u16]) {
        self.cut_where(|a, b| side.contains(&a) != side.contains(&b));
    }

    /// Two halves that reach `middle`, and not each other.
    pub fn bridge(&self, middle: u16) {
        let others = Vec::from_iter(self.store_indexes().filter(|index| *index != middle));
        let half = &others[..others.len() / 2];
        self.cut_where(|a, b| a != middle && b != middle && half.contains(&a) != half.contains(&b));
    }

    /// Each store reaches its two neighbours: of five, each sees another majority.
    pub fn ring(&self) {
        self.cut_where(|a, b| (2..self.store_indexes().end - 1).contains(&a.abs_diff(b)));
    }

    /// The clients in the test's own process do not reach `to`.
    pub fn cut_this_process(&self, to: u16) {
        self.links.send_modify(|links| {
            links.pids.insert(THIS_PROCESS, std::process::id());
            links.cuts.insert((THIS_PROCESS, to.into()));
        });
    }

    /// The same for the open connections only, as when a firewall has lost its state.
    pub fn cut_open_connections(&self, to: u16) {
        self.links.send_modify(|links| links.opened_before = Some(std::time::Instant::now()));
        self.cut_this_process(to);
    }

    /// Delays each direction between two stores by `one_way`, for good. Clients have no delay.
    pub fn delay_links(&self, one_way: Duration) {
        assert!(self.options.proxies, "a delay needs Options::proxies");
        self.links.send_modify(|links| links.delay = Some(one_way));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.links.send_modify(|links| {
            links.cuts.clear();
            links.opened_before = None;
        });
    }

    fn cut_where(&self, is_cut: impl Fn(u16, u16) -> bool) {
        assert!(self.options.proxies, "a partition needs Options::proxies");
        let pairs = self.store_indexes().flat_map(|a| self.store_indexes().map(move |b| (a, b)));
        let cuts =
            pairs.filter(|(a, b)| is_cut(*a, *b)).map(|(a, b)| (usize::from(a), usize::from(b)));
        self.links.send_modify(|links| links.cuts.extend(cuts));
    }
}
