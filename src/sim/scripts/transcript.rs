//! Converts a trace into the messages of a script: it selects those about one key, gives nodes and versions stable
//! names, and merges identical messages into one line.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

pub(super) struct Transcript {
    /// Maps the names of nodes and clients in the trace to those in the script.
    names: BTreeMap<String, String>,
    /// Maps the key and its partition in the trace to their names in the script.
    topics: Vec<(String, &'static str)>,
    /// Versions in the order of their first appearance.
    dots: Vec<String>,
    /// The selected peer requests that await a response, by sender and request number.
    requests: BTreeSet<(String, String)>,
    /// The node that each client asked last.
    called: BTreeMap<String, String>,
    /// Number of trace lines consumed so far.
    read: usize,
}

/// The kind of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A message from a node or a client to another.
    Sent,
    /// A node marks other nodes as up or down.
    Liveness,
    /// A local event on a node.
    Note,
}

/// One line of the scene.
struct Message {
    kind: Kind,
    from: BTreeSet<String>,
    to: BTreeSet<String>,
    text: String,
}

impl Message {
    fn new(kind: Kind, from: String, to: Option<String>, text: String) -> Message {
        Message { kind, from: [from].into(), to: to.into_iter().collect(), text }
    }

    fn is_like(&self, other: &Message) -> bool {
        self.kind == other.kind && self.text == other.text
    }

    /// Combines two lines into one, if that is possible.
    fn join(&mut self, other: &Message) -> bool {
        let is_one = self.is_like(other) && (self.from == other.from || self.to == other.to);
        if is_one {
            self.from.extend(other.from.iter().cloned());
            self.to.extend(other.to.iter().cloned());
        }
        is_one
    }

    fn line(&self) -> String {
        let all = |names: &BTreeSet<String>| names.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let (from, to, text) = (all(&self.from), all(&self.to), &self.text);
        match self.kind {
            Kind::Sent => format!("{from} -> {to}: {text}"),
            Kind::Liveness => format!("{from}: {to} {} {text}", if self.to.len() == 1 { "is" } else { "are" }),
            Kind::Note => format!("{from}: {text}"),
        }
    }
}

impl Transcript {
    /// Creates a transcript that skips the first `read` lines of the trace. The key `k` is in `partition`.
    pub(super) fn new(read: usize, partition: Partition) -> Transcript {
        let topics = vec![("\"k\"".to_owned(), "k"), (format!("{partition:?}"), "its partition")];
        let (names, dots, requests, called) = Default::default();
        Transcript { names, topics, dots, requests, called, read }
    }

    /// Gives a node or a client its name in the scene.
    pub(super) fn call(&mut self, traced: String, name: &str) {
        self.names.insert(NodeId::from_name(&traced).to_string(), name.to_owned());
        self.names.insert(traced, name.to_owned());
    }

    /// Translates the lines that were added since the last call.
    pub(super) fn translate(&mut self, lines: &[String]) -> Vec<String> {
        let mut response: Vec<Message> = Vec::new();
        let mut is_shown = false;
        for line in &lines[self.read..] {
            let (_, line) = line.trim_start().split_once(' ').expect("a line begins with its time");
            if let (Some(end), Some(last)) = (line.strip_prefix(".. "), response.last_mut()) {
                if is_shown {
                    last.text += &format!(" ({end})");
                }
                continue;
            }
            let message = self.translate_line(line);
            is_shown = message.is_some();
            response.extend(message);
        }
        self.read = lines.len();
        gather(response).iter().map(Message::line).collect()
    }

    /// Formats notes about nodes, which are given by index.
    pub(super) fn say(&mut self, notes: &[(usize, String)]) -> Vec<String> {
        let message = |(index, text): &(usize, String)| {
            let name = self.names[&format!("n{index}")].clone();
            Message::new(Kind::Note, name, None, self.rename(text))
        };
        gather(notes.iter().map(message).collect()).iter().map(Message::line).collect()
    }

