use super::*;
use crate::limits::LOCAL_HINTS_IN_FLIGHT;

const TARGET: NodeId = NodeId(1);

fn key(n: usize) -> Key {
    Key::new(format!("{n:05}")).unwrap()
}

fn hints(count: usize) -> HintTable {
    let mut hints = HintTable::default();
    for n in 0..count {
        hints.insert(TARGET, key(n), false, Lsn(1));
    }
    hints
}

#[test]
fn hints_are_delivered_in_order_and_deleted() {
    let mut hints = hints(3 * MIN_HINTS_IN_FLIGHT);
    let mut delivered = Vec::new();
    while hints.len() > 0 {
        let due = hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, Instant(0), Lsn(1));
        assert!(!due.is_empty() && due.len() <= MAX_HINTS_IN_FLIGHT);
        assert!(due.iter().all(|due| hints.on_delivered(due)));
        delivered.extend(due.into_iter().map(|due| due.key));
    }
    assert_eq!(delivered, (0..3 * MIN_HINTS_IN_FLIGHT).map(key).collect::<Vec<_>>());
    assert_eq!((hints.bytes(), hints.targets()), (0, vec![]));
}

#[test]
fn hint_renewed_in_flight_is_delivered_again() {
    let mut hints = hints(1);
    let due = hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, Instant(0), Lsn(1));
    hints.insert(TARGET, key(0), true, Lsn(2));
    assert!(!hints.on_delivered(&due[0]));
    assert!(hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, Instant(0), Lsn(1)).is_empty(), "it is not durable yet");
    let again = hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, Instant(0), Lsn(2));
    assert_eq!((again.len(), again[0].lsn), (1, Lsn(2)));
    assert!(hints.is_counted(TARGET, &key(0)) && hints.on_delivered(&again[0]));
}

#[test]
fn hint_of_a_hot_key_is_only_as_old_as_its_last_delivery() {
    let mut hints = hints(1);
    hints.tick(Instant(5));
    let due = hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, Instant(5), Lsn(1));
    hints.tick(Instant(7));
    hints.insert(TARGET, key(0), true, Lsn(2));
    assert_eq!(hints.oldest(), Some(Instant(0)));
    hints.on_delivered(&due[0]);
    assert_eq!(hints.oldest(), Some(Instant(5)));
}

#[test]
fn failing_hints_do_not_block_others() {
    let (mut hints, mut now) = (hints(3 * MIN_HINTS_IN_FLIGHT), Instant(0));
    for _ in 0..6 {
        let mut due = hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, now, Lsn(1));
        // The shard polls again while some hints are in flight.
        due.extend(hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, now, Lsn(1)));
        for delivery in due {
            // The first keys always fail.
            if delivery.key < key(MIN_HINTS_IN_FLIGHT) {
                hints.on_failed(&delivery, now);
            } else {
                assert!(hints.on_delivered(&delivery));
            }
        }
        now = now + HINT_RETRY_DELAY;
    }
    assert_eq!(hints.len(), MIN_HINTS_IN_FLIGHT);
}

#[test]
fn window_is_limited_by_bytes_and_distance() {
    let largest_batch = |hint_bytes, extra_bytes| {
        let (mut hints, mut largest) = (hints(4 * MAX_HINTS_IN_FLIGHT), 0);
        while hints.len() > 0 {
            let due = hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, extra_bytes, Instant(0), Lsn(1));
            largest = largest.max(due.len());
            for delivery in due {
                hints.on_sent(TARGET, hint_bytes);
                hints.on_delivered(&delivery);
            }
        }
        largest
    };
    assert_eq!(largest_batch(1_024, 0), LOCAL_HINTS_IN_FLIGHT);
    assert_eq!(largest_batch(1_024, 100 * 1_024), LOCAL_HINTS_IN_FLIGHT + 100);
    assert_eq!(largest_batch(1_024, MAX_BACKGROUND_BYTES_IN_FLIGHT), MAX_HINTS_IN_FLIGHT);
    assert_eq!(largest_batch(MAX_BACKGROUND_BYTES_IN_FLIGHT / 8, MAX_BACKGROUND_BYTES_IN_FLIGHT), 8);
}

#[test]
fn oldest_tracks_the_first_undelivered_hint() {
    let mut hints = HintTable::default();
    assert_eq!(hints.oldest(), None);
    for (second, name) in [(5, 0), (6, 1), (7, 2), (8, 0)] {
        hints.tick(Instant(second));
        hints.insert(TARGET, key(name), true, Lsn(second));
    }
    assert_eq!(hints.oldest(), Some(Instant(5)), "renewing a hint keeps its age");
    let due = hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, Instant(9), Lsn(8));
    let left = due.iter().map(|due| (hints.on_delivered(due), hints.oldest()));
    assert_eq!(left.collect::<Vec<_>>(), [(true, Some(Instant(6))), (true, Some(Instant(7))), (true, None)]);
}

#[test]
fn failure_pauses_delivery_and_shrinks_the_window() {
    let mut hints = hints(10 * MIN_HINTS_IN_FLIGHT);
    for _ in 0..2 {
        for due in hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, Instant(0), Lsn(1)) {
            hints.on_sent(TARGET, 100);
            assert!(hints.on_delivered(&due));
        }
    }
    let due = hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, Instant(0), Lsn(1));
    assert!(due.len() > MIN_HINTS_IN_FLIGHT, "the window has grown");
    for delivery in &due {
        hints.on_failed(delivery, Instant(0));
    }

    assert!(hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, Instant(0), Lsn(1)).is_empty());
    let later = Instant(0) + HINT_RETRY_DELAY;
    assert_eq!(hints.next_batch(TARGET, LOCAL_HINTS_IN_FLIGHT, 0, later, Lsn(1)).len(), MIN_HINTS_IN_FLIGHT);
}
