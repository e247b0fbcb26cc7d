//! Tests the history of a node with the metric handles of its cores.

use std::sync::Arc;
use std::time::Duration;

use metrics::with_local_recorder;
use sloop_protocol::peer::Traffic;
use sloop_runtime::metrics::worker::{DeadlineClass, OperationKind};
use sloop_wire::message::{Request, ServerError};
use sloop_wire::types::{CoreId, Key};
use tokio::time::timeout;

use super::*;
use crate::cluster_snapshot::ClusterSnapshot;
use crate::metrics::Metrics;
use crate::testing;

fn at(t: u64) -> Sample {
    Sample { t, ..Sample::default() }
}

#[test]
fn a_sample_counts_all_cores_between_two_readings() {
    let (metrics, mut sampler) = (Metrics::new("test"), Sampler::default());
    let cores = [0, 1].map(|core| metrics.worker(CoreId(core)));
    let siblings = OperationKind::of(&Request::Siblings(Key::new("a").unwrap()));
    let fail = |core: usize| {
        cores[core].record_operation(
            siblings,
            DeadlineClass::of(Duration::ZERO),
            &Err(ServerError::DiskFull),
            Duration::ZERO,
        )
    };
    fail(0);
    assert_eq!(sampler.take(2_000, Duration::from_secs(2), metrics.recorder()), None, "nothing to compare with");
    (0..3).for_each(|_| fail(0));
    fail(1);
    cores[1].peer("n2").traffic(Traffic::Hint).on_sent(500);

    let (sample, now) = sampler.take(4_000, Duration::from_secs(4), metrics.recorder()).unwrap();

    assert_eq!((sample.t, sample.span), (4_000, 2_000));
    assert_eq!((sample.counts["error"], sample.counts["ok"]), (4, 0));
    let flow = PeerTraffic { peer: "n2".into(), kind: "hint".into(), requests: 0.5, sent: 250.0, received: 0.0 };
    assert_eq!(now.flows, [flow]);
    assert!(now.memory.is_some_and(|bytes| 1 << 20 < bytes) && 0.0 < now.cpu, "{now:?}");
}

#[test]
fn a_metric_that_no_core_has_is_left_out_and_appears_with_the_metric() {
    let (metrics, mut sampler) = (Metrics::new("test"), Sampler::default());
    let take = |sampler: &mut Sampler| sampler.take(0, Duration::ZERO, metrics.recorder());
    take(&mut sampler);
    assert!(!take(&mut sampler).unwrap().0.counts.contains_key("missed"));
    let missed = || metrics::counter!("sloop_deadlines_total", "core" => "0", "outcome" => "missed");
    with_local_recorder(metrics.recorder(), missed).increment(7);
    assert_eq!(take(&mut sampler).unwrap().0.counts["missed"], 7);
}

#[test]
fn memory_is_bounded_and_a_clock_that_is_set_back_replaces_what_it_repeats() {
    let mut history = TimeSeries::default();
    (1..=1_000).for_each(|t| history.add((at(t), CurrentStats::default())));
    assert_eq!(history.since(0).count(), MAX_SAMPLES);
    assert_eq!(history.since(998).map(|sample| sample.t).collect::<Vec<_>>(), [999, 1_000]);
    history.add((at(900), CurrentStats::default()));
    assert_eq!(history.since(898).map(|sample| sample.t).collect::<Vec<_>>(), [899, 900]);
    (0..100).for_each(|t| history.add_events(t, vec!["n2 left".to_owned()]));
    assert_eq!(history.events.iter().map(|event| event.t).collect::<Vec<_>>(), (50..100).collect::<Vec<_>>());
}

#[tokio::test]
async fn what_happens_in_the_cluster_is_noted() {
    let (node, _) = testing::node(None);
    let (show, members) = watch::channel(node.snapshot.borrow().clone());
    let (past, mut history) = watch::channel(TimeSeries::default());
    let keeper = tokio::spawn(record(members, Arc::clone(node.metrics.recorder()), past));
    // The recorder has seen the first state of the cluster.
    tokio::task::yield_now().await;
    let mut view = (**node.snapshot.borrow().view.as_ref().unwrap()).clone();
    view.members.clear();
    show.send_replace(ClusterSnapshot { view: Some(Arc::new(view)), ..ClusterSnapshot::default() });
    let noted = history.wait_for(|history| history.events.iter().any(|event| event.text == "node-a left"));
    timeout(Duration::from_secs(10), noted).await.unwrap().unwrap();
    keeper.abort();
}

#[test]
fn each_change_of_the_cluster_is_told_once() {
    let seen = |layout, is_changing, nodes: &[(&str, bool)]| ClusterSummary {
        layout,
        is_changing,
        nodes: nodes.iter().map(|(name, is_down)| ((*name).to_owned(), *is_down)).collect(),
    };
    let calm = seen(2, false, &[("n1", false), ("n2", false), ("n3", true)]);
    assert_eq!(calm.events_since(&calm), Vec::<String>::new());
    let later = seen(2, true, &[("n2", true), ("n3", false), ("n4", false)]);
    assert_eq!(
        later.events_since(&calm),
        ["n1 left", "n2 went down", "n3 came back", "n4 joined", "Data began to move"]
    );
    assert_eq!(
        ClusterSummary { layout: 3, is_changing: false, ..later.clone() }.events_since(&later),
        ["Layout 3 is in force"]
    );
}
