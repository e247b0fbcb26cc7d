//! Runs a closed loop against etcd's gRPC API. Reads are linearizable, which is the default of etcd's clients.

use std::cell::RefCell;
use std::io;
use std::time::{Duration, Instant};

use etcd_client::{Client, Compare, CompareOp, ConnectOptions, KvClient, Txn, TxnOp};
use futures_util::future::try_join_all;
use sloop_loadgen::driver::{Limit, LoadConfig};
use sloop_loadgen::now;
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::{Completion, OpGenerator, OpKind, Operation, Workload};

use crate::interrupt::Interrupt;

/// Longer than etcd's own timeout, so it only ends the requests to a member that hangs.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The state that all requests in flight share.
struct Run<'a> {
    generator: RefCell<OpGenerator>,
    stats: RefCell<RunStats>,
    start: Instant,
    limit: Limit,
    interrupt: &'a Interrupt,
}

/// Runs the generator's operations on this thread, with the addresses, connections, pipeline and limit of `load`.
///
/// # Errors
/// Fails if a member cannot be reached at the start, or if the run is interrupted. Failed operations are only counted.
pub(crate) fn run_load(
    load: &LoadConfig,
    workload: &Workload,
    generator: OpGenerator,
    interrupt: &Interrupt,
) -> io::Result<RunStats> {
    sloop_harness::runtime()?.block_on(async {
        let clients = connect(load).await.map_err(io::Error::other)?;
        let has_own_keys = workload.is_linearizable() && !generator.is_preload();
        let run = Run {
            generator: RefCell::new(generator),
            stats: RefCell::default(),
            start: now(),
            limit: load.limit,
            interrupt,
        };
        let mut loops = vec![];
        for (client, number) in clients.iter().zip(0..) {
            for _ in 0..load.pipeline {
                loops.push(run.closed_loop(client.clone(), has_own_keys.then_some(number)));
            }
        }
        try_join_all(loops).await?;
        let mut stats = run.stats.into_inner();
        stats.elapsed = run.start.elapsed();
        Ok(stats)
    })
}

/// Returns one client per connection, assigned to the members round-robin.
async fn connect(load: &LoadConfig) -> Result<Vec<KvClient>, etcd_client::Error> {
    let mut clients = vec![];
    for address in load.addresses.iter().cycle().take(load.connections) {
        let options = ConnectOptions::new().with_timeout(TIMEOUT);
        let mut client = Client::connect([address.to_string()], Some(options)).await?;
        // The connection is only opened by a request.
        client.status().await?;
        clients.push(client.kv_client());
    }
    Ok(clients)
}

impl Run<'_> {
    /// Sends one request at a time until the limit is reached. With `own_key`, all of them use that key.
    async fn closed_loop(&self, mut client: KvClient, own_key: Option<u64>) -> io::Result<()> {
        let mut revision = None;
        while let Some(operation) = self.next_operation() {
            self.interrupt.check()?;
            let start = now();
            let key = own_key.unwrap_or(operation.key);
            let result = self.send(&mut client, Operation { key, ..operation }, &mut revision).await;
            self.generator.borrow_mut().complete(operation, Completion::Done);
            match result {
                Ok(true) => self.stats.borrow_mut().record_success(operation.kind, start.elapsed()),
                Ok(false) => self.stats.borrow_mut().errors.add("conflict", 1, "the key has another revision"),
                Err(error) => self.stats.borrow_mut().errors.add("failed call", 1, &error.to_string()),
            }
        }
        Ok(())
    }

    fn next_operation(&self) -> Option<Operation> {
        match self.limit {
            Limit::Time(duration) if self.start.elapsed() >= duration => None,
            Limit::Operations(count) if self.stats.borrow().operations() >= count => None,
            _ => self.generator.borrow_mut().next_operation(),
        }
    }

    fn value(&self) -> Vec<u8> {
        self.generator.borrow_mut().value().to_vec()
    }

    /// Returns `false` if a compare-and-set has found another revision than `revision`, which the previous one created.
    /// Without a revision, it is unconditional.
    async fn send(
        &self,
        client: &mut KvClient,
        operation: Operation,
        revision: &mut Option<i64>,
    ) -> Result<bool, etcd_client::Error> {
        let key = self.generator.borrow().key(operation.key);
        match operation.kind {
            OpKind::Get => {
                let is_found = !client.get(key, None).await?.kvs().is_empty();
                let mut stats = self.stats.borrow_mut();
                stats.hits += u64::from(is_found);
                stats.misses += u64::from(!is_found);
            }
            OpKind::Put | OpKind::Insert => {
                client.put(key, self.value(), None).await?;
            }
            OpKind::ReadModifyWrite => {
                client.get(key, None).await?;
                client.put(key, self.value(), None).await?;
            }
            OpKind::CompareAndSet => {
                let compare = revision.take().map(|revision| Compare::mod_revision(key, CompareOp::Equal, revision));
                let txn = Txn::new().when(Vec::from_iter(compare)).and_then([TxnOp::put(key, self.value(), None)]);
                let response = client.txn(txn).await?;
                if !response.succeeded() {
                    return Ok(false);
                }
                *revision = response.header().map(|header| header.revision());
            }
            OpKind::Delete | OpKind::Add => unreachable!("no case with deletes or adds runs against etcd"),
        }
        Ok(true)
    }
}
