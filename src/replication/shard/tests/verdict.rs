//! Tests of the verdict on a peer.

use sloop_wire::timeouts::PING_TIMEOUT;

use super::*;
use crate::peer::RpcError;
use crate::ring::{Liveness, Member};
use crate::state::verdict::Verdict;

const PEER: NodeId = NodeId(7);

fn state_with_peer(liveness: Liveness) -> ShardState {
    let mut config = config(1, vec![]);
    let members = &mut Arc::make_mut(&mut config.view).members;
    members.push(Member { node: PEER, liveness, ..members[0].clone() });
    members.sort_by_key(|member| member.node);
    ShardState::new(Now::default(), config)
}

/// Returns the verdicts after a ping is sent, is late, has timed out, and is lost with its link.
fn verdicts(liveness: Liveness) -> Vec<Verdict> {
    let mut state = state_with_peer(liveness);
    state.ping(Partition(0), PEER);
    let Some(&Effect::PeerRequest { id, .. }) = state.effects.last() else { panic!("no ping") };
    let mut verdicts = vec![state.verdict(Partition(0), PEER)];
    for _ in 0..2 {
        state.now.instant = state.now.instant + PING_TIMEOUT / 2;
        verdicts.push(state.verdict(Partition(0), PEER));
    }
    state.complete_rpc(id, &Err(RpcError::Lost));
    verdicts.push(state.verdict(Partition(0), PEER));
    assert_eq!(state.node_verdict(PEER), verdicts[3]);
    verdicts
}

#[test]
fn verdict_worsens_with_the_evidence() {
    assert_eq!(verdicts(Liveness::Up), [Verdict::Healthy, Verdict::Late, Verdict::Silent, Verdict::Unreachable]);
}

#[test]
fn gossip_counts_once_other_evidence_agrees() {
    assert_eq!(verdicts(Liveness::Down), [Verdict::Healthy, Verdict::Down, Verdict::Down, Verdict::Down]);
}

#[test]
fn bulk_request_waits_while_the_link_is_up() {
    let verdicts = verdicts(Liveness::Up).into_iter().map(|verdict| verdict.unless_bulk(true));
    assert!(verdicts.eq([Verdict::Healthy, Verdict::Healthy, Verdict::Healthy, Verdict::Unreachable]));
}
