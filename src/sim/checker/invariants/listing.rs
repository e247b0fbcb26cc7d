//! Key listings: a listing contains the keys for which a read with the same quorum would return a value. A key whose
//! put W replicas had acknowledged appears on its page unless a later write has replaced the value, and a key whose
//! delete they had acknowledged appears on no page. Each page starts where the previous one ended, so no key appears
//! twice.

use std::collections::BTreeSet;

use sloop_protocol::causality::Version;
use sloop_wire::message::{ListKeys, Page, Reply, Request};
use sloop_wire::ring::Ring;
use sloop_wire::types::{Dot, Key};

use super::{AckedWrites, Call, CheckResult, Instant, KeyModel, Model, Observation, RegisterModel, fail, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Keys(page)) } = observation else { return Ok(()) };
    let Request::ListKeys(list) = &call.request else { return fail("a page was returned for another request type") };
    if !page.keys.is_sorted_by(|left, right| left < right) {
        return fail(format!("a page is not in order: {page:?}"));
    }
    let belongs = |key: &Key| covers(model.ring, list, page, key) && model.keys.contains_key(key);
    if let Some(key) = page.keys.iter().find(|key| !belongs(key)) {
        return fail_on_key(key, "the key is on a page to which it does not belong");
    }
    for (key, key_model) in model.keys.iter().filter(|(key, _)| covers(model.ring, list, page, key)) {
        let (n, r) = (page.quorum.n, page.quorum.required);
        let is_listed = page.keys.binary_search(key).is_ok();
        // An old image may lack registers. They are restored before its node votes, but not before it lists keys.
        let overlaps_majority = !call.is_local() && r + n / 2 >= n;
        if overlaps_majority && model.losses == 0 && !may_be_listed(&key_model.register, call, is_listed) {
            let verb = if is_listed { "returns" } else { "misses" };
            return fail_on_key(key, format!("a listing with R = {r} {verb} the key, despite the chosen register"));
        }
        for (w, acked) in model.visible_to(call, key_model, (r, n)) {
            if let Some(message) = find_error(key_model, call, acked, is_listed) {
                return fail_on_key(
                    key,
                    format!("a listing with R = {r} {message}, which {w} replicas had acknowledged"),
                );
            }
        }
    }
    Ok(())
}

/// Whether a key is in the range that the page covers.
fn covers(ring: Ring, list: &ListKeys, page: &Page, key: &Key) -> bool {
    ring.partition(key) == list.partition
        && key.as_bytes().starts_with(&list.prefix)
        && list.after.as_ref().is_none_or(|after| after < key)
        && page.next.as_ref().is_none_or(|next| key <= next)
}

/// Whether a listing reflects the register that had been chosen when it started, or a later proposal. A strict
/// listing may return a deleted key, but leaves one out only for a delete that a majority has stored.
fn may_be_listed(register: &RegisterModel, call: &Call, is_listed: bool) -> bool {
    let is_strict = call.request.options().strict;
    let Some(chosen) = register.chosen().rfind(|chosen| chosen.chosen_at < Some(call.started_at)) else { return true };
    let mut candidates = register.proposals.range(chosen.rank()..).map(|(_, proposal)| proposal);
    candidates.any(|proposal| match (is_listed, proposal.version().is_tombstone()) {
        (true, is_delete) => !is_delete || is_strict,
        (false, true) => !is_strict || proposal.is_majority(&proposal.stored_by),
        (false, false) => !proposal.is_permanent(),
    })
}

fn find_error(key_model: &KeyModel, call: &Call, acked: &AckedWrites, is_listed: bool) -> Option<String> {
    if !is_listed {
        let missed = acked.dots_before(call).find(|dot| is_permanent(key_model, *dot));
        return missed.map(|dot| format!("misses {dot}"));
    }
    let mut created = key_model.history.versions().values().map(|created| &created.version);
    let is_gone = |version: &Version| version.is_tombstone() || acked.had_replaced(call, version.dot);
    let is_deleted = acked.dots_before(call).next().is_some() && created.all(is_gone);
    is_deleted.then(|| "returns the key despite a delete".to_owned())
}

/// Whether a version has a value that cannot be gone: it has no TTL, and no write can have replaced it.
fn is_permanent(key_model: &KeyModel, dot: Dot) -> bool {
    let history = &key_model.history;
    let duplicates: BTreeSet<Dot> = history.duplicates(dot).chain([dot]).collect();
    let mut others = history.versions().values().filter(|created| !duplicates.contains(&created.version.dot));
    let has_value = |dot| {
        let version = history.get(dot).map(|created| &created.version);
        version.is_some_and(|version| !version.is_tombstone() && version.expires_at().is_none())
    };
    has_value(dot) && others.all(|created| created.author.saw.is_disjoint(&duplicates))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sloop_wire::message::{QuorumReport, RequestOptions};

    use super::super::fixture::{Fixture, dot, key};
    use super::*;

    /// Checks a page that was read from `r` replicas.
    fn check(fixture: &Fixture, keys: &[Key], r: u8, after: Option<Key>) -> CheckResult {
        let partition = fixture.model.ring.partition(&key());
        let request =
            ListKeys { partition, prefix: Bytes::new(), after, limit: 10, options: RequestOptions::default() };
        let call = fixture.call(Request::ListKeys(request));
        let quorum = QuorumReport { n: 3, required: r, replicas: r, ..QuorumReport::default() };
        let outcome = Ok(Reply::Keys(Page { keys: keys.to_vec(), next: None, quorum }));
        observe(&fixture.model, Instant(1), &Observation::Replied { call: &call, outcome: &outcome })
    }

    #[test]
    fn acknowledged_key_is_listed_until_superseded() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        assert_eq!(check(&fixture, &[], 2, None), Ok(()), "the key was not acknowledged");
        fixture.acknowledge(dot(1, 1), 2);
        assert!(check(&fixture, &[], 2, None).is_err());
        assert_eq!(check(&fixture, &[key()], 2, None), Ok(()));
        assert_eq!(check(&fixture, &[], 1, None), Ok(()), "the replica that was asked may lack it");
        assert_eq!(check(&fixture, &[], 2, Some(key())), Ok(()), "the key was on an earlier page");
        assert!(check(&fixture, &[key()], 2, Some(key())).is_err(), "the key is on two pages");
        fixture.create(dot(1, 2), &[(1, 1)], None);
        assert_eq!(check(&fixture, &[], 2, None), Ok(()), "a delete is in flight");
        assert_eq!(check(&fixture, &[key()], 2, None), Ok(()));
    }

    #[test]
    fn a_deleted_key_is_not_listed() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.create(dot(1, 2), &[(1, 1)], None);
        fixture.acknowledge(dot(1, 2), 2);
        assert!(check(&fixture, &[key()], 2, None).is_err());
        assert_eq!(check(&fixture, &[key()], 1, None), Ok(()));
        fixture.create(dot(2, 1), &[], Some("b"));
        assert_eq!(check(&fixture, &[key()], 2, None), Ok(()), "the key has a second value");
    }
}
