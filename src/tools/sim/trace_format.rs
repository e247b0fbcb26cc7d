//! One-line descriptions of requests, responses and events for traces.

#[cfg(test)]
use sloop_replication::causality::Version;
use sloop_replication::causality::{Ballot, VersionSet};
use sloop_replication::io::{Append, Mutation};
use sloop_replication::membership::{CompletedStep, MembershipEvent};
use sloop_replication::peer::{GcStep, PeerRequest, PeerResponse, Rejection, RpcError, TreeLevel};
use sloop_replication::ring::Liveness;
use sloop_wire::message::{
    Change, Expiry, OperationNumber, Outcome, Reply, Request, RequestOptions, WriteMode, context_revision,
};
use sloop_wire::quorum::format_quorum;
use sloop_wire::types::{Dot, Key, NodeId, OperationId, Value};

use crate::programs;

pub(super) fn request(request: &Request) -> String {
    match request {
        Request::Get(get) => {
            let after = if get.after.is_some() { " after a context" } else { "" };
            format!("get {}{after}{}", get.key, options(get.options))
        }
        Request::Put(put) => {
            let mode = mode(&put.mode);
            format!(
                "put {} {}{mode}{}{}",
                put.key,
                value(Some(&put.value)),
                operation_id(request),
                options(put.options)
            )
        }
        Request::Delete(delete) => {
            let mode = mode(&delete.mode);
            format!("delete {}{mode}{}{}", delete.key, operation_id(request), options(delete.options))
        }
        Request::Patch(patch) => {
            format!(
                "{} {} {:?} {:?}{}{}",
                if patch.is_lookup { "look up" } else { "patch" },
                patch.key,
                patch.changes,
                patch.ttl,
                operation_id(request),
                options(patch.options)
            )
        }
        Request::Edit(edit) => {
            let change = match &edit.change {
                Change::Set { value: new, condition, .. } => format!("Set({}, {condition:?})", value(Some(new))),
                Change::Program(program) => {
                    let args: Vec<_> = programs::command(program).iter().map(|arg| arg.trim_end_matches('.')).collect();
                    format!("Program({})", args.join(" "))
                }
                Change::Patch(patch) => {
                    let changes = joined(
                        patch.changes.iter().map(|(name, change)| format!("{} {change:?}", name.escape_ascii())),
                    );
                    format!(
                        "Patch({changes}){}{}",
                        if patch.clears_ttl { " without TTL" } else { "" },
                        mode(&patch.mode)
                    )
                }
                change => format!("{change:?}"),
            };
            format!("edit {} {change}{}{}", edit.key, operation_id(request), options(edit.options))
        }
        Request::Group(group) => {
            let requests = joined(group.requests.iter().map(self::request));
            let kind = if group.is_pipeline { "pipeline" } else { "group" };
            format!("{kind} {requests}{}{}", operation_id(request), options(group.options))
        }
        Request::Siblings(key) => format!("siblings {key}"),
        Request::Changes(changes) => format!("changes after {:?}", changes.cursor),
        Request::ListKeys(keys) => {
            let after = keys.after.as_ref().map_or(String::new(), |after| format!(" after {after}"));
            let range = if keys.range.is_default() { String::new() } else { format!(" {:?}", keys.range) };
            format!("list {:?}{range}{after}{}", keys.partition, options(keys.options))
        }
    }
}

