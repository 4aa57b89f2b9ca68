//! Finds out whether this machine loses or delays packets. Such a machine is heard often enough to stay a
//! leader, but its clients wait for seconds.
//!
//! 1. Twice a second, `sockets` reads TCP's counters and times. A busy process does not change them.
//! 2. The link to another server's machine is *lossy* if it has lost 2 % of its recent segments.
//!    So is a link whose round trips take much longer than they did before. Distance alone is no fault.
//! 3. If most links are lossy, and at least two, the cause is here. The server then transfers its
//!    leaderships by itself, because it may not hear placement's orders.

mod sockets;

use flotilla_raftstore::Store;
use flotilla_raftstore::transport::grpc::GrpcTransport;
use rustc_hash::FxHashMap;
use sockets::{Counters, Socket};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A machine with many connections is sampled less often, which limits the CPU time.
const INTERVAL_PER_SOCKET: Duration = Duration::from_micros(100);
/// So many samples are judged together.
const SAMPLES: usize = 6;
const LOST_PERCENT_MIN: i64 = 2;
const LOST_SEGMENTS_MIN: i64 = 4;
/// One loss puts a whole window out of order, so a connection counts at most so many in a sample.
const OUT_OF_ORDER_MAX: u32 = 3;
/// A link is late if its round trips take so much longer than its shortest one. The queue of a
/// narrow link usually adds less.
const DELAY_MIN: Duration = Duration::from_millis(250);
/// The delay must last for so many samples. The full queues of an overload can add as much for a moment.
const LATE_SAMPLES: usize = 2;
/// With such a delay, a full queue explains the losses. Fewer leaders would only overload the other
/// machines. A delayed acknowledgement takes less.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(50);
const LINKS_MIN: usize = 2;

/// Tells `store` whether its machine loses packets, until the future is dropped.
pub async fn watch(store: &Store, transport: &GrpcTransport) -> Infallible {
    let (mut links, mut interval, mut has_warned) = (Links::default(), SAMPLE_INTERVAL, false);
    loop {
        tokio::time::sleep(interval).await;
        let mut hosts = transport.peer_hosts();
        hosts.retain(|host| !host.is_loopback());
        let mut found = Vec::new();
        if hosts.len() >= LINKS_MIN {
            match tokio::task::spawn_blocking(sockets::read).await {
                Ok(Ok(sockets)) => found = sockets,
                Ok(Err(error)) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(%error, "lost packets are not detected: allow netlink sockets");
                }
                _ => {}
            }
        }
        interval = SAMPLE_INTERVAL.max(INTERVAL_PER_SOCKET * found.len() as u32);
        found.retain(|socket| socket.remote != socket.local && hosts.contains(&socket.remote));
        links.record(&found);
        store.set_losing_packets(links.are_most_lossy());
    }
}

/// What one connection has carried during one sample.
struct Traffic {
    host: IpAddr,
    segments: i64,
    /// Negative if segments of an earlier sample have proved not to be lost.
    lost: i64,
    sent: u32,
    round_trip: Duration,
    round_trip_min: Duration,
}

/// What the connections to one machine have carried during the last samples.
struct Link {
    segments: i64,
    lost: i64,
    /// For each of the last samples: the segments that the busiest sender has sent, and its round-trip
    /// time. The time of a connection that sends nothing is outdated.
    busiest: [(u32, Duration); LATE_SAMPLES],
    round_trip_min: Duration,
}

impl Link {
    const UNUSED: Link = Link {
        segments: 0,
        lost: 0,
        busiest: [(0, Duration::ZERO); LATE_SAMPLES],
        round_trip_min: Duration::MAX,
    };

    fn is_lossy(&self) -> bool {
        let delays = self.busiest.map(|(_, time)| time.saturating_sub(self.round_trip_min));
        let loses = self.lost >= LOST_SEGMENTS_MIN.max(self.segments * LOST_PERCENT_MIN / 100);
        delays.iter().all(|delay| *delay >= DELAY_MIN) || (loses && delays[0] < QUEUE_DELAY_MIN)
    }
}

#[derive(Default)]
struct Links {
    /// By the id of the socket.
    totals: FxHashMap<u64, Counters>,
    samples: VecDeque<Vec<Traffic>>,
}

