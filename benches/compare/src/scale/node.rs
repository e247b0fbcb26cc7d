//! Measures one sloop node, with default settings except for `memory`.

use std::io;
use std::path::Path;

use procfs::process::Process;
use rustix::process::Signal;
use serde_json::Value as Json;
use sloop_admin_api::metrics::Metrics;
use sloop_harness::addrs::NodeAddrs;
use sloop_harness::local::{ClusterConfig, LocalCluster};
use sloop_loadgen::now;

use super::cgroup::Cgroup;
use super::config::{CLIENTS, Config, WRITES_PER_CLIENT};
use super::process::{self, Generator, threads};
use super::run::{ColdReads, Restarts, Run, Sample, sample_until_exit};
use crate::http;
use crate::process::check_nodes_running;

/// Fills a node, restarts it after SIGKILL and after SIGTERM, and reads random keys.
pub(crate) fn measure(binary: &Path, config: &Config, cgroup: &Cgroup, directory: &Path) -> io::Result<Run> {
    let flags = vec!["--memory".to_owned(), format!("{}MiB", config.memory >> 20)];
    let mut cluster = LocalCluster::new(ClusterConfig::new(binary.canonicalize()?, directory.to_owned(), flags));
    cluster.add("n1".to_owned(), NodeAddrs::allocate()?)?;
    cluster.nodes[0].wrapper = cgroup.wrapper();
    let mut node = Node { cluster, config };
    node.start()?;
    // If the node has died, its log says more than the error of a client.
    let samples = node.fill().or_else(|error| check_nodes_running(&mut node.cluster).and(Err(error)))?;
    let restarts = Restarts { after_kill: node.restart(Signal::KILL)?, after_stop: node.restart(Signal::TERM)? };
    Ok(Run { name: "sloop", samples, reads: node.read()?, restarts: Some(restarts) })
}

struct Node<'a> {
    cluster: LocalCluster,
    config: &'a Config,
}

impl Node<'_> {
    /// Starts the node, and returns the seconds until it is ready.
    fn start(&mut self) -> io::Result<f64> {
        let start = now();
        self.cluster.start(0)?;
        self.config
            .interrupt
            .wait_for(|| check_nodes_running(&mut self.cluster).map(|()| self.get("/health/ready").ok()))?;
        Ok(start.elapsed().as_secs_f64())
    }

    fn restart(&mut self, signal: Signal) -> io::Result<f64> {
        self.cluster.nodes[0].signal(signal);
        self.config.interrupt.wait_for(|| self.cluster.reap())?;
        self.start()
    }

    fn fill(&self) -> io::Result<Vec<Sample>> {
        let process = self.process()?;
        // The keys are numbered in order, but a node sorts them by their hashes.
        let generator = self.bench(&format!("--preload --operations 0 --pipeline {WRITES_PER_CLIENT}"))?;
        sample_until_exit(self.config, generator, || {
            let sample = Sample::of(&process, &self.cluster.nodes[0].data_dir)?;
            let metrics = Metrics::new(self.get("/metrics")?);
            let writes = metrics.sum_where("sloop_operations_total", r#"kind="put",outcome="ok""#) as u64;
            let debt_bytes = metrics.get("sloop_compaction_debt_bytes").map(|bytes| bytes as u64);
            Ok(Sample { writes, debt_bytes, ..sample })
        })
    }

    /// Reads random keys. The node must just have started, so that its caches are empty and its readers are new.
    fn read(&self) -> io::Result<ColdReads> {
        let reads = self.config.reads;
        let mut generator = self.bench(&format!("--workload get --distribution uniform --operations {reads}"))?;
        let report: Json = serde_json::from_str(&self.config.interrupt.wait_for(|| generator.try_output())?)?;
        let number = |pointer: &str| {
            let missing = || io::Error::other(format!("sloop bench reported no {pointer}: {report}"));
            report.pointer(pointer).and_then(Json::as_f64).ok_or_else(missing)
        };
        let bytes: u64 = threads(&self.process()?, "read-").flat_map(|thread| thread.io()).map(|io| io.rchar).sum();
        Ok(ColdReads {
            per_second: number("/throughput")?,
            p99_us: number("/latencies/get/p99_us")?,
            bytes_per_read: bytes as f64 / reads as f64,
            found: number("/hits")? / reads as f64,
        })
    }

    fn bench(&self, options: &str) -> io::Result<Generator> {
        let Config { keys, value_bytes, .. } = self.config;
        let line = format!("bench --json --keys {keys} --value-size {value_bytes} --connections {CLIENTS} {options}");
        Generator::start(&mut self.cluster.cli(0, &line.split(' ').collect::<Vec<_>>()))
    }

    fn get(&self, path: &str) -> io::Result<String> {
        http::get(self.cluster.nodes[0].addrs.http, path).map_err(io::Error::other)
    }

    fn process(&self) -> io::Result<Process> {
        process::open(self.cluster.nodes[0].process.as_ref().expect("the node is running").id())
    }
}