pub(super) fn outcome(outcome: &Outcome) -> String {
    match outcome {
        Ok(Reply::Read(found)) => {
            let siblings = joined(found.siblings.iter().map(|sibling| value(Some(&sibling.value))));
            let revision = revision(context_revision(&found.context));
            format!("found {siblings}{revision} (R {} of {})", found.quorum.required, found.quorum.n)
        }
        Ok(Reply::Write(written)) if context_revision(&written.context).is_some() => {
            let result = if written.deduplicated { "deduplicated" } else { "written" };
            format!("{result}{}", revision(Some(written.revision())))
        }
        Ok(Reply::Write(written)) => {
            let quorum = written.quorum;
            let dot = short_dot(written.dot);
            let superseded = joined(written.superseded.iter().map(|dot| short_dot(*dot)));
            let result = match written.deduplicated {
                true if written.dot == Dot::NONE => "deduplicated and since superseded".to_owned(),
                true => format!("deduplicated as {dot}"),
                false if written.incomplete => format!("written as {dot} superseding {superseded}, incomplete"),
                false => format!("written as {dot} superseding {superseded}"),
            };
            let zones = if quorum.zones > 1 { format!(", {} zones", quorum.zones) } else { String::new() };
            let degraded = if quorum.degraded { ", degraded" } else { "" };
            let (w, replicas, fallbacks) = (quorum.required, quorum.replicas, quorum.fallbacks);
            format!("{result} (W {w}: {replicas} replicas, {fallbacks} fallbacks{zones}{degraded})")
        }
        Ok(Reply::Edit(edited)) => {
            let result = match (edited.deduplicated, edited.applied) {
                (true, _) => "deduplicated",
                (false, true) => "applied",
                (false, false) => "declined",
            };
            let previous = edited.previous.as_ref().map_or(String::new(), |old| format!(", was {}", value(Some(old))));
            format!(
                "{result}, sum {}{previous}{} (W {})",
                edited.sum,
                revision(Some(edited.revision)),
                edited.quorum.required
            )
        }
        Ok(Reply::Group(outcomes)) => joined(outcomes.iter().map(self::outcome)),
        Ok(Reply::Keys(page)) => {
            let keys = joined(page.keys.iter().map(|key| match page.reads.iter().find(|(read, _)| read == key) {
                Some((_, read)) => format!("{key} with {}", self::outcome(&Ok(Reply::Read(read.clone())))),
                None => key.to_string(),
            }));
            let more = if page.next.is_some() { ", and more" } else { "" };
            format!("listed {keys}{more} (R {} of {})", page.quorum.required, page.quorum.n)
        }
        Ok(other) => format!("{other:?}"),
        Err(failure) => format!("{failure}{}", revision(failure.revision())),
    }
}

/// Formats the last ten digits of a linearizable key's revision.
fn revision(revision: Option<u64>) -> String {
    revision.map_or(String::new(), |revision| format!(" at revision {}", revision % 10_000_000_000))
}

fn nodes(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}

pub(super) fn peer_request(request: &PeerRequest) -> String {
    match request {
        PeerRequest::Merge(merge) => {
            let hint = merge.hint_for.map_or(String::new(), |node| format!(" with a hint for {node}"));
            let others =
                if merge.pass_to.is_empty() { String::new() } else { format!(", also for {}", nodes(&merge.pass_to)) };
            let verb = if merge.splice.is_some() { "splice" } else { "merge" };
            format!("{verb} {} {}{hint}{others}", merge.key, versions(&merge.versions))
        }
        PeerRequest::Offer(offer) => format!("offer {} {}", offer.key, versions(&offer.versions)),
        PeerRequest::Vote(vote) => match vote.register() {
            None => format!("prepare {} in ballot {}", vote.key, ballot(vote.ballot)),
            Some(register) => format!("accept {} {} in ballot {}", vote.key, versions(register), ballot(vote.ballot)),
        },
        PeerRequest::Confirm(confirm) => format!("confirm {}", confirm.key),
        PeerRequest::QuorumRead(key, _) => format!("read {key}"),
        PeerRequest::Withdraw { key, .. } => format!("withdraw {key}"),
        PeerRequest::CountHints { .. } => "count hints".to_owned(),
        PeerRequest::Changes(_, query) => format!("change log from {:?}", query.from),
        PeerRequest::Gather(gather) => format!("gather for barrier {:x}", gather.barrier),
        PeerRequest::Relay(node, request) => format!("relay to {node}: {}", peer_request(request)),
        PeerRequest::Ping(_) => "ping".to_owned(),
        PeerRequest::Sending(key) => format!("still sending {key}"),
        PeerRequest::Fetch(fetch) => format!("fetch {}", fetch.key),
        PeerRequest::Forward(forwarded) => format!("forward {}", self::request(forwarded)),
        PeerRequest::Compare(compare) => match compare.level {
            TreeLevel::Root | TreeLevel::CountedRoot => format!("compare {} partitions", compare.partitions.len()),
            TreeLevel::Leaves => format!("compare the leaves of {} partitions", compare.partitions.len()),
        },
        PeerRequest::Pull(pull) => format!("pull {:?}, {} known", pull.partition, pull.known.len()),
        PeerRequest::Recover(partitions) => format!("compare the registers of {} partitions", partitions.len()),
        PeerRequest::List(list) => format!("list {:?}", list.partition),
        PeerRequest::Gc(gc) => {
            let step = match gc.step {
                GcStep::Agree(_) => "agree",
                GcStep::Drain => "drain",
                GcStep::Fence => "fence",
                GcStep::Hide(_) => "hide",
                GcStep::Purge(_) => "purge",
                GcStep::Settle(..) => "settle",
                GcStep::Close(_) => "close",
            };
            format!("gc {:?} round {}: {step}", gc.partition, gc.round)
        }
    }
}

