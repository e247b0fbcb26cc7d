//! One-line descriptions of requests, responses and events for traces.

#[cfg(test)]
use sloop_protocol::causality::Version;
use sloop_protocol::causality::VersionSet;
use sloop_protocol::io::{Append, Mutation};
use sloop_protocol::membership::{CompletedStep, MembershipEvent};
use sloop_protocol::peer::{GcStep, PeerRequest, PeerResponse, Rejection, RpcError, TreeLevel};
use sloop_protocol::ring::Liveness;
use sloop_wire::message::{Expiry, Outcome, Reply, Request, RequestOptions, WriteMode};
use sloop_wire::types::{Dot, OperationId, Value};

pub(super) fn request(request: &Request) -> String {
    match request {
        Request::Get(get) => {
            let after = if get.after.is_some() { " after a context" } else { "" };
            format!("get {}{after}{}", get.key, options(get.options))
        }
        Request::Put(put) => {
            let mode = mode(&put.mode);
            format!("put {} {}{mode}{}{}", put.key, value(Some(&put.value)), name(request), options(put.options))
        }
        Request::Delete(delete) => {
            let mode = mode(&delete.mode);
            format!("delete {}{mode}{}{}", delete.key, name(request), options(delete.options))
        }
        Request::Siblings(key) => format!("siblings {key}"),
        Request::ListKeys(keys) => {
            let after = keys.after.as_ref().map_or(String::new(), |after| format!(" after {after}"));
            format!("list {:?}{after}{}", keys.partition, options(keys.options))
        }
    }
}

pub(super) fn outcome(outcome: &Outcome) -> String {
    match outcome {
        Ok(Reply::Read(found)) => {
            let siblings = joined(found.siblings.iter().map(|sibling| value(Some(&sibling.value))));
            format!("found {siblings} (R {} of {})", found.quorum.required, found.quorum.n)
        }
        Ok(Reply::Write(written)) => {
            let level = written.quorum;
            let replaced = joined(written.superseded.iter().map(|dot| short(*dot)));
            let what = match written.deduplicated {
                true if written.dot == Dot::NONE => "written before and replaced since".to_owned(),
                true => format!("written before as {}", short(written.dot)),
                false if written.incomplete => {
                    format!("written as {} in place of {replaced}, incomplete", short(written.dot))
                }
                false => format!("written as {} in place of {replaced}", short(written.dot)),
            };
            format!("{what} (W {}: {} owners, {} fallbacks)", level.required, level.replicas, level.fallbacks)
        }
        Ok(Reply::Keys(page)) => {
            let keys = joined(page.keys.iter().map(ToString::to_string));
            let more = if page.next.is_some() { ", and more" } else { "" };
            format!("lists {keys}{more} (R {} of {})", page.quorum.required, page.quorum.n)
        }
        Ok(other) => format!("{other:?}"),
        Err(failure) => failure.to_string(),
    }
}

pub(super) fn peer_request(request: &PeerRequest) -> String {
    match request {
        PeerRequest::Merge(merge) => {
            let stands = merge.hint_for.map_or(String::new(), |node| format!(" for {node}"));
            format!("merge {} {}{stands}", merge.key, versions(&merge.versions))
        }
        PeerRequest::Fetch { key, .. } => format!("fetch {key}"),
        PeerRequest::FindOperation { key, operation } => format!("recall {key} {:x}", operation.0),
        PeerRequest::Forward(of) => format!("do {}", self::request(of)),
        PeerRequest::Compare(compare) => match compare.level {
            TreeLevel::Root => format!("compare {} partitions", compare.partitions.len()),
            TreeLevel::Leaves => format!("compare the leaves of {} partitions", compare.partitions.len()),
        },
        PeerRequest::Pull(pull) => format!("pull {:?}, {} known", pull.partition, pull.known.len()),
        PeerRequest::List(list) => format!("list {:?}", list.partition),
        PeerRequest::Gc(collect) => {
            let step = match collect.step {
                GcStep::Agree(_) => "agree",
                GcStep::Drain => "drain",
                GcStep::Fence => "fence",
                GcStep::Hide(_) => "retire",
                GcStep::Purge(_) => "forget",
            };
            format!("collect {:?} round {}: {step}", collect.partition, collect.round)
        }
    }
}

pub(super) fn peer_response(response: &PeerResponse) -> String {
    match response {
        PeerResponse::Stored | PeerResponse::Report(None) => "stored".to_owned(),
        PeerResponse::Report(Some(set)) => format!("stored, and has {}", versions(set)),
        PeerResponse::Replaced { versions: set, .. } => {
            format!("has {}, and knows that the operation was replaced", versions(set))
        }
        PeerResponse::DigestMatch => "same".to_owned(),
        PeerResponse::Versions(None) => "nothing".to_owned(),
        PeerResponse::Versions(Some(set)) => format!("has {}", versions(set)),
        PeerResponse::Outcome(of) => outcome(of),
        PeerResponse::Rejected(Rejection::LayoutMismatch(stamp)) => {
            format!("refuses: it knows layout {}", stamp.number)
        }
        PeerResponse::Rejected(refused) => format!("refuses: {refused:?}"),
        PeerResponse::Digests(digests) => format!("{} digests", digests.len()),
        PeerResponse::Page(page) => format!("{} sets", page.entries.len()),
        PeerResponse::Gc(are_so) => {
            format!("yes to {} of {}", are_so.iter().filter(|is_so| **is_so).count(), are_so.len())
        }
    }
}

