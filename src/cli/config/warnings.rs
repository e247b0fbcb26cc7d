//! Warnings about settings that are valid, but weaken security or durability.

use sloop_replication::repair::RepairOrder;
use sloop_replication::ring::ReplicationConfig;
use sloop_wire::quorum::LOCAL_QUORUM;

use super::effective::{Config, Origin, TestOptions};
use super::resolve::{MIN_SECRET_CHARS, is_guessable};
use crate::secret::GENERATE_HINT;

impl Config {
    /// Returns the likely misconfigurations.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.host_warnings.clone();
        if self.token.is_none() && self.cluster_secret.is_none() && !self.acl.is_empty() {
            let warning = "without cluster_secret_file, anyone who can reach this node can join the cluster and read \
                           all data, regardless of acl_file. Nodes also do not share their statistics, so `sloop \
                           cluster status` shows dashes";
            warnings.push(warning.to_owned());
        }
        if self.accepted_secret.is_some() && self.accepted_secret != self.cluster_secret {
            warnings.push("accepted_secret also admits nodes: remove it once the rotation is complete".to_owned());
        }
        if let Some((setting, address)) = self.exposed_listener() {
            for risk in self.exposure_risks() {
                warnings.push(format!("other machines can reach {setting} = \"{address}\", and {risk}"));
            }
        }
        warnings.extend(self.durability_warnings());
        warnings.extend(self.test_options.warnings());
        warnings
    }

    /// Returns the weaknesses that only matter if other machines can reach the node.
    fn exposure_risks(&self) -> Vec<String> {
        let mut risks = vec![];
        if self.token.is_none() && self.acl.is_empty() {
            risks.push("anyone may read, write and change the cluster: set token_file or acl_file".to_owned());
        } else if self.tls.server.is_none() {
            risks.push("tokens and data are not encrypted: set tls_cert and tls_key".to_owned());
        } else if !self.tls.is_required {
            risks.push("clients may send tokens and data unencrypted: set tls_required".to_owned());
        }
        if self.token.is_some() && self.cluster_secret.is_none() && !self.listen.ip().is_loopback() {
            risks.push("clients can pose as nodes with their token: set cluster_secret_file".to_owned());
        }
        for (setting, secret) in self.secrets() {
            if secret.is_some_and(|secret| is_guessable(secret.reveal())) {
                risks.push(format!(
                    "{setting} is easy to guess: use at least {MIN_SECRET_CHARS} random characters. {GENERATE_HINT}"
                ));
            }
            if matches!(self.origins.get(setting), Some(Origin::Flag { .. })) {
                risks.push(format!("every local user can see {setting} in the command line: set {setting}_file"));
            }
        }
        if self.experiments {
            risks.push("the dashboard may start load tests: turn experiments off in production".to_owned());
        }
        risks
    }

    fn durability_warnings(&self) -> Vec<String> {
        let mut warnings = vec![];
        let ReplicationConfig { n, r, w } = self.replication;
        if n == 1 && !self.join.is_empty() {
            warnings.push("with replicas = 1, the loss of any disk loses keys: use 3 replicas".to_owned());
        }
        if n > 1 && w == 1 {
            warnings
                .push("with write_quorum = 1, one lost disk can lose acknowledged writes: use 2 or more".to_owned());
        }
        if r != LOCAL_QUORUM && w != LOCAL_QUORUM && r + w <= n {
            warnings.push(format!(
                "with read_quorum = {r} and write_quorum = {w}, reads can miss acknowledged writes: to prevent that, \
                 make their sum greater than replicas = {n}"
            ));
        }
        if self.scrub_interval.is_none() {
            let warning = "with scrub_interval = \"never\", corruption can go unnoticed until no replica is healthy: \
                           set an interval, or start scrubs yourself";
            warnings.push(warning.to_owned());
        }
        warnings
    }
}

impl TestOptions {
    fn warnings(&self) -> impl Iterator<Item = String> {
        let TestOptions { no_hints, no_sac, repair_order, disk_delay } = self;
        let options = [
            (*no_hints, "--no-hints leaves replicas without the writes that they miss until a repair"),
            (*no_sac, "--no-sac makes requests wait for slow nodes"),
            (*repair_order == RepairOrder::Fifo, "--fifo-repairs delays urgent repairs"),
            (disk_delay.is_some(), "--disk-delay slows down every write"),
        ];
        options.into_iter().filter(|(is_set, _)| *is_set).map(|(_, effect)| format!("{effect}: use it only in tests"))
    }
}
