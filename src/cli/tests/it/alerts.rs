//! Checks the metrics behind the alerts in docs/operating/monitoring.md, under the faults that should trigger them.

use crate::harness::{NodeBuilder, eventually};
use crate::machine::require_root;
use crate::settings::seeded_rng;

#[test]
#[ignore = "needs root"]
fn metrics_report_full_data_disk() {
    require_root();
    let builder = NodeBuilder::new();
    let data = builder.data_dir();
    let dir = data.parent().unwrap().to_str().unwrap();
    let mount = "mount -t tmpfs -o size=96M none \"$0\" && exec \"$@\"";
    let builder = builder.with_wrapper(&["unshare", "-m", "sh", "-c", mount, dir]);
    let node = builder.start_with(&["--cores", "1", "--memory", "96MiB"]);
    let free = || node.metric("sloop_data_disk_writable_bytes") / node.metric("sloop_data_disk_size_bytes");
    eventually("the disk is measured", || free() > 0.5);

    let raw = [("Content-Type", "application/octet-stream")];
    let mut rng = seeded_rng();
    let mut put = |n: u32| {
        let value: Vec<u8> = (0..1 << 17).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        node.request("PUT", &format!("/kv/{n}"), &raw, &value).status
    };
    let mut n = 0;
    // While the disk is slow, some writes are rejected as overloaded.
    eventually("the disk is full", || {
        n += 1;
        put(n) == 507
    });
    eventually("no space is left for puts", || free() == 0.0);
}
