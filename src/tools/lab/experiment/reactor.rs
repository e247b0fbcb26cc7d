//! Translates the job files of Reactor, an actor framework for distributed systems, into experiments. A job has the
//! sections `[[ops]]`, `[[nodes]]` and `[[placement.<op>]]`. The translation comes with notes for the user.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::Deserialize;
use toml::Value;

use super::{Experiment, ExperimentError, Parsed};

/// Duration of a run in seconds.
const RUN_SECONDS: u64 = 10;

/// Actor fields that are either translated or irrelevant to sloop.
const KNOWN_FIELDS: [&str; 8] = ["nodename", "node_id", "client_id", "nodes", "N", "R", "W", "script"];

/// TCP retransmits a lost packet after about this time.
const RETRANSMISSION_MS: u64 = 200;

#[derive(Deserialize)]
struct ReactorJob {
    #[serde(default)]
    nodes: Vec<Value>,
    placement: BTreeMap<String, Vec<Actor>>,
}

#[derive(Deserialize)]
struct Actor {
    actor_name: String,
    #[serde(default)]
    replicas: Option<usize>,
    #[serde(default)]
    chaos: Chaos,
    #[serde(flatten)]
    payload: BTreeMap<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Chaos {
    crash: Option<Crash>,
    msg_loss: Option<Loss>,
    msg_duplication: Option<Value>,
    msg_delay: Option<Delays>,
}

#[derive(Deserialize)]
struct Crash {
    #[serde(default)]
    crash_ms: u64,
    restart_ms: Option<u64>,
}

#[derive(Deserialize)]
struct Loss {
    #[serde(default)]
    start_ms: u64,
    stop_ms: Option<u64>,
    probability: f64,
}

#[derive(Deserialize)]
struct Delays {
    #[serde(default)]
    start_ms: u64,
    stop_ms: Option<u64>,
    delay_range_ms: (u64, u64),
}

/// Translates a Reactor job, or returns `None` if the text is not one.
pub(super) fn translate(name: &str, text: &str) -> Result<Option<Parsed>, ExperimentError> {
    let is_reactor = toml::from_str::<toml::Table>(text).is_ok_and(|table| table.contains_key("placement"));
    if !is_reactor {
        return Ok(None);
    }
    let job: ReactorJob = toml::from_str(text).map_err(|error| ExperimentError::from_toml(name, text, &error))?;
    let mut translation = Translation::default();
    translation.add(&job).map_err(|message| ExperimentError::at(name, text, None, message))?;
    let translated = translation.text(name);
    let Parsed { experiment, .. } = Experiment::parse(&format!("{name}, translated"), &translated)?;
    let mut notes = translation.notes;
    notes.push("the translation is experiment.toml in the results directory".to_owned());
    Ok(Some(Parsed { experiment, notes, text: translated }))
}

/// The parts of the resulting experiment.
#[derive(Default)]
struct Translation {
    /// The names of the actors that become the nodes n1, n2 and so on.
    nodes: Vec<String>,
    quorum: Option<(i64, i64, i64)>,
    clients: String,
    faults: String,
    notes: Vec<String>,
}

impl Translation {
    fn add(&mut self, job: &ReactorJob) -> Result<(), String> {
        let is_client = |actor: &Actor| ["script", "client_id"].iter().any(|field| actor.payload.contains_key(*field));
        let actors = || job.placement.iter().flat_map(|(op, actors)| actors.iter().map(move |actor| (op, actor)));
        for (_, actor) in actors().filter(|(_, actor)| !is_client(actor)) {
            self.add_node(actor);
        }
        for (op, actor) in actors().filter(|(_, actor)| is_client(actor)) {
            self.add_client(op, actor)?;
        }
        if self.nodes.is_empty() || self.clients.is_empty() {
            return Err("the placement has no nodes, or no clients".to_owned());
        }
        if !job.nodes.is_empty() {
            self.notes.push("[[nodes]] were ignored: all nodes run on this machine".to_owned());
        }
        let fields =
            actors().flat_map(|(_, actor)| actor.payload.keys()).filter(|name| !KNOWN_FIELDS.contains(&name.as_str()));
        let unknown: BTreeSet<&str> = fields.map(String::as_str).collect();
        if !unknown.is_empty() {
            let unknown = Vec::from_iter(unknown).join(", ");
            self.notes.push(format!("these fields were ignored, because sloop has no equivalent: {unknown}"));
        }
        Ok(())
    }

    fn add_node(&mut self, actor: &Actor) {
        for replica in 1..=actor.replicas.unwrap_or(1) {
            let number = actor.replicas.map_or_else(String::new, |_| replica.to_string());
            self.nodes.push(format!("{}{number}", actor.actor_name));
            self.add_faults(&actor.chaos);
        }
        let number = |field: &str| actor.payload.get(field).and_then(Value::as_integer);
        self.quorum = self.quorum.or_else(|| Some((number("N")?, number("R")?, number("W")?)));
    }

