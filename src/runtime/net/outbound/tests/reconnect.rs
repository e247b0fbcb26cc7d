//! Tests of dialing and reconnect backoff, on a simulated clock.

use metrics::NoopRecorder;

use super::*;

struct TestPool {
    links: LinkPool,
    dial_requests: flume::Receiver<DialRequest>,
    metrics: WorkerMetrics,
    now: Instant,
}

impl TestPool {
    fn new(seed: u64) -> TestPool {
        let (dial_request, dial_requests) = flume::unbounded();
        let links = LinkPool::new(CoreId(3), dial_request, 1024 * 1024, seed);
        TestPool {
            links,
            dial_requests,
            metrics: WorkerMetrics::new(Arc::new(NoopRecorder), CoreId(3)),
            now: Instant(0),
        }
    }

    fn set_members(&mut self, others: &[(&str, SocketAddr, ShardMap)]) {
        self.set_view(&view(others));
    }

    fn set_view(&mut self, view: &View) {
        assert!(self.links.on_view(self.now, view, &self.metrics).is_empty());
    }

    fn dial_requests(&self) -> Vec<DialRequest> {
        self.dial_requests.try_iter().collect()
    }

    fn fail(&mut self, dial_request: &DialRequest) {
        let to = (dial_request.node, dial_request.core);
        assert!(self.links.is_dialing(to, dial_request.attempt));
        self.links.on_failed(self.now, to);
    }

    /// Advances the clock until the next dial request, and returns the elapsed time and the request.
    fn wait(&mut self) -> (Duration, DialRequest) {
        let begun = self.now;
        loop {
            self.links.on_tick(self.now, |_| (Health::Healthy, Duration::ZERO));
            if let [dial_request] = &self.dial_requests()[..] {
                return (self.now.since(begun), dial_request.clone());
            }
            self.now = self.now + Duration::from_millis(1);
            assert!(self.now.since(begun) < TIMEOUT, "it never wishes again");
        }
    }
}

#[test]
fn every_peer_core_is_dialed_eagerly() {
    let mut table = TestPool::new(1);
    table.set_members(&[
        ("node-b", unused_address(), ShardMap { count: 3, salt: 7 }),
        ("node-c", unused_address(), ONE_CORE),
    ]);
    let mut wished: Vec<_> = table
        .dial_requests()
        .into_iter()
        .map(|dial_request| (dial_request.from, dial_request.node, dial_request.core))
        .collect();
    wished.sort_unstable();
    let mut expected: Vec<_> = (0..3).map(|core| (CoreId(3), node_b(), CoreId(core))).collect();
    expected.push((CoreId(3), NodeId::from_name("node-c"), CoreId(0)));
    expected.sort_unstable();
    assert_eq!(wished, expected);

    table.set_members(&[
        ("node-b", unused_address(), ShardMap { count: 3, salt: 7 }),
        ("node-c", unused_address(), ONE_CORE),
    ]);
    assert_eq!(table.dial_requests(), [], "nothing is dialed twice");
    table.set_members(&[("node-b", unused_address(), ShardMap { count: 3, salt: 8 })]);
    assert_eq!(table.dial_requests().len(), 3, "one that was started anew with another salt is another");
}

#[test]
fn failed_dials_back_off_with_jitter() {
    let mut seen = vec![];
    for seed in 0..8 {
        let mut table = TestPool::new(seed);
        table.set_members(&[("node-b", unused_address(), ONE_CORE)]);
        let mut dial_request = table.dial_requests().remove(0);
        let mut waits = vec![];
        for failures in 1..=10 {
            table.fail(&dial_request);
            let wait;
            (wait, dial_request) = table.wait();
            assert_eq!(dial_request.failures, failures);
            let longest = (MIN_BACKOFF * 2 * 2_u32.pow(failures - 1)).min(MAX_BACKOFF);
            assert!((longest / 2..=longest + Duration::from_millis(1)).contains(&wait), "{wait:?} after {failures}");
            waits.push(wait);
        }
        assert!(MAX_BACKOFF / 2 <= waits[9] && waits[0] < 2 * MIN_BACKOFF + Duration::from_millis(1));
        seen.push(waits);
    }
    seen.sort_unstable();
    seen.dedup();
    assert_eq!(seen.len(), 8, "no two cores wait alike");
}

#[test]
fn unanswered_dial_times_out_and_is_retried() {
    let mut table = TestPool::new(1);
    table.set_members(&[("node-b", unused_address(), ONE_CORE)]);
    let first = table.dial_requests().remove(0);
    let (wait, second) = table.wait();
    assert!(DIAL_TIMEOUT <= wait && wait < DIAL_TIMEOUT + MAX_BACKOFF);
    assert!(!table.links.is_dialing((first.node, first.core), first.attempt));
    assert!(table.links.is_dialing((second.node, second.core), second.attempt));
}

#[test]
fn recovered_peer_is_dialed_immediately() {
    let mut table = TestPool::new(1);
    let shown = |liveness| {
        let mut view = View::clone(&view(&[("node-b", unused_address(), ONE_CORE)]));
        view.members.iter_mut().filter(|member| member.node == node_b()).for_each(|member| member.liveness = liveness);
        view
    };
    table.set_view(&shown(Liveness::Up));
    let mut dial_request = table.dial_requests().remove(0);
    for _ in 0..8 {
        table.fail(&dial_request);
        dial_request = table.wait().1;
    }
    table.fail(&dial_request);
    table.set_view(&shown(Liveness::Suspect));
    table.set_view(&shown(Liveness::Down));
    assert_eq!(table.dial_requests(), []);
    table.set_view(&shown(Liveness::Up));
    let dial_request = table.dial_requests().remove(0);
    assert_eq!(dial_request.failures, 0);
    table.fail(&dial_request);
    assert!(table.wait().0 <= 2 * MIN_BACKOFF, "its waits begin anew");
}

#[test]
fn removed_member_is_no_longer_dialed() {
    let mut table = TestPool::new(1);
    table.set_members(&[("node-b", unused_address(), ONE_CORE), ("node-c", unused_address(), ONE_CORE)]);
    for dial_request in table.dial_requests() {
        table.fail(&dial_request);
    }
    table.set_members(&[]);
    table.now = table.now + TIMEOUT;
    table.links.on_tick(table.now, |_| (Health::Healthy, Duration::ZERO));
    assert_eq!(table.dial_requests(), []);
    assert!(table.links.due.is_empty() && table.links.peers.is_empty());
}

#[test]
fn metric_labels_are_bounded() {
    let mut table = TestPool::new(1);
    for n in 0..MAX_PEER_LABELS + 50 {
        let name = format!("node-{n}");
        table.set_members(&[(&name, unused_address(), ONE_CORE)]);
    }
    assert!(table.links.metrics_by_name.len() <= MAX_PEER_LABELS + 1);
}

#[test]
fn inbound_connection_shortens_backoff() {
    let mut table = TestPool::new(1);
    table.set_members(&[("node-b", unused_address(), ONE_CORE)]);
    assert!(table.links.states().eq([(node_b(), LinkState::Connecting)]));
    let mut dial_request = table.dial_requests().remove(0);
    for _ in 0..8 {
        table.fail(&dial_request);
        dial_request = table.wait().1;
    }
    table.fail(&dial_request);
    assert!(table.links.states().eq([(node_b(), LinkState::Disconnected)]));

    table.links.on_accepted(table.now, node_b());
    assert_eq!(table.wait().0, MIN_BACKOFF);
}
