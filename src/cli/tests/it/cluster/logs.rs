//! Nodes keep running when the disk for their logs is full.

use super::{seen, three};
use crate::harness::eventually;
use crate::logs::logging_to;

#[test]
fn nodes_that_cannot_log_keep_serving_when_another_is_killed() {
    let builders = [(); 3].map(|()| logging_to("/dev/full"));
    let [first, second, third] = three(&builders);
    first.put("k", "v");
    third.kill();
    eventually("the others see that it is down", || [&first, &second].iter().all(|node| seen(node).up == 2.0));
    for node in [&first, &second] {
        node.put("k", "w");
        assert_eq!(node.values("k"), ["w"]);
    }
}
