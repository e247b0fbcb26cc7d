//! Fills one sloop node with much more data than it has memory, and does the same with RocksDB's `db_bench`.
//!
//! ```sh
//! benches/run scale --value-size 100
//! benches/run scale --value-size 4KiB
//! ```
//!
//! Each store runs in a control group that limits its memory, page cache included, which is why the benchmark needs
//! root. The store receives new keys with incompressible values from 16 writers, each with 64 writes in flight, and
//! fsyncs every write before it acknowledges it. It is then restarted, and reads random keys. `sloop bench` and
//! `db_bench` (Debian package `rocksdb-tools`) generate the load.
//!
//! The samples of every second, a summary and a plot go to `scale-VALUE_SIZE.{csv,json,svg}` in `--out`. The exit
//! status is 1 if sloop fails one of the checks in [`report`].

mod cgroup;
mod config;
mod node;
mod process;
mod report;
mod rocksdb;
mod run;

use std::path::PathBuf;
use std::{fs, io};

use argh::FromArgs;
use bytesize::ByteSize;

use self::cgroup::Cgroup;
use self::config::{Config, KEY_BYTES, MIN_DATA_RATIO};
use crate::interrupt::Interrupt;

/// Benchmark sloop and RocksDB with much more data than memory. Only the options after `scale` apply.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "scale")]
pub(crate) struct Options {
    /// a release build of sloop
    #[argh(option)]
    sloop: PathBuf,
    /// size of a value (100)
    #[argh(option, default = "ByteSize(100)")]
    value_size: ByteSize,
    /// memory limit of the control group, which includes the page cache (512MiB)
    #[argh(option, default = "ByteSize::mib(512)")]
    limit: ByteSize,
    /// the node's memory setting, which also sizes RocksDB's buffers and cache (half of the limit)
    #[argh(option)]
    memory: Option<ByteSize>,
    /// total size of the keys and values (25 times the limit)
    #[argh(option)]
    data: Option<ByteSize>,
    /// number of cold reads (50000)
    #[argh(option, default = "50_000")]
    reads: u64,
    /// measure only sloop
    #[argh(switch)]
    no_rocksdb: bool,
    /// directory for the stores' files, which must be on a disk (target)
    #[argh(option, default = "PathBuf::from(\"target\")")]
    dir: PathBuf,
    /// directory for the results (results)
    #[argh(option, default = "PathBuf::from(\"results\")")]
    out: PathBuf,
}

/// Measures the stores, and returns a description of each check that sloop has failed.
pub(crate) fn benchmark(options: &Options) -> io::Result<Vec<String>> {
    let config = config(options)?;
    if !options.no_rocksdb {
        rocksdb::check_installed()?;
    }
    fs::create_dir_all(&options.dir)?;
    fs::create_dir_all(&options.out)?;
    let directory = || tempfile::Builder::new().prefix("scale-").tempdir_in(&options.dir);

    let mut runs = vec![node::measure(&options.sloop, &config, &Cgroup::create(config.limit)?, directory()?.path())?];
    // Save the first run now, in case the second one fails or is interrupted.
    report::save(&options.out, &config, &runs)?;
    println!("{}", runs[0].summary_line());
    let checks = report::checks(&config, &runs[0]);
    for (has_passed, description) in &checks {
        println!("{} {description}", if *has_passed { "pass" } else { "FAIL" });
    }
    if !options.no_rocksdb {
        runs.push(rocksdb::measure(&config, &Cgroup::create(config.limit)?, directory()?.path())?);
        report::save(&options.out, &config, &runs)?;
        println!("{}", runs[1].summary_line());
    }
    let failed = checks.iter().filter(|(has_passed, _)| !*has_passed);
    Ok(failed.map(|(_, description)| format!("failed check: {description}")).collect())
}

fn config(options: &Options) -> io::Result<Config> {
    let limit = options.limit.as_u64();
    let value_bytes = options.value_size.as_u64();
    let data = options.data.map_or(MIN_DATA_RATIO * limit, |size| size.as_u64());
    Ok(Config {
        limit,
        memory: options.memory.map_or(limit / 2, |size| size.as_u64()),
        keys: data.div_ceil(KEY_BYTES + value_bytes),
        value_bytes,
        reads: options.reads,
        interrupt: Interrupt::register()?,
    })
}
