//! Linearizable writes on a node that reaches no other replica.

use sloop_wire::timeouts::BYPASS_DELAY;

use super::*;
use crate::admission::MIN_WINDOW;
use crate::limits::ROUTE_RETRY_DELAY;
use crate::peer::RpcError;
use crate::ring::{LayoutNode, ReplicationConfig};

fn disconnected_shard() -> Shard {
    let views = ["node-a", "node-b", "node-c"].map(|name| View::standalone(name, ShardMap { count: 1, salt: 0 }, 16));
    let mut nodes: Vec<LayoutNode> = views.iter().map(|view| view.layout.nodes()[0].clone()).collect();
    nodes.sort_by_key(|node| node.id);
    let mut members: Vec<_> = views.iter().map(|view| view.members[0].clone()).collect();
    members.sort_by_key(|member| member.node);
    let layout = Arc::new(views[0].layout.next(nodes, ReplicationConfig { n: 3, r: 2, w: 2 }));
    let view = View { layout, members, epoch: 1, ..views[0].clone() };
    Shard::new(Instant(0), ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view))
}

#[test]
fn client_that_cannot_fail_over_waits_for_a_majority_without_delaying_others() {
    let mut shard = disconnected_shard();
    let write = |id: u64, now, can_fail_over| {
        let arrival = Arrival { can_fail_over, ..Arrival::fresh(now, 2 * DEFAULT_TIMEOUT) };
        Input::Request { id: RequestId(id), tenant: Tenant::SOLE, request: put("=a", "v"), arrival }
    };
    let mut inputs: Vec<Input> = (0..MIN_WINDOW).map(|id| write(id, Instant(0), false)).collect();
    let mut failed_after = BTreeMap::new();
    let mut now = Now { instant: Instant(0), wall: WallTime(1) };
    let impatient_at = Instant(0) + 50 * ROUTE_RETRY_DELAY;
    while now.instant <= Instant(0) + DEFAULT_TIMEOUT + ROUTE_RETRY_DELAY {
        if now.instant == impatient_at {
            inputs.push(write(MIN_WINDOW, impatient_at, true));
        }
        inputs.extend([Input::Timers, Input::Tick]);
        while let Some(input) = inputs.pop() {
            let mut effects = Effects::new();
            shard.handle(now, input, &mut Uncached::default(), &mut effects);
            for effect in effects {
                match effect {
                    Effect::PeerRequest { id, .. } => {
                        inputs.push(Input::PeerResponse { request: id, response: Err(RpcError::NotConnected) });
                    }
                    Effect::Reply { id, outcome } => {
                        assert!(matches!(outcome, Err(ServerError::NoMajority { .. })), "{outcome:?}");
                        failed_after.insert(id.0, now.instant.since(Instant(0)));
                    }
                    _ => {}
                }
            }
        }
        now.instant = now.instant + ROUTE_RETRY_DELAY;
    }
    assert!(failed_after[&MIN_WINDOW] < impatient_at.since(Instant(0)) + 2 * BYPASS_DELAY, "{failed_after:?}");
    assert!((0..MIN_WINDOW).all(|id| failed_after[&id] >= DEFAULT_TIMEOUT), "{failed_after:?}");
}
