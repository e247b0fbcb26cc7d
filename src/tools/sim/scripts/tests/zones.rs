//! Writes in clusters with zones.

use super::check;

/// Three replicas, of which the first two share a zone.
const TWO_ZONES: &str = "cluster
    > admin zone replica3 b at replica1
    > admin commit at replica1
    > wait until quiescent";

/// Three zones with three nodes each, and one replica in each zone.
const THREE_ZONES: &str = "cluster nodes=9 rtt=4ms,4ms,4ms";

#[test]
fn write_waits_for_a_second_zone() {
    check(&format!(
        "{TWO_ZONES}
         > wait 6s
         > slow replica1 to replica3 by 200ms
         > put k 1 at replica1 -> 3 replicas 0 fallbacks 2 zones
         > put k 2 q=1 as-sibling at replica1 -> 1 replicas
         > admin weight replica2 2 at replica1
         > admin commit at replica1 at once
         > wait until replica1 is at write
         > put k 3 strict at replica1 -> 3 replicas 0 fallbacks 2 zones"
    ));
}

#[test]
fn slow_forwarded_request_does_not_excuse_a_zone() {
    // replica3 is alone in its zone. It is healthy, but the read that it coordinates for spare1 waits for replica2.
    for timeout in [1_000, 5_000] {
        for name in ["a", "b", "c", "d"] {
            check(&format!(
                "cluster nodes=4
                 > admin zone replica3 b at replica1
                 > admin commit at replica1
                 > wait until quiescent
                 > pause replica2
                 > get k q=3 strict ms={timeout} by ann at spare1 async
                 > wait 2s
                 > slow spare1 to replica3 by 10ms
                 > put {name} 1 at spare1 -> 2 zones"
            ));
        }
    }
}

#[test]
fn write_succeeds_without_a_second_zone() {
    for fault in ["kill replica3", "pause replica3"] {
        check(&format!(
            "{TWO_ZONES}
             > {fault}
             > put k 1 ms=100 at replica1 async
             > put j 2 by ann at replica1 async
             > wait 600ms
             > kill replica1
             > await client -> written
             > await ann -> written"
        ));
    }
}

#[test]
fn fallback_comes_from_the_zone_of_its_replica() {
    for fault in ["kill replica3", "pause replica3"] {
        check(&format!(
            "{THREE_ZONES}
             > {fault}
             > put k 1 q=3 at replica1 -> 2 replicas 1 fallbacks 3 zones"
        ));
    }
}

#[test]
fn local_fallback_does_not_complete_the_quorum() {
    check(&format!(
        "{THREE_ZONES}
         > cut the region of replica3
         > wait 5s
         > put k 1 at replica1 -> 2 replicas 1 fallbacks 2 zones"
    ));
}

#[test]
fn isolated_zone_stays_writable() {
    check(&format!(
        "{THREE_ZONES}
         > cut the region of replica1
         > put k 1 ms=400 at replica1 -> written
         > wait 5s
         > put k 2 ms=20 at replica1 -> written"
    ));
}

#[test]
fn write_finds_a_zone_without_replicas() {
    check(
        "cluster nodes=9 n=2 rtt=4ms,4ms,4ms
         > cut the region of replica2
         > wait 5s
         > put k 1 at replica1 -> 2 zones",
    );
}