pub(super) fn peer_response(response: &PeerResponse) -> String {
    match response {
        PeerResponse::Stored => "stored".to_owned(),
        PeerResponse::Replaced { versions: stored, .. } => {
            format!("has {}, and knows that the operation was replaced", versions(stored))
        }
        PeerResponse::PerReplica(responses) => joined(
            responses.iter().map(|(replicas, response)| format!("{} {}", nodes(replicas), peer_response(response))),
        ),
        PeerResponse::Outbid(promise) => format!("has promised ballot {}", ballot(*promise)),
        PeerResponse::Wanted(true) => "wanted".to_owned(),
        PeerResponse::Wanted(false) => "already receiving it".to_owned(),
        PeerResponse::Backlog(hints) => format!("{hints} hints left"),
        PeerResponse::Changes { page, .. } => format!("{page:?}"),
        PeerResponse::Gathered(gathered) => format!("{gathered:?}"),
        PeerResponse::Ack => "ack".to_owned(),
        PeerResponse::DigestMatch => "digest matches".to_owned(),
        PeerResponse::Versions(None) => "nothing".to_owned(),
        PeerResponse::Promise { register: None, .. } => "has nothing else".to_owned(),
        PeerResponse::Versions(Some(stored)) | PeerResponse::Promise { register: Some(stored), .. } => {
            format!("has {}", versions(stored))
        }
        PeerResponse::Outcome(forwarded) => outcome(forwarded),
        PeerResponse::Rejected(Rejection::LayoutMismatch(layout)) => {
            format!("rejected: the current layout is {}", layout.number)
        }
        PeerResponse::Rejected(reason) => format!("rejected: {reason:?}"),
        PeerResponse::Rewound { by_ms, digests } => format!("{} digests as of {by_ms} ms ago", digests.len()),
        PeerResponse::Digests(digests) => format!("{} digests", digests.len()),
        PeerResponse::Acceptors(states) => format!("{} acceptor records", states.iter().flatten().count()),
        PeerResponse::Page(page) => format!("{} keys", page.entries.len()),
        PeerResponse::Pulled(page) => format!("{} keys", page.entries.len()),
        PeerResponse::Gc(votes) => {
            format!("yes to {} of {}", votes.iter().filter(|&&vote| vote).count(), votes.len())
        }
    }
}

pub(super) fn append(append: &Append) -> String {
    let key = &append.key;
    match &append.mutation {
        Mutation::Merge { merged, .. } => format!("stores {key} {}", versions(merged)),
        Mutation::Ingest(ingest) => format!("ingests {} keys", ingest.run.entries().len()),
        Mutation::Remove { .. } => format!("removes {key}"),
        Mutation::Replaced(replaced) => format!("records that {} operations on {key} were replaced", replaced.len()),
        Mutation::Acceptor(partition, record) => format!("stores {record:?} for partition {partition}"),
        Mutation::Hint(hint) => format!("hint stored: {key} for {}", hint.target),
        Mutation::HintDelivered { target } => format!("hint delivered: {key} for {target}"),
    }
}

pub(super) fn rpc_error(error: RpcError) -> &'static str {
    match error {
        RpcError::NotConnected => "not sent",
        RpcError::NotAccepted => "not accepted",
        RpcError::Lost => "lost",
    }
}

