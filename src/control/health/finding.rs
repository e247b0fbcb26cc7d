//! The kinds of findings (docs/operating/monitoring.md).

use sloop_admin_api::health::Severity::{Critical, Info, Warning};
use sloop_admin_api::health::{Finding, Goal, Severity};

/// The name and severity of a finding, and the goals that it blocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Kind(&'static str, Severity, &'static [Goal]);

/// Some replica does not work, so stopping another node could cause an outage.
const DEGRADED: &[Goal] = &[Goal::Ready, Goal::Converged];
const UNCONVERGED: &[Goal] = &[Goal::Converged];

impl Kind {
    pub(super) const PARTITIONS_LOST: Kind = Kind("partitions_lost", Critical, DEGRADED);
    pub(super) const PARTITIONS_UNAVAILABLE: Kind = Kind("partitions_unavailable", Critical, DEGRADED);
    pub(super) const NO_QUORUM: Kind = Kind("no_quorum", Critical, DEGRADED);
    pub(super) const MAJORITY_LOST: Kind = Kind("majority_lost", Critical, DEGRADED);
    pub(super) const CORE_STALLED: Kind = Kind("core_stalled", Critical, DEGRADED);
    pub(super) const DISK_FULL: Kind = Kind("disk_full", Critical, DEGRADED);
    pub(super) const DISK_STALLED: Kind = Kind("disk_stalled", Critical, DEGRADED);
    pub(super) const LOG_FAILED: Kind = Kind("log_failed", Critical, DEGRADED);
    pub(super) const FLUSH_FAILED: Kind = Kind("flush_failed", Critical, &[]);
    pub(super) const DATA_DIR_MISSING: Kind = Kind("data_dir_missing", Critical, DEGRADED);
    pub(super) const DATA_DIR_UNWRITABLE: Kind = Kind("data_dir_unwritable", Critical, DEGRADED);
    pub(super) const REPAIR_BLOCKED: Kind = Kind("repair_blocked", Critical, DEGRADED);
    pub(super) const KEYS_LOST: Kind = Kind("keys_lost", Critical, UNCONVERGED);
    pub(super) const CERTIFICATE_INVALID: Kind = Kind("certificate_invalid", Critical, &[Goal::Ready]);
    pub(super) const REQUESTS_FAILING: Kind = Kind("requests_failing", Critical, &[]);
    pub(super) const OVERLOADED: Kind = Kind("overloaded", Critical, &[]);

    pub(super) const PARTITIONS_UNDER_REPLICATED: Kind = Kind("partitions_under_replicated", Warning, UNCONVERGED);
    pub(super) const NODE_DOWN: Kind = Kind("node_down", Warning, DEGRADED);
    pub(super) const NODE_SUSPECT: Kind = Kind("node_suspect", Warning, DEGRADED);
    pub(super) const NODE_SLOW: Kind = Kind("node_slow", Warning, &[]);
    pub(super) const NO_REPORT: Kind = Kind("no_report", Warning, DEGRADED);
    pub(super) const UNREACHABLE: Kind = Kind("unreachable", Warning, DEGRADED);
    pub(super) const LINK_DISCONNECTED: Kind = Kind("link_disconnected", Warning, DEGRADED);
    pub(super) const LINK_STALLED: Kind = Kind("link_stalled", Warning, DEGRADED);
    pub(super) const REPLACEMENT_EMPTY: Kind = Kind("replacement_empty", Warning, DEGRADED);
    pub(super) const REMOVAL_INCOMPLETE: Kind =
        Kind("removal_incomplete", Warning, &[Goal::Ready, Goal::NoTransfers, Goal::Converged]);
    pub(super) const STORE_CORRUPT: Kind = Kind("store_corrupt", Warning, DEGRADED);
    pub(super) const RESTORING: Kind = Kind("restoring", Warning, DEGRADED);
    pub(super) const NOT_VOTING: Kind = Kind("not_voting", Warning, DEGRADED);
    pub(super) const FEW_REQUESTS_FAILING: Kind = Kind("requests_failing", Warning, &[]);
    pub(super) const DESCRIPTORS_LOW: Kind = Kind("descriptors_low", Warning, &[]);
    pub(super) const CONNECTIONS_REJECTED: Kind = Kind("connections_rejected", Warning, &[]);
    pub(super) const DISK_LOW: Kind = Kind("disk_low", Warning, &[]);
    pub(super) const COMPACTION_BEHIND: Kind = Kind("compaction_behind", Warning, &[]);
    pub(super) const REQUESTS_SLOW: Kind = Kind("requests_slow", Warning, &[]);
    pub(super) const LAYOUT_OUTDATED: Kind = Kind("layout_outdated", Warning, &[Goal::NoTransfers, Goal::Converged]);
    pub(super) const CLOCK_SKEW: Kind = Kind("clock_skew", Warning, &[]);
    pub(super) const CERTIFICATE_EXPIRING: Kind = Kind("certificate_expiring", Warning, &[]);
    pub(super) const CHANGE_LOG_MISSING: Kind = Kind("change_log_missing", Warning, &[]);
    pub(super) const GC_STOPPED: Kind = Kind("gc_stopped", Warning, &[]);
    pub(super) const OUT_OF_SYNC: Kind = Kind("out_of_sync", Warning, UNCONVERGED);

    pub(super) const STARTING: Kind = Kind("starting", Info, DEGRADED);
    pub(super) const STOPPING: Kind = Kind("stopping", Info, DEGRADED);
    pub(super) const REJOINING: Kind = Kind("rejoining", Info, DEGRADED);
    pub(super) const LINK_CONNECTING: Kind = Kind("link_connecting", Info, DEGRADED);
    pub(super) const LAYOUT_CHANGING: Kind = Kind("layout_changing", Info, &[Goal::NoTransfers, Goal::Converged]);
    pub(super) const NODE_LEAVING: Kind = Kind("node_leaving", Info, UNCONVERGED);
    pub(super) const NODE_STAGED: Kind = Kind("node_staged", Info, &[]);
    pub(super) const CATCHING_UP: Kind = Kind("catching_up", Info, &[]);
    pub(super) const ROUTING_LIMITED: Kind = Kind("routing_limited", Info, &[]);
    pub(super) const TOO_FEW_NODES: Kind = Kind("too_few_nodes", Info, &[]);
    pub(super) const UPGRADING: Kind = Kind("upgrading", Info, &[]);

    pub(super) fn name(self) -> &'static str {
        self.0
    }

    /// Creates a finding about the whole cluster.
    pub(super) fn of_cluster(self, summary: String, cause: impl Into<String>, advice: impl Into<String>) -> Finding {
        let Kind(name, severity, blocks) = self;
        Finding {
            name: name.to_owned(),
            severity,
            node: None,
            summary,
            cause: cause.into(),
            advice: advice.into(),
            blocks: blocks.to_vec(),
        }
    }

    /// Creates a finding whose summary is the name of a node followed by `state`, such as "is down".
    pub(super) fn of_node(
        self,
        node: &str,
        state: &str,
        cause: impl Into<String>,
        advice: impl Into<String>,
    ) -> Finding {
        Finding { node: Some(node.to_owned()), ..self.of_cluster(format!("{node} {state}"), cause, advice) }
    }
}
