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
    /// Creates a pool whose only peer is `node-b`, and returns its first dial request.
    fn dialing(seed: u64) -> (TestPool, DialRequest) {
        let mut pool = TestPool::new(seed);
        pool.set_members(&[("node-b", unused_address(), ONE_CORE)]);
        let request = pool.dial_requests().remove(0);
        (pool, request)
    }

    fn new(seed: u64) -> TestPool {
        let (sender, dial_requests) = flume::unbounded();
        let links = LinkPool::new(CoreId(3), sender, 1024 * 1024, seed);
        let metrics = WorkerMetrics::new(Arc::new(NoopRecorder), CoreId(3));
        TestPool { links, dial_requests, metrics, now: Instant(0) }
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

    fn fail(&mut self, request: &DialRequest) {
        assert!(self.links.is_dialing(request.node, request.attempt));
        self.links.on_dial_failed(request.node);
    }

    /// Fails nine attempts in a row, which brings the backoff to its maximum.
    fn fail_repeatedly(&mut self, mut request: DialRequest) {
        for _ in 0..8 {
            self.fail(&request);
            request = self.wait().1;
        }
        self.fail(&request);
    }

    /// Advances the clock until the next dial request, and returns the elapsed time and the request.
    fn wait(&mut self) -> (Duration, DialRequest) {
        let started_at = self.now;
        loop {
            self.links.on_tick(self.now, |_| (Health::Healthy, Duration::ZERO));
            if let [request] = &self.dial_requests()[..] {
                return (self.now.since(started_at), request.clone());
            }
            self.now = self.now + Duration::from_millis(1);
            assert!(self.now.since(started_at) < TIMEOUT, "the link is never redialed");
        }
    }
}

#[test]
fn every_peer_is_dialed_eagerly() {
    let mut pool = TestPool::new(1);
    let members =
        [("node-b", unused_address(), ShardMap { count: 2, salt: 7 }), ("node-c", unused_address(), ONE_CORE)];
    pool.set_members(&members);
    let mut dialed: Vec<_> = pool.dial_requests().iter().map(|dial| (dial.from, dial.node, dial.core)).collect();
    dialed.sort_unstable();
    let mut expected = [(CoreId(3), node_b(), CoreId(1)), (CoreId(3), NodeId::from_name("node-c"), CoreId(0))];
    expected.sort_unstable();
    assert_eq!(dialed, expected);

    pool.set_members(&members);
    assert_eq!(pool.dial_requests(), [], "nothing is dialed twice");
    pool.set_members(&[("node-b", unused_address(), ShardMap { count: 2, salt: 8 })]);
    assert_eq!(pool.dial_requests().len(), 1, "a peer that restarts with another salt is redialed");
    pool.set_members(&[("node-b", unused_address(), ShardMap { count: 64, salt: 8 })]);
    assert_eq!(pool.dial_requests().len(), 1, "a large peer gets one link");
}

#[test]
fn failed_dials_back_off_with_jitter() {
    let mut seen = vec![];
    for seed in 0..8 {
        let (mut pool, mut request) = TestPool::dialing(seed);
        let mut waits = vec![];
        for failures in 1..=10 {
            pool.fail(&request);
            let (wait, next) = pool.wait();
            request = next;
            assert_eq!(request.failures, failures);
            let max_backoff = (DIAL_BACKOFF.min * 2_u32.pow(failures - 1)).min(DIAL_BACKOFF.max);
            assert!(
                (max_backoff / 2..=max_backoff + Duration::from_millis(1)).contains(&wait),
                "{wait:?} after {failures}"
            );
            waits.push(wait);
        }
        assert!(DIAL_BACKOFF.max / 2 <= waits[9] && waits[0] < DIAL_BACKOFF.min + Duration::from_millis(1));
        seen.push(waits);
    }
    seen.sort_unstable();
    seen.dedup();
    assert_eq!(seen.len(), 8, "each seed gives different jitter");
}

#[test]
fn unanswered_dial_times_out_and_is_retried() {
    let (mut pool, first) = TestPool::dialing(1);
    let (wait, second) = pool.wait();
    assert!(wait >= DIAL_TIMEOUT && wait < DIAL_TIMEOUT + DIAL_BACKOFF.max);
    assert!(!pool.links.is_dialing(first.node, first.attempt));
    assert!(pool.links.is_dialing(second.node, second.attempt));
}

#[test]
fn stuck_handshake_and_backoff_take_less_than_five_seconds() {
    for is_reported in [true, false] {
        let (mut pool, request) = TestPool::dialing(1);
        pool.fail_repeatedly(request);
        let (_, stuck) = pool.wait();
        let healed_at = pool.now;
        if is_reported {
            pool.now = pool.now + Duration::from_secs(4);
            pool.fail(&stuck);
        }
        pool.wait();
        let outage = pool.now.since(healed_at);
        assert!(outage < Duration::from_secs(5), "{outage:?}, reported: {is_reported}");
    }
}

#[test]
fn recovered_peer_is_dialed_immediately() {
    let (mut pool, request) = TestPool::dialing(1);
    let view_with = |liveness| {
        let mut view = View::clone(&view(&[("node-b", unused_address(), ONE_CORE)]));
        view.members.iter_mut().find(|member| member.node == node_b()).unwrap().liveness = liveness;
        view
    };
    pool.fail_repeatedly(request);
    pool.set_view(&view_with(Liveness::Suspect));
    pool.set_view(&view_with(Liveness::Down));
    assert_eq!(pool.dial_requests(), []);
    pool.set_view(&view_with(Liveness::Up));
    let request = pool.dial_requests().remove(0);
    assert_eq!(request.failures, 0);
    pool.fail(&request);
    assert!(pool.wait().0 <= DIAL_BACKOFF.min, "the backoff is reset");
}

#[test]
fn removed_member_is_no_longer_dialed() {
    let mut pool = TestPool::new(1);
    pool.set_members(&[("node-b", unused_address(), ONE_CORE), ("node-c", unused_address(), ONE_CORE)]);
    for request in pool.dial_requests() {
        pool.fail(&request);
    }
    pool.set_members(&[]);
    pool.now = pool.now + TIMEOUT;
    pool.links.on_tick(pool.now, |_| (Health::Healthy, Duration::ZERO));
    assert_eq!(pool.dial_requests(), []);
    assert!(pool.links.due.is_empty() && pool.links.peers.is_empty());
}

#[test]
fn metric_labels_are_bounded() {
    let mut pool = TestPool::new(1);
    for n in 0..MAX_PEER_LABELS + 50 {
        let name = format!("node-{n}");
        pool.set_members(&[(&name, unused_address(), ONE_CORE)]);
    }
    assert!(pool.links.metrics_by_name.len() <= MAX_PEER_LABELS + 1);
}

#[test]
fn inbound_connection_shortens_backoff() {
    let (mut pool, request) = TestPool::dialing(1);
    assert!(pool.links.states().eq([(node_b(), LinkState::Connecting)]));
    pool.fail_repeatedly(request);
    assert!(pool.links.states().eq([(node_b(), LinkState::Disconnected)]));

    pool.links.on_accepted(pool.now, node_b());
    assert_eq!(pool.wait().0, DIAL_BACKOFF.min / 2);
}
