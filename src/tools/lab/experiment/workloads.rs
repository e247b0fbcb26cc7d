//! Converts the specification of a client group into a workload and request options.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use sloop_client::{Key, Value};
use sloop_harness::clients::RequestOptions;
use sloop_harness::{Carts, ClientWorkload, KeySpace, ReadAfterWrite, Script, Step, Ycsb};
use sloop_loadgen::workload::TOOL_PREFIX;
use sloop_wire::duration::parse_duration;
use sloop_wire::quorum::LOCAL_QUORUM;

use super::case::{Case, ClientCase};
use super::format::{ClientSpec, ScriptStep};

/// Parses the steps of a script, and gives their keys the prefix of all tools. Fails if a key or value is too long.
pub(super) fn parse_script(script: &[ScriptStep]) -> Result<Vec<Step>, String> {
    let step = |ScriptStep { op, key, value }: &ScriptStep| {
        let (kind, name) = key.split_at(key.starts_with('=').into());
        let key = Key::new(format!("{kind}{TOOL_PREFIX}:{name}")).map_err(|error| format!("key {key:?}: {error}"))?;
        let value = Value::new(value.0.clone()).map_err(|error| format!("the value of {key}: {error}"))?;
        Ok(Step { verb: *op, key, value })
    };
    script.iter().map(step).collect()
}

impl ClientSpec {
    /// Builds the workload of the group. YCSB workloads use `keys`, scripts name their own keys, and the keys of all
    /// other workloads start with `prefix`. `is_checked` says whether every read must see all acknowledged writes.
    pub(crate) fn client_workload(
        &self,
        case: &ClientCase,
        keys: &Arc<KeySpace>,
        prefix: &str,
        is_checked: bool,
    ) -> ClientWorkload {
        let prefix = format!("{prefix}{}-", self.name);
        if let Some(workload) = &case.workload {
            return ClientWorkload::Ycsb(Arc::new(Ycsb { workload: workload.clone(), keys: Arc::clone(keys) }));
        }
        if !self.script.is_empty() {
            let steps = parse_script(&self.script).expect("the experiment was validated");
            return ClientWorkload::Script(Arc::new(Script { steps, times: self.times }));
        }
        if let Some(count) = self.carts {
            return ClientWorkload::Carts(Arc::new(Carts {
                count,
                prefix,
                is_checked,
                ttl: self.ttl.map(|ttl| ttl.0),
            }));
        }
        let delays = self.read_after.iter().map(|time| time.0).collect();
        ClientWorkload::ReadAfterWrite(Arc::new(ReadAfterWrite {
            delays,
            trials: self.trials,
            prefix,
            started: AtomicU64::new(0),
        }))
    }

    /// Builds the request options of the group. With `default_quorums`, requests leave R and W to the cluster unless
    /// the group overrides them.
    pub(crate) fn request_options(&self, case: &Case, group: usize, default_quorums: bool) -> RequestOptions {
        let case_quorum = if default_quorums { None } else { Some(case.cluster.quorum) };
        let quorum = self.quorum.or(case_quorum);
        let (read_quorum, write_quorum) = if self.local {
            (LOCAL_QUORUM, LOCAL_QUORUM)
        } else {
            quorum.map_or((0, 0), |quorum| (quorum.r, quorum.w))
        };
        RequestOptions {
            read_quorum,
            write_quorum,
            deadline: case.clients[group].deadline,
            staleness: self.staleness(),
            // Token-aware routing is off for requests that must go through particular nodes.
            routing: Some(self.read_after.is_empty() && self.via.is_empty()),
            never_hedges: !case.cluster.sac,
        }
    }

    /// Returns the staleness bound of reads, or `None` if it is absent or invalid.
    pub(super) fn staleness(&self) -> Option<Duration> {
        match self.staleness.as_ref()?.0.as_str() {
            "any" => Some(Duration::MAX),
            text => parse_duration(text).ok(),
        }
    }

    /// Returns whether the group keeps sending requests until the run ends.
    pub(crate) fn runs_until_end(&self) -> bool {
        self.workload.is_some() || self.carts.is_some()
    }
}
