//! When the core connects, on a clock of the test.

use metrics::NoopRecorder;

use super::*;

struct Table {
    links: Links,
    dial_requests: flume::Receiver<DialRequest>,
    metrics: CoreMetrics,
    now: Instant,
}

impl Table {
    fn new(seed: u64) -> Table {
        let (dial_request, dial_requests) = flume::unbounded();
        let links = Links::new(CoreId(3), dial_request, 1024 * 1024, seed);
        Table { links, dial_requests, metrics: CoreMetrics::new(Arc::new(NoopRecorder), CoreId(3)), now: Instant(0) }
    }

    fn see(&mut self, others: &[(&str, SocketAddr, ShardMap)]) {
        self.see_view(&view(others));
    }

    fn see_view(&mut self, view: &View) {
        assert!(self.links.on_view(self.now, view, &self.metrics).is_empty());
    }

    fn dial_requests(&self) -> Vec<DialRequest> {
        self.dial_requests.try_iter().collect()
    }

    fn fail(&mut self, dial_request: &DialRequest) {
        let to = (dial_request.node, dial_request.core);
        assert!(self.links.waits_for(to, dial_request.attempt));
        self.links.on_failed(self.now, to);
    }

    /// The next dial request, and the pause before it.
    fn wait(&mut self) -> (Duration, DialRequest) {
        let begun = self.now;
        loop {
            self.links.on_tick(self.now, |_| (Health::Healthy, Duration::ZERO));
            if let [dial_request] = &self.dial_requests()[..] {
                return (self.now.since(begun), dial_request.clone());
            }
            self.now = self.now + Duration::from_millis(1);
            assert!(self.now.since(begun) < LIMIT, "it never wishes again");
        }
    }
}

#[test]
fn all_cores_of_all_others_are_dialed_ahead() {
    let mut table = Table::new(1);
    table.see(&[("node-b", nowhere(), ShardMap { count: 3, salt: 7 }), ("node-c", nowhere(), ONE_CORE)]);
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

    table.see(&[("node-b", nowhere(), ShardMap { count: 3, salt: 7 }), ("node-c", nowhere(), ONE_CORE)]);
    assert_eq!(table.dial_requests(), [], "nothing is dialed twice");
    table.see(&[("node-b", nowhere(), ShardMap { count: 3, salt: 8 })]);
    assert_eq!(table.dial_requests().len(), 3, "one that was started anew with another salt is another");
}

#[test]
fn tries_that_fail_are_repeated_after_longer_waits_with_jitter() {
    let mut seen = vec![];
    for seed in 0..8 {
        let mut table = Table::new(seed);
        table.see(&[("node-b", nowhere(), ONE_CORE)]);
        let mut dial_request = table.dial_requests().remove(0);
        let mut waits = vec![];
        for failures in 1..=10 {
            table.fail(&dial_request);
            let wait;
            (wait, dial_request) = table.wait();
            assert_eq!(dial_request.failures, failures);
            let longest = (BACKOFF_MIN * 2 * 2_u32.pow(failures - 1)).min(BACKOFF_MAX);
            assert!((longest / 2..=longest + Duration::from_millis(1)).contains(&wait), "{wait:?} after {failures}");
            waits.push(wait);
        }
        assert!(BACKOFF_MAX / 2 <= waits[9] && waits[0] < 2 * BACKOFF_MIN + Duration::from_millis(1));
        seen.push(waits);
    }
    seen.sort_unstable();
    seen.dedup();
    assert_eq!(seen.len(), 8, "no two cores wait alike");
}

#[test]
fn a_wish_that_nobody_answers_is_given_up_and_made_again() {
    let mut table = Table::new(1);
    table.see(&[("node-b", nowhere(), ONE_CORE)]);
    let first = table.dial_requests().remove(0);
    let (wait, second) = table.wait();
    assert!(DIAL_MAX <= wait && wait < DIAL_MAX + BACKOFF_MAX);
    assert!(!table.links.waits_for((first.node, first.core), first.attempt));
    assert!(table.links.waits_for((second.node, second.core), second.attempt));
}

#[test]
fn a_peer_that_is_back_is_dialed_at_once() {
    let mut table = Table::new(1);
    let shown = |liveness| {
        let mut view = View::clone(&view(&[("node-b", nowhere(), ONE_CORE)]));
        view.members.iter_mut().filter(|member| member.node == node_b()).for_each(|member| member.liveness = liveness);
        view
    };
    table.see_view(&shown(Liveness::Up));
    let mut dial_request = table.dial_requests().remove(0);
    for _ in 0..8 {
        table.fail(&dial_request);
        dial_request = table.wait().1;
    }
    table.fail(&dial_request);
    table.see_view(&shown(Liveness::Suspect));
    table.see_view(&shown(Liveness::Down));
    assert_eq!(table.dial_requests(), []);
    table.see_view(&shown(Liveness::Up));
    let dial_request = table.dial_requests().remove(0);
    assert_eq!(dial_request.failures, 0);
    table.fail(&dial_request);
    assert!(table.wait().0 <= 2 * BACKOFF_MIN, "its waits begin anew");
}

#[test]
fn a_member_that_leaves_is_dialed_no_more() {
    let mut table = Table::new(1);
    table.see(&[("node-b", nowhere(), ONE_CORE), ("node-c", nowhere(), ONE_CORE)]);
    for dial_request in table.dial_requests() {
        table.fail(&dial_request);
    }
    table.see(&[]);
    table.now = table.now + LIMIT;
    table.links.on_tick(table.now, |_| (Health::Healthy, Duration::ZERO));
    assert_eq!(table.dial_requests(), []);
    assert!(table.links.due.is_empty() && table.links.peers.is_empty());
}

#[test]
fn names_that_are_counted_are_bounded() {
    let mut table = Table::new(1);
    for n in 0..NAMES_MAX + 50 {
        let name = format!("node-{n}");
        table.see(&[(&name, nowhere(), ONE_CORE)]);
    }
    assert!(table.links.counted.len() <= NAMES_MAX + 1);
}

#[test]
fn a_connection_from_a_peer_cuts_the_backoff_short() {
    let mut table = Table::new(1);
    table.see(&[("node-b", nowhere(), ONE_CORE)]);
    assert!(table.links.states().eq([(node_b(), LinkState::Connecting)]));
    let mut dial_request = table.dial_requests().remove(0);
    for _ in 0..8 {
        table.fail(&dial_request);
        dial_request = table.wait().1;
    }
    table.fail(&dial_request);
    assert!(table.links.states().eq([(node_b(), LinkState::Disconnected)]));

    table.links.on_accepted(table.now, node_b());
    assert_eq!(table.wait().0, BACKOFF_MIN);
}
