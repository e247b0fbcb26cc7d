//! Turns the lines of a trace into the messages of a scene: only those about one key, with stable names, and equal ones
//! in one line.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

pub(super) struct Transcript {
    /// By name in the trace: the names of nodes and clients in the scene.
    names: BTreeMap<String, String>,
    /// By name in the trace: the key and its partition.
    topics: Vec<(String, &'static str)>,
    /// Versions in the order in which the scene shows them.
    dots: Vec<String>,
    /// Requests between nodes that the scene shows: the sender, and the number of the request.
    requests: BTreeSet<(String, String)>,
    /// The node that each client asked last.
    called: BTreeMap<String, String>,
    /// Number of lines that were translated.
    read: usize,
}

/// The kind of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A node or a client sends something to another one.
    Sent,
    /// A node sees other nodes as up or down.
    Liveness,
    /// Something happens on a node.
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
    /// Begins after so many lines of the trace. The key is `k`, in this partition.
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

    /// Lines for notes about nodes, which have an index.
    pub(super) fn say(&mut self, notes: &[(usize, String)]) -> Vec<String> {
        let message = |(at, text): &(usize, String)| {
            let name = self.names[&format!("n{at}")].clone();
            Message::new(Kind::Note, name, None, self.rename(text))
        };
        gather(notes.iter().map(message).collect()).iter().map(Message::line).collect()
    }

    /// Translates a line, if it is about the key.
    fn translate_line(&mut self, line: &str) -> Option<Message> {
        let (who, rest) = line.split_once(' ')?;
        let (verb, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        let (head, text) = rest.split_once(": ").unwrap_or((rest, ""));
        let name = self.name(who)?;
        let (whom, number) = head.split_once(' ').unwrap_or((head, ""));
        let request = |who: &str| (who.to_owned(), number.to_owned());
        match verb {
            "asks" if number.is_empty() => {
                self.called.insert(name.clone(), self.name(whom)?);
            }
            "asks" => {
                self.requests.remove(&request(who));
                if !self.is_about(text) {
                    return None;
                }
                self.requests.insert(request(who));
            }
            "tells" if self.requests.remove(&request(whom)) => {}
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
                // The text behind the second colon is advice for operators.
                let text = self.rename(line.split_once(' ')?.1);
                let short = text.match_indices(": ").nth(1).map_or(text.len(), |(at, _)| at);
                return Some(Message::new(Kind::Note, name, None, text[..short].to_owned()));
            }
            _ => return None,
        }
        let (whom, text) = (self.name(whom)?, self.rename(text));
        Some(Message::new(Kind::Sent, name, Some(whom), text))
    }

    /// Translates a note of a membership, except for suspicions.
    fn note(&mut self, name: String, text: &str) -> Option<Message> {
        let seen = text.split_once(" is ").and_then(|(whom, how)| Some((self.name(whom)?, how)));
        match seen {
            Some((_, "silent")) => None,
            Some((whom, how @ ("up" | "down"))) => Some(Message::new(Kind::Liveness, name, Some(whom), how.to_owned())),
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
        while let Some(at) = rest.find(is_word) {
            renamed += &rest[..at];
            let end = rest[at..].find(|c| !is_word(c)).map_or(rest.len(), |length| at + length);
            let word = rest[at..end].trim_end_matches(':');
            renamed += &self.word(word);
            rest = &rest[at + word.len().max(1)..];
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
        let at = known.unwrap_or_else(|| {
            self.dots.push(word.to_owned());
            self.dots.len() - 1
        });
        format!("#{}", at + 1)
    }
}

/// Removes the number of a garbage collection, which depends on a clock.
fn without_round(text: &str) -> String {
    match text.split_once(" round ") {
        Some((before, behind)) => before.to_owned() + behind.trim_start_matches(|c: char| c.is_ascii_digit()),
        None => text.to_owned(),
    }
}

fn is_dot(word: &str) -> bool {
    let is_actor = |text: &str| text.len() == 4 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_counter = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    word.split_once(':').is_some_and(|(actor, counter)| is_actor(actor) && is_counter(counter))
}

/// Joins equal messages that follow each other. Joins equal notes wherever they are, at the place of the last one.
fn gather(response: Vec<Message>) -> Vec<Message> {
    let mut settled: Vec<Message> = Vec::new();
    for mut message in response {
        drop_older_liveness(&mut settled, &message);
        let is_same = |earlier: &Message| earlier.is_like(&message) && earlier.to == message.to;
        if message.kind != Kind::Sent
            && let Some(at) = settled.iter().position(is_same)
        {
            message.join(&settled.remove(at));
        }
        settled.push(message);
    }
    let mut gathered: Vec<Message> = Vec::new();
    for mut message in settled {
        if message.kind == Kind::Liveness
            && let Some(at) =
                gathered.iter().position(|earlier| earlier.is_like(&message) && earlier.from == message.from)
        {
            message.join(&gathered.remove(at));
        }
        if !gathered.last_mut().is_some_and(|last| last.join(&message)) {
            gathered.push(message);
        }
    }
    gathered
}

/// Keeps only the last state in which a node sees another one. A node that restarts first sees the others as down.
fn drop_older_liveness(response: &mut Vec<Message>, newest: &Message) {
    if newest.kind != Kind::Liveness {
        return;
    }
    for earlier in response.iter_mut().filter(|earlier| earlier.kind == Kind::Liveness && earlier.to == newest.to) {
        earlier.from.retain(|who| !newest.from.contains(who));
    }
    response.retain(|message| !message.from.is_empty());
}