impl Links {
    fn record(&mut self, sockets: &[Socket]) {
        let traffic =
            |&Socket { id, remote, counters: now, round_trip, round_trip_min, .. }: &Socket| {
                let before = self.totals.get(&id)?;
                let resent = now.resent.wrapping_sub(before.resent) as i32;
                let gaps = now.out_of_order.wrapping_sub(before.out_of_order).min(OUT_OF_ORDER_MAX);
                let segments = now.segments.wrapping_sub(before.segments).into();
                let lost = i64::from(resent) + i64::from(gaps);
                let sent = now.sent.wrapping_sub(before.sent);
                Some(Traffic { host: remote, segments, lost, sent, round_trip, round_trip_min })
            };
        let sample = sockets.iter().filter_map(traffic).collect();
        self.samples.push_front(sample);
        self.samples.truncate(SAMPLES);
        self.totals = sockets.iter().map(|socket| (socket.id, socket.counters)).collect();
    }

    fn are_most_lossy(&self) -> bool {
        let mut links = FxHashMap::<IpAddr, Link>::default();
        for traffic in self.samples.iter().flatten() {
            let link = links.entry(traffic.host).or_insert(Link::UNUSED);
            link.segments += traffic.segments;
            link.lost += traffic.lost;
            link.round_trip_min = link.round_trip_min.min(traffic.round_trip_min);
        }
        for (age, sample) in self.samples.iter().take(LATE_SAMPLES).enumerate() {
            for traffic in sample.iter().filter(|it| it.sent > 0) {
                let busiest = &mut links.entry(traffic.host).or_insert(Link::UNUSED).busiest[age];
                *busiest = (traffic.sent, traffic.round_trip).max(*busiest);
            }
        }
        let lossy = links.values().filter(|link| link.is_lossy());
        lossy.count() >= LINKS_MIN.max(links.len() / 2 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `faults` has a letter for each link: it loses packets **o**utgoing or **i**ncoming, or it is
    /// **b**usy and loses a few. It may also have become **s**low, or be **f**ar or **c**ongested.
    fn run(links: &mut Links, samples: usize, faults: &str) -> bool {
        let near_the_end = Counters { segments: !50, sent: !50, resent: !3, out_of_order: !3 };
        for _ in 0..samples {
            let socket = |(id, fault): (u64, char)| {
                let (segments, resent, out_of_order) = match fault {
                    'o' | 'c' => (40, 3, 0),
                    'i' => (40, 0, 5),
                    'b' => (10_000, 20, 2_000),
                    _ => (40, 0, 0),
                };
                let before = links.totals.get(&id).unwrap_or(&near_the_end);
                let counters = Counters {
                    segments: before.segments.wrapping_add(segments),
                    sent: before.sent.wrapping_add(segments / 2),
                    resent: before.resent.wrapping_add(resent),
                    out_of_order: before.out_of_order.wrapping_add(out_of_order),
                };
                let [round_trip, round_trip_min] = match fault {
                    's' => [600, 1],
                    'f' => [320, 300],
                    'b' | 'c' => [150, 1],
                    _ => [1, 1],
                }
                .map(Duration::from_millis);
                let (local, remote) = ([0_u8; 4].into(), [id as u8; 4].into());
                Socket { id, local, remote, counters, round_trip, round_trip_min }
            };
            let sockets: Vec<_> = (1..).zip(faults.chars()).map(socket).collect();
            links.record(&sockets);
        }
        links.are_most_lossy()
    }

    #[test]
    fn a_machine_is_the_cause_only_if_most_of_its_links_are_lossy() {
        for faults in ["oo", "ii", "oio.", "ss", "so"] {
            assert!(run(&mut Links::default(), 3, faults), "{faults}");
        }
        for faults in ["", "o", "o.", "oi..", "bb", "s.", "ff", "cc"] {
            assert!(!run(&mut Links::default(), 20, faults), "{faults}");
        }
    }

    #[test]
    fn one_late_sample_of_an_overload_does_not_count() {
        let links = &mut Links::default();
        assert!(!run(links, 5, "cc"));
        assert!(!run(links, 1, "ss"));
        assert!(run(links, 1, "ss"));
    }

    #[test]
    fn a_few_losses_do_not_count_and_old_ones_are_forgotten() {
        let links = &mut Links::default();
        assert!(!run(links, 2, "oo"));
        assert!(run(links, 5, "oo"));
        assert!(!run(links, SAMPLES, ".."));
    }
}