pub(super) fn append(append: &Append) -> String {
    let key = &append.key;
    match &append.mutation {
        Mutation::Merge { merged: state, .. } => format!("keeps {key} {}", versions(state)),
        Mutation::Remove { .. } => format!("drops {key}"),
        Mutation::Replaced(replaced) => format!("learns that {} operations on {key} were replaced", replaced.len()),
        Mutation::Hint(hint) => format!("owes {key} to {}", hint.target),
        Mutation::HintDelivered { target } => format!("owes {key} to {target} no more"),
    }
}

pub(super) fn no_response(no_response: RpcError) -> &'static str {
    match no_response {
        RpcError::NotConnected => "not sent",
        RpcError::NotAccepted => "not taken",
        RpcError::Lost => "lost",
    }
}

pub(super) fn note(note: &MembershipEvent) -> String {
    match note {
        MembershipEvent::Liveness { name, liveness } => {
            let seen = match liveness {
                Liveness::Up => "up",
                Liveness::Suspect => "silent",
                Liveness::Down => "down",
            };
            format!("{name} is {seen}")
        }
        MembershipEvent::Rollback { name } => format!("{name} was started from an old image"),
        MembershipEvent::Staged { name } => format!("{name} has joined and waits for a layout"),
        MembershipEvent::ChangeStarted { layout_id: stamp, nodes } => {
            format!("layout {} of {nodes} nodes is pending", stamp.number)
        }
        MembershipEvent::StepCompleted { layout_id: stamp, completed: mark } => {
            let how = match mark {
                CompletedStep::None => "knows",
                CompletedStep::Write => "writes by",
                CompletedStep::Transfer => "holds all of",
                CompletedStep::Read => "reads by",
                CompletedStep::All => "uses only",
            };
            format!("{how} layout {}", stamp.number)
        }
        MembershipEvent::ChangeCompleted { layout_id: stamp, nodes } => {
            format!("layout {} of {nodes} nodes is stored", stamp.number)
        }
        MembershipEvent::JoinNeedsCommit => "joined nodes wait for an operator, because members hold data".to_owned(),
        MembershipEvent::ChangeSuperseded { .. }
        | MembershipEvent::InvalidLayout { .. }
        | MembershipEvent::WrongCluster { .. }
        | MembershipEvent::UdpFails { .. }
        | MembershipEvent::UdpWorks { .. }
        | MembershipEvent::EventLoopStalled { .. }
        | MembershipEvent::PersistFailed => format!("{note:?}"),
    }
}

/// Formats a version as its dot and value, with `!` for a tombstone.
#[cfg(test)]
pub(super) fn version(version: &Version) -> String {
    format!("{} {}", short(version.dot), value(version.value.as_ref()))
}

/// Formats a dot as the last 16 bits of its actor and its counter.
pub(super) fn short(dot: Dot) -> String {
    format!("{:04x}:{}", dot.actor.0 & 0xffff, dot.counter)
}

pub(super) fn value(value: Option<&Value>) -> String {
    let Some(value) = value else { return "!".to_owned() };
    let text = String::from_utf8_lossy(value.as_bytes());
    text.trim_end_matches('.').to_owned()
}

fn mode(mode: &WriteMode) -> &'static str {
    match mode {
        WriteMode::Blind => "",
        WriteMode::Sibling => " beside",
        WriteMode::Context(_) => " in context",
        WriteMode::Unchanged(_) => " if unchanged",
        WriteMode::Absent => " if absent",
    }
}

/// Formats the operation id. Ids that a forwarding node generated are random, so they are not printed.
fn name(request: &Request) -> String {
    match request.operation().map(OperationId::as_bytes) {
        None => String::new(),
        Some(id) if id.iter().all(u8::is_ascii_graphic) => format!(" named {}", String::from_utf8_lossy(id)),
        Some(_) => " named by its node".to_owned(),
    }
}

fn options(options: RequestOptions) -> String {
    let quorum = if options.quorum == 0 { String::new() } else { format!(" q={}", options.quorum) };
    let strict = if options.strict { " strict" } else { "" };
    let retry = if options.retry { " retry" } else { "" };
    let deadline = if options.timeout_ms == 0 { String::new() } else { format!(" ms={}", options.timeout_ms) };
    let expiry = match options.expiry {
        None => String::new(),
        Some(Expiry::After(ms)) => format!(" ttl={ms}"),
        Some(Expiry::At(time)) => format!(" until={}", time.0),
    };
    format!("{quorum}{strict}{retry}{deadline}{expiry}")
}

/// Formats versions as their dots.
fn versions(set: &VersionSet) -> String {
    joined(set.as_slice().iter().map(|version| short(version.dot)))
}

pub(super) fn joined(parts: impl Iterator<Item = String>) -> String {
    let parts: Vec<String> = parts.collect();
    if parts.is_empty() { "nothing".to_owned() } else { parts.join("|") }
}
