//! The queue in front of a modelled link, in simulated time.

use super::super::window::BYTES_MIN;
use super::*;
use std::collections::VecDeque;

const BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
struct Seen {
    answered: [u64; 2],
    refused: [u64; 2],
    longest_ms: [u64; 2],
}

/// For 10 s, each of two senders offers a write every `period_ms`. The link needs `write_ms` for each.
fn run(period_ms: [u64; 2], write_ms: u64, round_trip_ms: u64) -> Seen {
    let (mut queue, mut seen, start) = (Queue::default(), Seen::default(), Instant::now());
    let (mut link, mut free_at) = (VecDeque::new(), 0);
    for ms in 0..13_000u64 {
        let now = start + Duration::from_millis(ms);
        for sender in (0..2).filter(|at| ms < 10_000 && ms.is_multiple_of(period_ms[*at])) {
            let write =
                Write { sender: sender as u64, group: GroupId(1), bytes: BYTES, since: now };
            queue.push(write, (sender, ms));
        }
        while let Some((_, ticket)) = link.pop_front_if(|(at, _)| *at <= ms) {
            let (sender, began) = queue.finish(ticket, true, now);
            seen.answered[sender] += 1;
            seen.longest_ms[sender] = seen.longest_ms[sender].max(ms - began);
        }
        queue.admit(now, |ticket, _| {
            free_at = free_at.max(ms) + write_ms;
            link.push_back((free_at + round_trip_ms, ticket));
        });
        queue.shed(now).into_iter().for_each(|((sender, _), _)| seen.refused[sender] += 1);
    }
    assert!(!queue.has_waiting() && queue.shed(start + Duration::from_secs(15)).is_empty());
    assert!(link.is_empty() && queue.senders.is_empty(), "all is over 3 s after the load");
    assert_eq!((queue.waiting_bytes, queue.in_flight_bytes), (0, 0));
    seen
}

#[test]
fn only_the_heaviest_sender_is_refused_and_the_link_stays_busy() {
    let seen = run([10, 250], 50, 1);
    assert!(seen.refused[0] > 0 && seen.refused[1] == 0, "{seen:?}");
    assert!(seen.longest_ms[1] <= 500 && seen.answered.iter().sum::<u64>() >= 200, "{seen:?}");
}

#[test]
fn a_long_round_trip_is_no_overload() {
    for round_trip_ms in [1, 80, 300] {
        assert_eq!(run([10, 20], 1, round_trip_ms).refused, [0, 0], "{round_trip_ms} ms");
    }
}

#[test]
fn a_group_without_progress_leaves_the_window_to_others() {
    let (mut queue, since) = (Queue::default(), Instant::now());
    for group in [1, 1, 2] {
        queue.push(Write { sender: 1, group: GroupId(group), bytes: BYTES_MIN, since }, group);
    }
    let (later, mut started) = (since + OVERDUE_AFTER, Vec::new());
    for now in [since, later] {
        queue.admit(now, |ticket, group| started.push((ticket, *group)));
    }
    assert!(matches!(started[..], [(_, 1), (_, 2)]), "{started:?}");
    started.drain(..).for_each(|(ticket, _)| _ = queue.finish(ticket, false, later));
    queue.admit(later, |ticket, group| started.push((ticket, *group)));
    assert!(matches!(started[..], [(_, 1)]), "{started:?}");
}

#[test]
fn a_full_queue_refuses_the_last_write_of_the_heaviest_sender() {
    let (mut queue, since) = (Queue::default(), Instant::now());
    for (number, sender) in [1, 1, 1, 1, 2].into_iter().enumerate() {
        queue
            .push(Write { sender, group: GroupId(1), bytes: WAITING_BYTES_MAX / 4, since }, number);
    }
    assert_eq!(queue.shed(since), [(3, FULL)]);
}

#[test]
fn a_small_write_passes_the_large_ones_of_many_senders() {
    let (mut queue, since, mut started) = (Queue::default(), Instant::now(), Vec::new());
    for sender in 0..100 {
        queue.push(Write { sender, group: GroupId(1), bytes: BYTES, since }, sender);
    }
    queue.admit(since, |ticket, sender| started.push((ticket, *sender)));
    queue.push(Write { sender: 100, group: GroupId(1), bytes: 2_000, since }, 100);
    started.drain(..).for_each(|(ticket, _)| _ = queue.finish(ticket, true, since));
    queue.admit(since, |ticket, sender| started.push((ticket, *sender)));
    assert_eq!(started[0].1, 100);
}

#[test]
fn a_held_group_leaves_the_window_at_once_and_gets_one_of_its_own() {
    let (mut queue, since, mut started) = (Queue::default(), Instant::now(), Vec::new());
    for group in [1, 1, 2, 3] {
        queue.push(Write { sender: 1, group: GroupId(group), bytes: BYTES_MIN, since }, group);
    }
    let mut admit = |queue: &mut Queue<u64>, held: &[u64]| {
        let before = started.len();
        queue.set_held(held.iter().copied().map(GroupId).collect());
        queue.admit(since, |ticket, group| started.push((ticket, *group)));
        started[before..].to_vec()
    };
    let [(first, 1)] = admit(&mut queue, &[])[..] else { panic!("one write fills the window") };
    assert!(matches!(admit(&mut queue, &[1])[..], [(_, 2)]));
    queue.finish(first, false, since);
    assert!(matches!(admit(&mut queue, &[1])[..], [(_, 1)]), "group 3 waits for group 2");
    assert_eq!((queue.in_flight_bytes, queue.own_bytes[&GroupId(1)]), (BYTES_MIN, BYTES_MIN));
}

#[test]
fn the_writes_of_a_held_group_keep_their_order_whatever_their_size() {
    let (mut queue, since, mut started) = (Queue::default(), Instant::now(), Vec::new());
    queue.set_held(vec![GroupId(1)]);
    for (number, bytes) in [100, BYTES_MIN, 100].into_iter().enumerate() {
        queue.push(Write { sender: 1, group: GroupId(1), bytes, since }, number);
    }
    queue.admit(since, |_, number| started.push(*number));
    assert_eq!(started, [0, 1]);
}
