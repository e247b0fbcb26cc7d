//! The rate limit for log lines that a client, a peer or a long wait could repeat without end.

use std::time::Duration;

use sloop_wire::types::Instant;

use crate::clock::Clock;

/// Allows one line per subject and interval, for a limited number of subjects. A subject is whatever makes a line worth
/// reading, such as a client's address or a kind of event, so a frequent one does not hide a rare one.
#[derive(Debug)]
pub struct LogLimit<S> {
    max_subjects: usize,
    interval: Duration,
    clock: Clock,
    slots: Vec<Slot<S>>,
}

#[derive(Debug)]
struct Slot<S> {
    subject: S,
    next_line_at: Instant,
    suppressed: u64,
}

impl<S: PartialEq> LogLimit<S> {
    /// Allows up to `max_subjects` lines in any `interval`.
    pub fn new(max_subjects: usize, interval: Duration) -> LogLimit<S> {
        LogLimit { max_subjects, interval, clock: Clock::start(), slots: Vec::new() }
    }

    /// Allows up to `max_subjects` lines in any minute.
    pub fn per_minute(max_subjects: usize) -> LogLimit<S> {
        LogLimit::new(max_subjects, Duration::from_secs(60))
    }

    /// Returns `None` if a line about `subject` must be suppressed. Otherwise returns the number of suppressed lines
    /// for it to report, which are about other subjects only if there were too many of those.
    pub fn admit(&mut self, subject: S) -> Option<u64> {
        self.admit_at(self.clock.instant(), subject)
    }

    fn admit_at(&mut self, now: Instant, subject: S) -> Option<u64> {
        let next_line_at = now + self.interval;
        let slot = match self.slots.iter().position(|slot| slot.subject == subject) {
            Some(index) => &mut self.slots[index],
            None if self.slots.len() < self.max_subjects => {
                self.slots.push(Slot { subject, next_line_at, suppressed: 0 });
                return Some(0);
            }
            None => self.slots.iter_mut().min_by_key(|slot| slot.next_line_at)?,
        };
        if now < slot.next_line_at {
            slot.suppressed += 1;
            return None;
        }
        Some(std::mem::replace(slot, Slot { subject, next_line_at, suppressed: 0 }).suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(limit: &mut LogLimit<char>, seconds: u64, subjects: &str) -> Vec<Option<u64>> {
        subjects.chars().map(|subject| limit.admit_at(Instant(0) + Duration::from_secs(seconds), subject)).collect()
    }

    #[test]
    fn frequent_subject_does_not_hide_a_rare_one() {
        let mut limit = LogLimit::per_minute(2);
        assert_eq!(admit(&mut limit, 0, "aa"), [Some(0), None]);
        assert_eq!(admit(&mut limit, 59, "ab"), [None, Some(0)]);
        assert_eq!(admit(&mut limit, 60, "ba"), [None, Some(2)]);
        assert_eq!(admit(&mut limit, 120, "ab"), [Some(0), Some(1)]);
    }

    #[test]
    fn further_subjects_wait_for_a_slot() {
        let mut limit = LogLimit::per_minute(2);
        assert_eq!(admit(&mut limit, 0, "abcd"), [Some(0), Some(0), None, None]);
        assert_eq!(admit(&mut limit, 60, "ccde"), [Some(2), None, Some(0), None]);
    }

    #[test]
    fn endless_interval_allows_each_subject_once() {
        let mut limit = LogLimit::new(2, Duration::MAX);
        assert_eq!(admit(&mut limit, 1, "a"), [Some(0)]);
        assert_eq!(admit(&mut limit, 1 << 32, "abc"), [None, Some(0), None]);
    }
}