pub(super) fn membership_event(event: &MembershipEvent) -> String {
    match event {
        MembershipEvent::Slowness { name, slowness } => format!("the slowness of {name} is {slowness:?}"),
        MembershipEvent::Liveness { name, liveness } => {
            let state = match liveness {
                Liveness::Up => "up",
                Liveness::Suspect => "suspect",
                Liveness::Down => "down",
            };
            format!("{name} is {state}")
        }
        MembershipEvent::Rollback { name } => format!("{name} was started from an old image"),
        MembershipEvent::Staged { name } => format!("{name} has joined and waits for a layout"),
        MembershipEvent::ChangeStarted { layout_id, nodes } => {
            format!("layout {} of {nodes} nodes is pending", layout_id.number)
        }
        MembershipEvent::StepCompleted { layout_id, completed } => {
            let progress = match completed {
                CompletedStep::None => "knows",
                CompletedStep::Write => "writes to",
                CompletedStep::Transfer => "has transferred the data of",
                CompletedStep::Confirm => "has confirmed the transfers of",
                CompletedStep::Resync => "has resynced the data of",
                CompletedStep::Ready => "is ready to read from",
                CompletedStep::Read => "reads from",
                CompletedStep::Gather => "has gathered the writes of",
                CompletedStep::Switched => "uses only",
                CompletedStep::Cleanup => "has cleaned up for",
            };
            format!("{progress} layout {}", layout_id.number)
        }
        MembershipEvent::ChangeCompleted { layout_id, nodes } => {
            format!("layout {} of {nodes} nodes is active", layout_id.number)
        }
        MembershipEvent::ChangeCancelled { layout_id } => format!("layout {} cancels the change", layout_id.number),
        MembershipEvent::JoinNeedsCommit => "joined nodes wait for an operator, because members hold data".to_owned(),
        MembershipEvent::ChangeSuperseded { .. }
        | MembershipEvent::InvalidLayout { .. }
        | MembershipEvent::WrongCluster { .. }
        | MembershipEvent::UnsupportedVersion { .. }
        | MembershipEvent::UdpFails { .. }
        | MembershipEvent::UdpWorks { .. }
        | MembershipEvent::EventLoopStalled { .. }
        | MembershipEvent::PersistFailed => format!("{event:?}"),
    }
}

/// Formats a version as its dot and value, with `!` for a tombstone.
#[cfg(test)]
pub(super) fn version(version: &Version) -> String {
    format!("{} {}", short_dot(version.dot), value(version.value.as_ref()))
}

/// Formats a dot as the last 16 bits of its actor id, followed by its counter.
pub(super) fn short_dot(dot: Dot) -> String {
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
        WriteMode::Sibling => " as-sibling",
        WriteMode::Context(_) => " in context",
        WriteMode::Unchanged(_) => " if unchanged",
        WriteMode::Absent => " if absent",
        WriteMode::Revision(_) => " if revision",
        WriteMode::WaitUntilAbsent => " when absent",
        WriteMode::Present => " if present",
    }
}

/// Formats the operation id. Ids that a forwarding node generated are random, so they are not printed.
fn operation_id(request: &Request) -> String {
    if request.key().is_some_and(Key::is_linearizable)
        && let Some(OperationNumber { writer, number }) = request.operation().and_then(OperationNumber::from_id)
        && u32::try_from(writer).is_ok()
    {
        return format!(" op {writer}.{}", number % 10_000_000_000);
    }
    match request.operation().map(OperationId::as_bytes) {
        None => String::new(),
        Some(id) if id.iter().all(u8::is_ascii_graphic) => format!(" op {}", String::from_utf8_lossy(id)),
        Some(_) => " op (generated)".to_owned(),
    }
}

fn options(options: RequestOptions) -> String {
    let quorum = if options.quorum == 0 { String::new() } else { format!(" q={}", format_quorum(options.quorum)) };
    let strict = if options.strict { " strict" } else { "" };
    let retry = if options.retry { " retry" } else { "" };
    let timeout = if options.timeout_ms == 0 { String::new() } else { format!(" ms={}", options.timeout_ms) };
    let expiry = match options.expiry {
        None => String::new(),
        Some(Expiry::After(ms)) => format!(" ttl={ms}"),
        Some(Expiry::At(time)) => format!(" until={}", time.0),
    };
    let staleness = options.max_staleness_ms.map_or(String::new(), |ms| format!(" max-staleness={ms}"));
    format!("{quorum}{strict}{retry}{timeout}{expiry}{staleness}")
}

fn ballot(ballot: Ballot) -> String {
    format!("{}.{}", ballot.epoch, ballot.count)
}

/// Formats versions as their dots.
fn versions(versions: &VersionSet) -> String {
    joined(versions.as_slice().iter().map(|version| short_dot(version.dot)))
}

pub(super) fn joined(parts: impl Iterator<Item = String>) -> String {
    let parts: Vec<String> = parts.collect();
    if parts.is_empty() { "nothing".to_owned() } else { parts.join("|") }
}
