//! Last write wins: only the most recent write of a key counts, even if that is a delete or has expired.

use sloop_wire::types::WallTime;

use super::{Version, VersionSet};

impl VersionSet {
    /// Returns the version of the most recent write, which may be a tombstone. A touch ranks like the write that it
    /// copies, so it never overtakes another one. All replicas agree on the order.
    pub fn winner(&self) -> Option<&Version> {
        match self.as_slice() {
            [only] => Some(only),
            versions => versions.iter().max_by_key(|version| (version.origin(), version.written_at, version.dot)),
        }
    }

    /// Returns the [winner](VersionSet::winner) if it has a value at `now`.
    pub fn live_winner(&self, now: WallTime) -> Option<&Version> {
        self.winner().filter(|version| version.is_live(now))
    }

    /// Returns the timestamp for a write at `now` that must outrank these versions, even if they come from a faster
    /// clock. Its logical time breaks the tie, so that the timestamps of a hot key do not run ahead of the clocks.
    pub fn next_timestamp(&self, now: WallTime) -> WallTime {
        self.as_slice().iter().map(Version::value_written_at).fold(now, WallTime::max)
    }

    /// Returns a copy without the versions that have lost to the newest write, or `None` if there are none. Merging the
    /// copy removes them from a replica. This needs no new version, because no replica ever removes the overall winner.
    pub fn without_losers(&self) -> Option<VersionSet> {
        let winner = self.winner()?;
        if self.versions.iter().all(|version| version.has_same_origin(winner)) {
            return None;
        }
        let mut resolved = self.clone();
        resolved.versions.retain(|version| version.has_same_origin(winner));
        Some(resolved)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sloop_wire::types::{ActorId, Dot, Value};

    use super::*;
    use crate::causality::{Supersedes, Write};

    const NOW: WallTime = WallTime(100);

    fn dot(actor: u64) -> Dot {
        Dot { actor: ActorId(actor), counter: 1 }
    }

    fn write(on: &VersionSet, actor: u64, value: Option<&'static str>, time: u64) -> VersionSet {
        let write = Write::for_test(value.map(|value| Value::new(value).unwrap()), Supersedes::All);
        on.create(dot(actor), Write { written_at: on.next_timestamp(WallTime(time)), ..write }).unwrap().versions
    }

    fn put(actor: u64, value: &'static str, time: u64) -> VersionSet {
        write(&VersionSet::default(), actor, Some(value), time)
    }

    fn touch(on: &VersionSet, actor: u64, expires_at: u64) -> VersionSet {
        let expires_at = Some(WallTime(expires_at));
        let write = Write { written_at: NOW, expires_at, ..Write::for_test(None, Supersedes::All) };
        on.touch(dot(actor), on.winner().unwrap(), write).unwrap().versions
    }

    fn winner(versions: &VersionSet) -> Option<&[u8]> {
        Some(versions.live_winner(NOW)?.value.as_ref()?.as_bytes())
    }

    #[test]
    fn newest_write_wins_even_without_a_value() {
        let old = put(9, "old", 1);
        assert_eq!(winner(&old.join(&put(2, "new", 2))), Some(&b"new"[..]));
        assert_eq!(winner(&old.join(&write(&VersionSet::default(), 2, None, 2))), None);
        assert_eq!(winner(&old.join(&touch(&put(2, "expired", 2), 3, 50))), None);
    }

    #[test]
    fn write_on_slow_clock_outranks_earlier_losers() {
        let later = write(&put(9, "fast clock", 50), 1, Some("later"), 10);
        assert_eq!(winner(&later.join(&put(8, "loser", 40))), Some(&b"later"[..]));
    }

    #[test]
    fn merging_the_winner_removes_the_losers() {
        let both = put(1, "old", 1).join(&put(2, "new", 2));
        let resolved = both.join(&both.without_losers().unwrap());
        assert_eq!((resolved.as_slice().len(), winner(&resolved)), (1, Some(&b"new"[..])));
        assert_eq!(resolved.without_losers(), None);
    }

    #[test]
    fn touch_vanishes_when_its_origin_is_replaced() {
        let original = put(1, "session", 1);
        let touched = touch(&touch(&original, 2, 500), 3, 600);
        for value in [None, Some("new")] {
            let replaced = write(&original, 4, value, 0);
            for merged in [touched.join(&replaced), replaced.join(&touched)] {
                assert_eq!(merged.as_slice(), replaced.as_slice());
            }
        }
    }

    #[test]
    fn touch_does_not_overtake_an_unrelated_write() {
        let merged = touch(&put(1, "old", 1), 2, 500).join(&put(3, "new", 2));
        assert_eq!((merged.visible(NOW).count(), winner(&merged)), (2, Some(&b"new"[..])));
    }

    #[test]
    fn concurrent_touches_show_one_value() {
        let original = put(1, "session", 1);
        let merged = touch(&original, 2, 500).join(&touch(&original, 3, 600));
        assert_eq!((merged.as_slice().len(), merged.visible(NOW).count()), (2, 1));
        assert_eq!(touch(&merged, 4, 700).as_slice().len(), 1);
    }

    proptest! {
        #[test]
        fn replicas_converge_and_keep_a_version(
            steps in prop::collection::vec((0..6_u8, 0..3_usize, 0..3_usize, 0..4_u64), 1..25),
        ) {
            let mut replicas = [(); 3].map(|()| put(99, "first", 1));
            for (actor, (kind, at, from, time)) in (0..).zip(steps) {
                let ours = &replicas[at];
                replicas[at] = match kind {
                    0 => write(ours, actor, Some("v"), time),
                    1 => write(ours, actor, None, time),
                    2 if winner(ours).is_some() => touch(ours, actor, 500),
                    3 => ours.without_losers().unwrap_or_else(|| ours.clone()),
                    _ => ours.join(&replicas[from]),
                };
            }
            let [a, b, c] = &replicas;
            let merged = a.join(b).join(c);
            prop_assert!(merged.winner().is_some());
            prop_assert_eq!(&merged, &c.join(b).join(a));
            prop_assert_eq!(&merged, &merged.join(a));
        }
    }

    #[test]
    fn touch_survives_a_rewrite_of_its_origin() {
        let original = put(1, "session", 1);
        let rewritten = original.rewrite(dot(2), original.winner().unwrap(), &[]).unwrap().versions;
        let merged = touch(&original, 3, 500).join(&rewritten);
        assert!(merged.contains(dot(3)));
        assert_eq!(merged.visible(NOW).count(), 1);
    }
}
