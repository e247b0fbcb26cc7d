//! Clusters of real processes, and the effects of faults on their clients.
//!
//! With `--nocapture` the tests print latencies, but only the timing tests put limits on them.
//! docs/internals/testing.md lists the settings for the duration and the number of faults.

mod abandoned;
mod anti_entropy;
mod backup;
mod bench;
mod bootstrap;
mod bulk;
mod catch_up;
mod change_feed;
mod connections;
mod cores;
mod corruption;
mod counters;
mod cut_off;
mod dns;
mod drain;
mod expiry;
mod failure_detection;
mod faults;
mod fields;
mod full_disks;
mod health;
mod hotspots;
mod idle;
mod join;
mod large_cluster;
mod large_values;
mod late_retries;
mod linearizable_interfaces;
mod listing;
mod local_quorums;
mod logs;
mod lost_disks;
mod netns;
mod operation_ids;
mod operators;
mod ordering;
mod overwrite;
mod read_errors;
mod readiness;
mod redis;
mod redis_faults;
mod releases;
mod repair_priority;
mod restart;
mod secrets;
mod sliding_window;
mod slow_nodes;
mod steady_load;
mod test_cluster;
mod tombstones;
mod topology;
mod udp;
mod upgrade;
