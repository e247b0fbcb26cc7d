//! Converts a trace into the messages of a script: it selects those about one key, gives nodes and versions stable
//! names, and merges identical messages into one line.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId};

#[derive(Default)]
pub(super) struct Transcript {
    /// Maps the names of nodes and clients in the trace to those in the script.
    names: BTreeMap<String, String>,
    /// Maps the key and its partition in the trace to their names in the script.
    topics: Vec<(String, String)>,
    /// Versions in the order of their first appearance.
    dots: Vec<String>,
    /// The selected peer requests that await a response, by sender and request number.
    requests: BTreeSet<(String, String)>,
    /// The node to which each client sent its last request.
    coordinators: BTreeMap<String, String>,
    /// Number of trace lines consumed so far.
    consumed: usize,
}

/// The kind of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A message from a node or a client to another.
    Sent,
    /// A node marks other nodes as up or down.
    Liveness,
    /// A local event on a node.
    Local,
}

/// One line of the transcript.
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

    fn has_same_content(&self, other: &Message) -> bool {
        self.kind == other.kind && self.text == other.text
    }

    /// Merges `other` into this line if they differ only in their senders or only in their receivers.
    fn try_merge(&mut self, other: &Message) -> bool {
        let can_merge = self.has_same_content(other) && (self.from == other.from || self.to == other.to);
        if can_merge {
            self.from.extend(other.from.iter().cloned());
            self.to.extend(other.to.iter().cloned());
        }
        can_merge
    }

    fn line(&self) -> String {
        let all = |names: &BTreeSet<String>| names.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let (from, to, text) = (all(&self.from), all(&self.to), &self.text);
        match self.kind {
            Kind::Sent => format!("{from} -> {to}: {text}"),
            Kind::Liveness => format!("{from}: {to} {} {text}", if self.to.len() == 1 { "is" } else { "are" }),
            Kind::Local => format!("{from}: {text}"),
        }
    }
}

impl Transcript {
    /// Creates a transcript that skips the first `consumed` lines of the trace. The traced `key` is in `partition`.
    pub(super) fn new(consumed: usize, key: &Key, partition: Partition) -> Transcript {
        let name = String::from_utf8_lossy(key.as_bytes()).into_owned();
        let topics = vec![(key.to_string(), name), (format!("{partition:?}"), "its partition".to_owned())];
        Transcript { topics, consumed, ..Transcript::default() }
    }

    /// Gives a node or a client its name in the script.
    pub(super) fn add_alias(&mut self, traced: String, name: &str) {
        self.names.insert(NodeId::from_name(&traced).to_string(), name.to_owned());
        self.names.insert(traced, name.to_owned());
    }

    /// Translates the lines that were added since the last call.
    pub(super) fn translate(&mut self, lines: &[String]) -> Vec<String> {
        let mut messages: Vec<Message> = Vec::new();
        let mut is_shown = false;
        for line in &lines[self.consumed..] {
            let (_, line) = line.trim_start().split_once(' ').expect("a line starts with its time");
            if let (Some(error), Some(last)) = (line.strip_prefix(".. "), messages.last_mut()) {
                if is_shown {
                    last.text += &format!(" ({error})");
                }
                continue;
            }
            let message = self.translate_line(line);
            is_shown = message.is_some();
            messages.extend(message);
        }
        self.consumed = lines.len();
        coalesce(messages).iter().map(Message::line).collect()
    }

    /// Formats pairs of a node index and a text as transcript lines, merging nodes that have the same text.
    pub(super) fn format_per_node(&mut self, statements: &[(usize, String)]) -> Vec<String> {
        let mut messages = Vec::new();
        for (index, text) in statements {
            let name = self.names[&format!("n{index}")].clone();
            messages.push(Message::new(Kind::Local, name, None, self.rename(text)));
        }
        coalesce(messages).iter().map(Message::line).collect()
    }

