//! Tests sampling against the real metrics of workers.

use std::sync::Arc;
use std::time::Duration;

use metrics::with_local_recorder;
use sloop_replication::peer::Traffic;
use sloop_runtime::metrics::worker::{DeadlineClass, OperationKind};
use sloop_wire::message::{Change, Edit, Reply, Request, ServerError, VersionList};
use sloop_wire::types::{CoreId, Key};
use tokio::time::timeout;

use super::*;
use crate::cluster_snapshot::ClusterSnapshot;
use crate::metrics::Metrics;
use crate::testing;

fn sample_at(t: u64) -> Sample {
    Sample { t, ..Sample::default() }
}

#[test]
fn sample_sums_all_workers() {
    let metrics = Metrics::new("test");
    let mut sampler = Sampler::default();
    let workers = [0, 1].map(|core| metrics.worker(CoreId(core)));
    let siblings = OperationKind::of(&Request::Siblings(Key::new("a").unwrap()));
    let fail = |core: usize| {
        workers[core].record_operation(
            siblings,
            DeadlineClass::of(Duration::ZERO),
            &Err(ServerError::DiskFull),
            Duration::ZERO,
        )
    };
    fail(0);
    assert_eq!(sampler.take(2_000, Duration::from_secs(2), metrics.recorder()), None, "nothing to compare with");
    for _ in 0..3 {
        fail(0);
    }
    fail(1);
    workers[1].peer("n2").traffic(Traffic::Hint).on_sent(500);

    let (sample, current) = sampler.take(4_000, Duration::from_secs(4), metrics.recorder()).unwrap();

    assert_eq!((sample.t, sample.span), (4_000, 2_000));
    assert_eq!((sample.counts["error"], sample.counts["ok"]), (4, 0));
    let flow = PeerTraffic { peer: "n2".into(), kind: "hint".into(), requests: 0.5, sent: 250.0, received: 0.0 };
    assert_eq!(current.flows, [flow]);
    assert!(current.memory.is_some_and(|bytes| bytes > 1 << 20) && current.cpu > 0.0, "{current:?}");
}

#[test]
fn edits_count_as_writes_with_their_latency() {
    let metrics = Metrics::new("test");
    let mut sampler = Sampler::default();
    let worker = metrics.worker(CoreId(0));
    sampler.take(0, Duration::ZERO, metrics.recorder());
    let kind = OperationKind::of(&Request::Edit(Edit::new(Key::new("=a").unwrap(), Change::Delete)));
    let reply = Reply::Siblings(VersionList { versions: Vec::new(), context: Default::default() });
    worker.record_operation(kind, DeadlineClass::of(Duration::ZERO), &Ok(reply), Duration::from_millis(1));

    let (sample, _) = sampler.take(2_000, Duration::from_secs(2), metrics.recorder()).unwrap();

    assert_eq!(sample.counts["writes"], 1);
    assert!(sample.times["write"].percentile(0.5).is_some());
}

#[test]
fn metric_is_absent_until_registered() {
    let metrics = Metrics::new("test");
    let mut sampler = Sampler::default();
    let take = |sampler: &mut Sampler| sampler.take(0, Duration::ZERO, metrics.recorder());
    take(&mut sampler);
    assert!(!take(&mut sampler).unwrap().0.counts.contains_key("missed"));
    let missed = || metrics::counter!("sloop_deadlines_total", "core" => "0", "outcome" => "missed");
    with_local_recorder(metrics.recorder(), missed).increment(7);
    assert_eq!(take(&mut sampler).unwrap().0.counts["missed"], 7);
}

#[test]
fn history_is_bounded_and_tolerates_clock_steps() {
    let mut series = TimeSeries::default();
    for t in 1..=1_000 {
        series.add((sample_at(t), CurrentStats::default()));
    }
    assert_eq!(series.since(0).count(), MAX_SAMPLES);
    assert_eq!(series.since(998).map(|sample| sample.t).collect::<Vec<_>>(), [999, 1_000]);
    series.add((sample_at(900), CurrentStats::default()));
    assert_eq!(series.since(898).map(|sample| sample.t).collect::<Vec<_>>(), [899, 900]);
    for t in 0..100 {
        series.add_events(t, vec!["n2 left".to_owned()]);
    }
    assert_eq!(series.events.iter().map(|event| event.t).collect::<Vec<_>>(), (50..100).collect::<Vec<_>>());
}

#[tokio::test]
async fn membership_changes_are_recorded() {
    let (node, _) = testing::node(None);
    let (snapshot_sender, snapshots) = watch::channel(node.snapshot.borrow().clone());
    let (series_sender, mut series) = watch::channel(TimeSeries::default());
    let recorder = tokio::spawn(record(snapshots, Arc::clone(node.metrics.recorder()), series_sender));
    // Let the recorder see the initial state.
    tokio::task::yield_now().await;
    let mut view = (**node.snapshot.borrow().view.as_ref().unwrap()).clone();
    view.members.clear();
    snapshot_sender.send_replace(ClusterSnapshot { view: Some(Arc::new(view)), ..ClusterSnapshot::default() });
    let recorded = series.wait_for(|series| series.events.iter().any(|event| event.text == "node-a left"));
    timeout(Duration::from_secs(10), recorded).await.unwrap().unwrap();
    recorder.abort();
}

#[tokio::test]
async fn only_a_node_that_went_down_comes_back() {
    let mut view = (**testing::node(None).0.snapshot.borrow().view.as_ref().unwrap()).clone();
    let mut previous: Option<ClusterSummary> = None;
    let mut events = Vec::new();
    for liveness in [Liveness::Down, Liveness::Down, Liveness::Up, Liveness::Down, Liveness::Up] {
        view.members[0].liveness = liveness;
        let summary = ClusterSummary::of(&view, previous.as_ref());
        events.extend(previous.iter().flat_map(|before| summary.events_since(before)));
        previous = Some(summary);
    }
    assert_eq!(events, ["node-a went down", "node-a came back"]);
}

#[test]
fn each_change_produces_one_event() {
    let summary = |layout, is_changing, nodes: &[(&str, Presence)]| ClusterSummary {
        layout,
        is_changing,
        nodes: nodes.iter().map(|(name, presence)| ((*name).to_owned(), *presence)).collect(),
    };
    let before = summary(2, false, &[("n1", Presence::Up), ("n2", Presence::Up), ("n3", Presence::Down)]);
    assert_eq!(before.events_since(&before), Vec::<String>::new());
    let later = summary(2, true, &[("n2", Presence::Down), ("n3", Presence::Up), ("n4", Presence::Up)]);
    assert_eq!(
        later.events_since(&before),
        ["n1 left", "n2 went down", "n3 came back", "n4 joined", "Data transfer started"]
    );
    assert_eq!(
        ClusterSummary { layout: 3, is_changing: false, ..later.clone() }.events_since(&later),
        ["Layout 3 is active"]
    );
}
