//! Tests of the two lanes of a link, and of stall detection.

use sloop_replication::codec::peer::{Probe, encode_peer_request, encode_probe};

use super::workers::Pair;
use super::*;

const PROBE: Probe = Probe { is_bulk: false, is_padded: false, sent_at_ms: 0 };

impl TestWorker {
    /// Reads what has arrived on the link as if the time were `now`, and then checks the link. The worker's own clock
    /// stays behind, so a slow test thread makes no difference.
    fn check_link_at(&mut self, link: &Link, now: Instant) {
        for lane in Lane::ALL {
            link.stream(lane).on_readable(true);
            while link.stream(lane).receive(now, &mut [0; 16 * 1024]).unwrap() > 0 {}
            assert!(link.next_response(now, lane).unwrap().is_none());
        }
        self.worker.links.on_tick(now, |_| (Health::Healthy, Duration::ZERO));
        self.worker.links.flush();
    }
}

impl TestSocket {
    /// Echoes the probes that have arrived, and skips requests.
    fn echo_probes(&mut self) {
        while let Some((id, is_probe)) = self.read_frame(MAX_PEER_FRAME_BYTES, |frame| (frame.id, is_probe(&frame))) {
            if is_probe {
                self.send_probe(id);
            }
        }
    }

    fn send_probe(&mut self, id: CorrelationId) {
        let mut out = BytesMut::new();
        encode_probe(&mut out, id, PROBE);
        self.write(&out);
    }
}

#[test]
fn small_request_overtakes_a_blocked_large_one() {
    let (mut node, mut peer) = TestWorker::linked();
    node.send_request(1, merge(10 * 1024 * 1024));
    node.send_request(2, fetch());

    let requests = peer.requests.receive(&mut node, 1);
    peer.requests.respond(requests[0].0, &PeerResponse::DigestMatch);
    assert_eq!(node.receive(1), [(2, Ok(PeerResponse::DigestMatch))]);
    assert!(node.link().stream(Lane::Bulk).unsent_bytes() > 0);
}

#[test]
fn small_response_overtakes_a_large_one() {
    let mut pair = Pair::new();
    pair.run_until("the lanes are paired", |pair| pair.requester.link().is_verified());
    pair.requester.send_request(1, fetch());
    pair.requester.send_request(2, fetch());
    let mut requests = vec![];
    pair.run_until("both requests arrive", |pair| {
        requests.extend(pair.responder.take_requests());
        requests.len() == 2
    });

    pair.responder.respond(requests[0].0, found(3_000_000));
    pair.responder.respond(requests[1].0, found(10));
    let mut completed = vec![];
    pair.run_until("both requests complete", |pair| {
        completed.extend(pair.requester.take_completions());
        completed.len() == 2
    });
    assert!(completed == [(2, Ok(found(10))), (1, Ok(found(3_000_000)))]);
}

#[test]
fn link_times_out_only_without_progress() {
    let (mut node, mut peer) = TestWorker::linked();
    node.worker.links.stall_timeout = LINK_TIMEOUT;
    node.request_within(1, merge(10 * 1024 * 1024), Duration::from_millis(1));
    let (link, start) = (node.link(), node.worker.instant());
    let at = |seconds| start + Duration::from_secs(seconds);

    for second in 1..=60 {
        peer.requests.echo_probes();
        peer.bulk.send_probe(CorrelationId::NONE);
        node.check_link_at(&link, at(second));
        assert!(!link.is_closed(), "the peer is still receiving after {second} s");
    }
    for second in 61..=63 {
        assert!(!link.is_closed(), "after {second} s");
        peer.requests.echo_probes();
        node.check_link_at(&link, at(second));
    }
    assert!(link.is_closed(), "the bulk lane has stalled, although the other one works");
    assert_eq!(node.receive(1), [(1, Err(RpcError::Lost))]);

    node.worker.links.dial_now(at(63), node_b());
    let dial_request = node.dial_request();
    let _peer = node.connect(&dial_request);
    assert!(node.worker.links.states().eq([(node_b(), LinkState::Stalled)]), "until the probes are echoed");
}

#[test]
fn request_to_paused_peer_is_lost() {
    let (mut node, mut peer) = TestWorker::linked();
    node.run_until("the probes are echoed", |node| {
        peer.requests.echo_probes();
        peer.bulk.echo_probes();
        node.link().is_verified()
    });
    node.worker.links.stall_timeout = LINK_TIMEOUT;
    node.send_request(1, fetch());
    let (link, start) = (node.link(), node.worker.instant());

    for (millis, is_closed) in [(500, false), (2_500, false), (2_750, true)] {
        node.check_link_at(&link, start + Duration::from_millis(millis));
        assert_eq!(link.is_closed(), is_closed, "after {millis} ms");
    }
    assert_eq!(node.receive(1), [(1, Err(RpcError::Lost))]);
}

#[test]
fn receiver_reports_progress_while_waiting_for_memory() {
    let mut node = TestWorker::with_request_memory(100_000).intercepting();
    let mut peers = [0, 1].map(|_| node.accept(peer_caller(node_b())));
    let mut out = BytesMut::new();
    encode_peer_request(&mut out, CorrelationId(1), SENDER, 1_500, &merge(90_000)).unwrap();
    for peer in &mut peers {
        peer.write(&out[..1_000]);
    }

    // One frame is arriving, and the other one waits for the memory that the first holds.
    let mut reports = [0, 0];
    node.run_until("one peer gets a report, and the other keeps getting them", |node| {
        node.connections.tick(&mut node.worker);
        for (peer, reports) in peers.iter_mut().zip(&mut reports) {
            let is_report = |frame: Frame<'_>| is_probe(&frame) && frame.id == CorrelationId::NONE;
            *reports += u32::from(peer.read_frame(MAX_PEER_FRAME_BYTES, is_report) == Some(true));
        }
        reports.iter().sum::<u32>() >= 4
    });
    assert_eq!(reports.iter().min(), Some(&1), "no bytes have arrived since the first report");
}

#[test]
fn idle_worker_learns_that_its_clock_has_stood_still() {
    let mut pair = Pair::new();
    let (link, lane) = (pair.requester.link(), Lane::Requests);
    // Only the first of the padded probes is still due, and it takes the other lane.
    pair.requester.worker.links.probe_interval = 2 * TIMEOUT;
    pair.run_until("the probes are echoed", |_| link.is_verified());

    // After a probe from a clock that is an hour ahead, the worker's own clock seems to have lost that hour.
    let (now, lost) = (pair.requester.worker.instant(), Duration::from_hours(1));
    let links = &mut pair.requester.worker.links;
    let mut ahead = links.pauses;
    ahead.suspended_for += lost;
    links.on_buffered(&link, link.enqueue_probe(now, &ahead, lane, false));
    links.flush();
    pair.responder.run_until("that probe is echoed", |_| {
        link.stream(lane).on_readable(true);
        link.stream(lane).receive(now, &mut [0; 1024]).unwrap();
        link.next_response(now, lane).unwrap().is_none() && link.take_probe_read_at_ms().is_some()
    });

    pair.run_until("the send times catch up", |pair| {
        pair.requester.worker.on_tick();
        pair.requester.worker.links.pauses.suspended_for > lost - TIMEOUT
    });
    assert!(pair.requester.worker.links.pauses.suspended_for < lost + TIMEOUT);
}