    /// Translates a line of the trace, or returns `None` if it is not about the traced key.
    fn translate_line(&mut self, line: &str) -> Option<Message> {
        let (sender, rest) = line.split_once(' ')?;
        let (verb, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        let (head, text) = rest.split_once(": ").unwrap_or((rest, ""));
        let name = self.name(sender)?;
        let (receiver, number) = head.split_once(' ').unwrap_or((head, ""));
        let request = |sender: &str| (sender.to_owned(), number.to_owned());
        match verb {
            "request" if number.is_empty() => {
                self.coordinators.insert(name.clone(), self.name(receiver)?);
            }
            "request" => {
                self.requests.remove(&request(sender));
                if !self.concerns_traced_key(text) {
                    return None;
                }
                self.requests.insert(request(sender));
            }
            "response" if self.requests.remove(&request(receiver)) => {}
            "reply:" => {
                let from = self.coordinators.get(&name)?.clone();
                let text = self.rename(rest);
                return Some(Message::new(Kind::Sent, from, Some(name), text));
            }
            "hint" | "removes" if self.concerns_traced_key(rest) => {
                let text = self.rename(&format!("{verb} {rest}"));
                return Some(Message::new(Kind::Local, name, None, text));
            }
            "membership:" => return self.translate_membership_event(name, rest),
            "must" | "does" => {
                // The text after the second colon is advice for operators.
                let text = self.rename(line.split_once(' ')?.1);
                let short = text.match_indices(": ").nth(1).map_or(text.len(), |(index, _)| index);
                return Some(Message::new(Kind::Local, name, None, text[..short].to_owned()));
            }
            _ => return None,
        }
        let (receiver, text) = (self.name(receiver)?, self.rename(text));
        Some(Message::new(Kind::Sent, name, Some(receiver), text))
    }

    /// Translates a membership event. Suspicions are omitted.
    fn translate_membership_event(&mut self, name: String, text: &str) -> Option<Message> {
        let liveness = text.split_once(" is ").and_then(|(node, state)| Some((self.name(node)?, state)));
        match liveness {
            Some((_, "suspect")) => None,
            Some((node, state @ ("up" | "down"))) => {
                Some(Message::new(Kind::Liveness, name, Some(node), state.to_owned()))
            }
            _ => Some(Message::new(Kind::Local, name, None, self.rename(text))),
        }
    }

    /// Whether a message concerns the key. Comparisons of Merkle trees do not count.
    fn concerns_traced_key(&self, text: &str) -> bool {
        self.topics.iter().any(|(topic, _)| text.contains(topic))
    }

    fn name(&self, traced: &str) -> Option<String> {
        let node = traced.split_once('/').map_or(traced, |(node, _)| node);
        self.names.get(node).cloned()
    }

    /// Replaces the names used in the trace with those used in the script.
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

/// Removes the number of a garbage collection round, which depends on a clock.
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

/// Merges adjacent identical messages. Identical local events are merged even if they are not adjacent, and take the
/// position of the last one.
fn coalesce(messages: Vec<Message>) -> Vec<Message> {
    let mut by_sender: Vec<Message> = Vec::new();
    for mut message in messages {
        drop_older_liveness(&mut by_sender, &message);
        let is_same = |earlier: &Message| earlier.has_same_content(&message) && earlier.to == message.to;
        if message.kind != Kind::Sent
            && let Some(index) = by_sender.iter().position(is_same)
        {
            message.try_merge(&by_sender.remove(index));
        }
        by_sender.push(message);
    }
    let mut lines: Vec<Message> = Vec::new();
    for mut message in by_sender {
        if message.kind == Kind::Liveness
            && let Some(index) =
                lines.iter().position(|earlier| earlier.has_same_content(&message) && earlier.from == message.from)
        {
            message.try_merge(&lines.remove(index));
        }
        if !lines.last_mut().is_some_and(|last| last.try_merge(&message)) {
            lines.push(message);
        }
    }
    lines
}

/// Retains only the last up or down status that a node reports for each peer, because a restarting node initially sees
/// all peers as down.
fn drop_older_liveness(messages: &mut Vec<Message>, newest: &Message) {
    if newest.kind != Kind::Liveness {
        return;
    }
    for earlier in messages.iter_mut().filter(|earlier| earlier.kind == Kind::Liveness && earlier.to == newest.to) {
        earlier.from.retain(|sender| !newest.from.contains(sender));
    }
    messages.retain(|message| !message.from.is_empty());
}
