//! Listings on a single node.

use sloop_wire::message::{Condition, FieldChange, Group, KeyRange, ListKeys, Page, Patch};
use sloop_wire::ring::Partition;

use super::*;
use crate::io::ScanPage;
use crate::io::event::Event;
use crate::limits::MAX_SCANS_IN_FLIGHT;

fn keys(prefix: &'static str, after: Option<Key>, limit: u16) -> ListKeys {
    ListKeys { after, ..ListKeys::new(Partition(3), prefix.into(), limit) }
}

impl Harness {
    fn page(&mut self, keys: ListKeys) -> Page {
        match self.call(Request::ListKeys(keys)) {
            Ok(Reply::Keys(page)) => page,
            other => panic!("not listed: {other:?}"),
        }
    }
}

#[test]
fn listing_returns_exactly_the_live_keys() {
    let mut harness = Harness::new();
    let names: Vec<String> = (0..300).map(|n| format!("{n:03}")).collect();
    for name in &names {
        harness.write(put(name, name));
    }
    for name in names.iter().step_by(3) {
        harness.write(delete(name));
    }
    let ring = harness.shard.state.ring;
    let is_listed = |name: &&String| name.starts_with('1') && ring.partition(&key(name)) == Partition(3);
    let mut expected: Vec<Key> = names.iter().filter(is_listed).map(|name| key(name)).collect();
    expected.retain(|key| !harness.get(std::str::from_utf8(key.as_bytes()).unwrap()).siblings.is_empty());
    assert!(expected.len() > 2);

    let (mut listed, mut after) = (vec![], None);
    loop {
        let page = harness.page(keys("1", after, 2));
        assert!(page.keys.len() <= 2 && (page.quorum.replicas, page.quorum.staleness_ms) == (1, Some(0)));
        listed.extend(page.keys);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(listed, expected);
}

#[test]
fn requests_that_older_nodes_cannot_decode_wait_for_the_upgrade() {
    let mut harness = Harness::new();
    let view = View { epoch: 1, version: ClusterVersion::FIFTH, ..View::clone(&harness.shard.state.view) };
    harness.feed(Input::View(Arc::new(view)));
    let add = Patch::new(key("=k"), vec![("n".into(), FieldChange::Add(1))]).into_request(WriteMode::Blind).unwrap();
    let conditional = add.clone().with_condition(Some(Condition::field("n").ge(1)), false).unwrap();
    let range = KeyRange::new("".into(), "".into(), true);
    for request in [
        Request::ListKeys(ListKeys { range, ..keys("{t}", None, 1) }),
        Request::Group(Group::pipeline(key("=k"), vec![add.clone(), conditional.clone()])),
        add.clone().with_condition(None, true).unwrap(),
        conditional,
    ] {
        assert_eq!(harness.call(request), Err(ServerError::NotFinalized { needed: 6, active: 5 }));
    }
    let mut pipeline = Request::Group(Group::pipeline(key("=k"), vec![add]));
    assert_eq!(harness.shard.state.fit_to_version(&mut pipeline), Ok(()));
    assert!(!pipeline.parts()[0].hash_patch().unwrap().returns_counts);
}

#[test]
fn partition_out_of_range_is_rejected() {
    let mut harness = Harness::new();
    let error = harness
        .call(Request::ListKeys(ListKeys { partition: Partition(16), ..keys("", None, 1) }))
        .unwrap_err()
        .to_string();
    assert!(error.contains("no partition 16"), "{error}");
}

#[test]
fn scans_in_flight_are_limited() {
    let mut shard = Shard::new(Instant(0), config(1, vec![]));
    let mut effects = Effects::new();
    let request = |shard: &mut Shard, id: usize, effects: &mut Effects| {
        let (id, request) = (RequestId(id as u64), Request::ListKeys(keys("", None, 1)));
        let arrival = Arrival::fresh(Instant(0), DEFAULT_TIMEOUT);
        shard.handle(
            Now::default(),
            Input::Request { id, tenant: Tenant::SOLE, request, arrival },
            &mut Uncached::default(),
            effects,
        );
    };
    for id in 0..MAX_SCANS_IN_FLIGHT {
        request(&mut shard, id, &mut effects);
    }
    let scans = std::mem::take(&mut effects);
    assert!(scans.len() == MAX_SCANS_IN_FLIGHT && scans.iter().all(|effect| matches!(effect, Effect::Scan { .. })));
    let late = Now { instant: Instant(0) + DEFAULT_TIMEOUT, ..Now::default() };
    shard.handle(late, Input::Tick, &mut Uncached::default(), &mut effects);
    effects.clear();

    request(&mut shard, MAX_SCANS_IN_FLIGHT, &mut effects);
    let [Effect::Event(event), Effect::Reply { outcome, .. }] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!(*event, Event::Refused(Refusal::Listings));
    assert_eq!(*outcome, Err(ServerError::overloaded(Refusal::Listings)));
    effects.clear();
    for effect in scans {
        let Effect::Scan { id: scan, .. } = effect else { unreachable!("they are all scans") };
        let scanned = Input::Scanned { scan, page: Ok(ScanPage::default()) };
        shard.handle(late, scanned, &mut Uncached::default(), &mut effects);
    }
    request(&mut shard, MAX_SCANS_IN_FLIGHT + 1, &mut effects);
    assert!(matches!(&effects[..], [Effect::Scan { .. }]));
}