    /// Translates a line, if it is about the key.
    fn translate_line(&mut self, line: &str) -> Option<Message> {
        let (sender, rest) = line.split_once(' ')?;
        let (verb, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        let (head, text) = rest.split_once(": ").unwrap_or((rest, ""));
        let name = self.name(sender)?;
        let (receiver, number) = head.split_once(' ').unwrap_or((head, ""));
        let request = |sender: &str| (sender.to_owned(), number.to_owned());
        match verb {
            "asks" if number.is_empty() => {
                self.called.insert(name.clone(), self.name(receiver)?);
            }
            "asks" => {
                self.requests.remove(&request(sender));
                if !self.is_about(text) {
                    return None;
                }
                self.requests.insert(request(sender));
            }
            "tells" if self.requests.remove(&request(receiver)) => {}
            "hears" | "hears:" => {
                let from = self.called.get(&name)?.clone();
                let text = self.rename(rest);
                return Some(Message::new(Kind::Sent, from, Some(name), text));
            }
            "owes" | "drops" if self.is_about(rest) => {
                let text = self.rename(&format!("{verb} {rest}"));
                return Some(Message::new(Kind::Note, name, None, text));
            }
            "notes:" => return self.note(name, rest),
            "must" | "does" => {
                // The text after the second colon is advice for operators.
                let text = self.rename(line.split_once(' ')?.1);
                let short = text.match_indices(": ").nth(1).map_or(text.len(), |(index, _)| index);
                return Some(Message::new(Kind::Note, name, None, text[..short].to_owned()));
            }
            _ => return None,
        }
        let (receiver, text) = (self.name(receiver)?, self.rename(text));
        Some(Message::new(Kind::Sent, name, Some(receiver), text))
    }

    /// Translates a membership event. Suspicions are omitted.
    fn note(&mut self, name: String, text: &str) -> Option<Message> {
        let seen = text.split_once(" is ").and_then(|(receiver, how)| Some((self.name(receiver)?, how)));
        match seen {
            Some((_, "silent")) => None,
            Some((receiver, how @ ("up" | "down"))) => {
                Some(Message::new(Kind::Liveness, name, Some(receiver), how.to_owned()))
            }
            _ => Some(Message::new(Kind::Note, name, None, self.rename(text))),
        }
    }

    /// Whether a message concerns the key. Comparisons of Merkle trees do not count.
    fn is_about(&self, text: &str) -> bool {
        self.topics.iter().any(|(topic, _)| text.contains(topic))
    }

    fn name(&self, traced: &str) -> Option<String> {
        let node = traced.split_once('/').map_or(traced, |(node, _)| node);
        self.names.get(node).cloned()
    }

    /// Replaces the names of the trace by those of the scene.
    fn rename(&mut self, text: &str) -> String {
        let mut text = without_round(text);
        for (topic, word) in &self.topics {
            text = text.replace(topic, word);
        }
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == ':';
        let mut renamed = String::new();
        let mut rest = text.as_str();
        while let Some(index) = rest.find(is_word) {
            renamed += &rest[..index];
            let end = rest[index..].find(|c| !is_word(c)).map_or(rest.len(), |length| index + length);
            let word = rest[index..end].trim_end_matches(':');
            renamed += &self.word(word);
            rest = &rest[index + word.len().max(1)..];
        }
        renamed + rest
    }

    fn word(&mut self, word: &str) -> String {
        if let Some(name) = self.names.get(word) {
            return name.clone();
        }
        if !is_dot(word) {
            return if word.is_empty() { ":".to_owned() } else { word.to_owned() };
        }
        let known = self.dots.iter().position(|dot| dot == word);
        let index = known.unwrap_or_else(|| {
            self.dots.push(word.to_owned());
            self.dots.len() - 1
        });
        format!("#{}", index + 1)
    }
}

/// Removes the number of a collection round, which depends on a clock.
fn without_round(text: &str) -> String {
    match text.split_once(" round ") {
        Some((before, after)) => before.to_owned() + after.trim_start_matches(|c: char| c.is_ascii_digit()),
        None => text.to_owned(),
    }
}

fn is_dot(word: &str) -> bool {
    let is_actor = |text: &str| text.len() == 4 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_counter = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    word.split_once(':').is_some_and(|(actor, counter)| is_actor(actor) && is_counter(counter))
}

/// Merges adjacent identical messages. Identical notes are merged wherever they are, at the position of the last one.
fn gather(response: Vec<Message>) -> Vec<Message> {
    let mut settled: Vec<Message> = Vec::new();
    for mut message in response {
        drop_older_liveness(&mut settled, &message);
        let is_same = |earlier: &Message| earlier.is_like(&message) && earlier.to == message.to;
        if message.kind != Kind::Sent
            && let Some(index) = settled.iter().position(is_same)
        {
            message.join(&settled.remove(index));
        }
        settled.push(message);
    }
    let mut gathered: Vec<Message> = Vec::new();
    for mut message in settled {
        if message.kind == Kind::Liveness
            && let Some(index) =
                gathered.iter().position(|earlier| earlier.is_like(&message) && earlier.from == message.from)
        {
            message.join(&gathered.remove(index));
        }
        if !gathered.last_mut().is_some_and(|last| last.join(&message)) {
            gathered.push(message);
        }
    }
    gathered
}

/// Retains only the last liveness that a node reports for another, because a restarting node first sees all others as
/// down.
fn drop_older_liveness(response: &mut Vec<Message>, newest: &Message) {
    if newest.kind != Kind::Liveness {
        return;
    }
    for earlier in response.iter_mut().filter(|earlier| earlier.kind == Kind::Liveness && earlier.to == newest.to) {
        earlier.from.retain(|sender| !newest.from.contains(sender));
    }
    response.retain(|message| !message.from.is_empty());
}
