//! Requests, barriers and layout changes during a fault that does not end.

use super::check;

#[test]
fn writes_succeed_while_two_dead_replicas_are_removed() {
    check(
        "cluster nodes=5
         > put k 1 at replica1
         > kill replica2 replica3
         > wait 5s
         > admin remove replica2 at replica1
         > admin remove replica3 at replica1
         > put k 2 at replica1 -> written
         > hold transfers
         > admin commit at replica1
         > cut spare1 from spare2
         > wait 3s
         > put k 3 at replica1 -> written
         > put k 4 at spare1 -> written
         > put k 5 strict at replica1 -> 1 of 2 required
         > get k at spare2 -> 1 of 2 required
         > step at replica1 -> transfer
         > heal
         > release transfers
         > wait until quiescent
         > get k at spare2 -> found 4",
    );
}
