//! Decodes arbitrary cursors of the change feed. One that is accepted must survive a round trip.
#![cfg_attr(fuzzing, no_main)]

use sloop_fuzz::fuzz_target;
use sloop_replication::changes::ChangeCursor;
use sloop_wire::types::ClusterId;

const CLUSTER: ClusterId = ClusterId(7);

fuzz_target!(|data: &[u8]| {
    // A valid checksum, cluster and prefix let the input reach the rest of the decoder.
    let body = [&[1], &7_u64.to_le_bytes()[..], &seahash::hash(b"").to_le_bytes(), data].concat();
    for text in [String::from_utf8_lossy(data).into_owned(), ChangeCursor::seal(0, body)] {
        if let Ok(cursor) = ChangeCursor::decode(&text, CLUSTER, b"") {
            assert_eq!(ChangeCursor::decode(&cursor.encode(CLUSTER, b""), CLUSTER, b""), Ok(cursor));
        }
    }
});
