//! The trace of a run: an event log with one line per event.

use std::collections::BTreeSet;

use sloop_wire::types::Instant;

/// The lines of a trace. Two runs of one seed produce the same lines, byte for byte.
#[derive(Debug, Default)]
pub struct Trace {
    lines: Option<Vec<String>>,
    digest: u64,
}

impl Trace {
    /// Creates a trace that discards its lines.
    pub fn off() -> Trace {
        Trace::default()
    }

    /// Creates a trace that records its lines.
    pub fn on() -> Trace {
        Trace { lines: Some(Vec::new()), digest: 0 }
    }

    /// Whether the trace records lines.
    pub fn is_on(&self) -> bool {
        self.lines.is_some()
    }

    /// Adds a line.
    pub fn push(&mut self, now: Instant, line: &str) {
        let Some(lines) = &mut self.lines else { return };
        let line = format!("{:>4}.{:06} {line}", now.0 / 1_000_000, now.0 % 1_000_000);
        self.digest = seahash::hash_seeded(line.as_bytes(), self.digest, 1, 2, 3);
        lines.push(line);
    }

    /// Returns all lines, oldest first. There are none if the trace is off.
    pub fn lines(&self) -> &[String] {
        self.lines.as_deref().unwrap_or_default()
    }

    /// Returns a hash of all lines.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the last `max` lines that mention a key or respond to a request about it, interleaved with up to `max`
    /// faults, layout changes and messages about its partition. `names` holds the key and its partition as they are
    /// written in the trace.
    pub fn lines_about(&self, names: &[String], max: usize) -> Vec<&str> {
        let mut filter = Filter::new(names);
        let mut relevant: Vec<(Relevance, &str)> = Vec::new();
        for line in self.lines() {
            if let Some(relevance) = filter.check(strip_timestamp(line)) {
                relevant.push((relevance, line));
            }
        }
        let last = |wanted: Relevance| {
            relevant.iter().enumerate().rev().filter(move |(_, (relevance, _))| *relevance == wanted).take(max)
        };
        let first = last(Relevance::Key).last().map_or(0, |(i, _)| i);
        let mut shown: Vec<usize> = last(Relevance::Key).chain(last(Relevance::Context)).map(|(i, _)| i).collect();
        shown.retain(|i| *i >= first);
        shown.sort_unstable();
        shown.into_iter().map(|i| relevant[i].1).collect()
    }
}

/// Strips the timestamp from a line.
fn strip_timestamp(line: &str) -> &str {
    line.trim_start().split_once(' ').map_or("", |(_, text)| text)
}

/// Why a line is shown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relevance {
    /// The line is about the key.
    Key,
    /// The line may explain what happened to the key.
    Context,
}

/// Finds the lines about a key.
struct Filter<'a> {
    key: Option<&'a str>,
    partition: Option<&'a str>,
    /// Peer requests that await a response, by sender and request number.
    requests: BTreeSet<(String, String)>,
    clients: BTreeSet<String>,
    /// Whether the previous line was about the key.
    is_about_key: bool,
}

impl Filter<'_> {
    fn new(names: &[String]) -> Filter<'_> {
        let mut names = names.iter().map(String::as_str);
        let (key, partition) = (names.next(), names.next());
        Filter { key, partition, requests: BTreeSet::new(), clients: BTreeSet::new(), is_about_key: false }
    }

    fn check(&mut self, text: &str) -> Option<Relevance> {
        let names_key = self.key.is_some_and(|key| text.contains(key));
        let mut words = text.split(' ').map(|word| word.trim_end_matches(':'));
        let (sender, verb) = (words.next().unwrap_or(""), words.next().unwrap_or(""));
        let (receiver, number) = (words.next().unwrap_or(""), words.next().unwrap_or(""));
        self.is_about_key = match verb {
            "request" if number.starts_with('#') => {
                insert_if(&mut self.requests, (sender.into(), number.into()), names_key)
            }
            "request" => insert_if(&mut self.clients, sender.into(), names_key),
            "response" => names_key || self.requests.remove(&(receiver.into(), number.into())),
            "reply" => names_key || self.clients.remove(sender),
            _ => names_key || (sender == ".." && self.is_about_key),
        };
        if self.is_about_key {
            return Some(Relevance::Key);
        }
        let is_about_partition = ["request", "response"].contains(&verb)
            && self.partition.is_some_and(|partition| text.contains(partition))
            && ["gc ", "pull "].iter().any(|verb| text.contains(verb));
        let is_event = sender == "--"
            || ["starts", "does", "must"].contains(&verb)
            || (verb == "membership" && text.to_ascii_lowercase().contains("layout"));
        (is_about_partition || is_event).then_some(Relevance::Context)
    }
}

/// Inserts a value if the condition holds, and otherwise removes it. Returns the condition.
fn insert_if<T: Ord>(set: &mut BTreeSet<T>, value: T, condition: bool) -> bool {
    if condition {
        set.insert(value);
    } else {
        set.remove(&value);
    }
    condition
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: [&str; 14] = [
        "-- n0: process killed",
        r#"c0 request n1: get "k1""#,
        r#"c1 request n1: get "k10""#,
        r#"n1/0 request n2 #7: fetch "k1""#,
        r#"n1/0 request n2 #8: fetch "k10""#,
        "n2/0 response n1/0 #8: nothing",
        "-- n2: process killed",
        "n2/0 response n1/0 #7: nothing",
        ".. lost",
        "n1/1 response n1/0 #7: unrelated",
        "c1 reply: found nothing",
        "n3/0 request n2 #9: gc Partition(3) round 1: agree",
        "c0 reply: found nothing",
        "n1 membership: n2 is down",
    ];

    fn shown_lines(names: &[&str], max: usize) -> Vec<usize> {
        let mut trace = Trace::on();
        for line in LINES {
            trace.push(Instant(1_500_000), line);
        }
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let position = |line| trace.lines().iter().position(|other| other == line).unwrap();
        trace.lines_about(&names, max).into_iter().map(position).collect()
    }

    #[test]
    fn key_filter_includes_responses_and_faults() {
        assert_eq!(shown_lines(&["\"k1\"", "Partition(3)"], 40), [1, 3, 6, 7, 8, 11, 12]);
        assert_eq!(shown_lines(&["\"k1\"", "Partition(4)"], 3), [7, 8, 12]);
    }

    #[test]
    fn without_a_key_only_faults_are_shown() {
        assert_eq!(shown_lines(&[], 40), [0, 6]);
    }
}