    /// Adds the faults of the most recently added node.
    fn add_faults(&mut self, chaos: &Chaos) {
        let node = format!("n{}", self.nodes.len());
        if let Some(Crash { crash_ms, restart_ms }) = chaos.crash {
            self.add_fault(crash_ms, restart_ms, &format!("kill = \"{node}\""));
            self.notes.push(format!("crash of {node}: the process is killed, and restarts with its data"));
        }
        if let Some(Loss { start_ms, stop_ms, probability }) = chaos.msg_loss {
            let share = 100.0 * probability;
            let fields = format!("slow = \"{node}\"\ndelay = \"{RETRANSMISSION_MS}ms\"\nshare = {share:?}");
            self.add_fault(start_ms, stop_ms, &fields);
            self.notes.push(format!(
                "msg_loss of {node}: TCP retransmits lost packets, so {share} % of its messages are \
                 delayed by {RETRANSMISSION_MS} ms"
            ));
        }
        if let Some(Delays { start_ms, stop_ms, delay_range_ms: (min, max) }) = chaos.msg_delay {
            self.add_fault(start_ms, stop_ms, &format!("slow = \"{node}\"\ndelay = \"{min}ms..{max}ms\""));
            self.notes.push(format!("msg_delay of {node}: messages from all nodes to it are delayed"));
        }
        if chaos.msg_duplication.is_some() {
            self.notes.push(format!("msg_duplication of {node} was ignored: TCP delivers each message once"));
        }
    }

    /// Adds a fault. `until` is in milliseconds: an end time if it is greater than `start_ms`, and otherwise a
    /// duration.
    fn add_fault(&mut self, start_ms: u64, until: Option<u64>, fields: &str) {
        let _ = writeln!(self.faults, "[[faults]]\nat = \"{start_ms}ms\"\n{fields}");
        if let Some(until) = until {
            let _ = writeln!(self.faults, "for = \"{}ms\"", if start_ms < until { until - start_ms } else { until });
        }
        self.faults.push('\n');
    }

    fn add_client(&mut self, op: &str, actor: &Actor) -> Result<(), String> {
        let name: String = actor.actor_name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
        let _ = writeln!(self.clients, "[[clients]]\nname = {name:?}\nconnections = {}", actor.replicas.unwrap_or(1));
        let steps = actor.payload.get("script").and_then(Value::as_array);
        let verb = |step: &Value| step.get("op").and_then(Value::as_str).unwrap_or_default().to_lowercase();
        let has = |verbs: &[&str]| steps.is_some_and(|steps| steps.iter().any(|step| verbs.contains(&&*verb(step))));
        if op.contains("cart") || has(&["add", "remove"]) {
            self.notes.push(format!("{name} fills shopping carts, and merges their siblings"));
            self.clients.push_str("carts = 3\n");
        } else if let Some(steps) = steps {
            self.notes.push(format!("{name} runs its script once: {} steps", steps.len()));
            self.clients.push_str("script = [\n");
            for step in steps {
                let text_of = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                let text = |field: &str| step.get(field).map(text_of);
                let key = text("key").ok_or_else(|| format!("{name}: a step of the script has no key"))?;
                let value = text("value").map(|value| format!(", value = {}", quoted(&value))).unwrap_or_default();
                let _ = writeln!(self.clients, "    {{ op = {:?}, key = {}{value} }},", verb(step), quoted(&key));
            }
            self.clients.push_str("]\n");
        } else {
            self.notes.push(format!("{name} reads and writes 1,000 keys, half and half"));
            self.clients.push_str("workload = \"a\"\n");
        }
        self.clients.push('\n');
        Ok(())
    }

    fn text(&mut self, name: &str) -> String {
        let nodes = self.nodes.len();
        let (n, r, w) = self.quorum.unwrap_or((3, 2, 2));
        let names: Vec<String> =
            self.nodes.iter().zip(1..).map(|(name, number)| format!("{name} is n{number}")).collect();
        self.notes.insert(0, format!("{nodes} actors become sloop nodes: {}", names.join(", ")));
        let title = format!("{name}, a Reactor job");
        format!(
            "title = {}\n\n[cluster]\nnodes = {nodes}\nquorum = \"N{n} R{r} W{w}\"\n\n[run]\n\
             duration = \"{RUN_SECONDS}s\"\nwarmup = \"0s\"\n\n{}{}[[assert]]\n\
             description = \"No consistency violations\"\nmeasure = \"violations\"\nat_most = 0\n",
            quoted(&title),
            self.clients,
            self.faults
        )
    }
}

/// Quotes a string as a TOML string.
fn quoted(text: &str) -> String {
    Value::String(text.to_owned()).to_string()
}
