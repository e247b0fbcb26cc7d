//! Process tests, which run the real binary on real disks.
//!
//! Each test starts its own nodes on free ports. docs/internals/testing.md describes the tiers and settings.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod access;
mod alerts;
mod backends;
mod bench;
mod clients;
mod cluster;
mod cluster_cli;
mod command;
mod connection_limits;
mod copies;
mod destructive;
mod dev;
mod diagnostics;
mod environment;
mod expiry;
mod frontend;
mod harness;
mod http;
mod http_caching;
mod http_clients;
mod import;
mod lab;
mod lock;
mod logs;
mod lost_files;
mod machine;
mod new_keys;
mod protocol;
mod recorder;
mod redis;
mod redis_access;
mod redis_differential;
mod redis_pipelines;
mod redis_programs;
mod redis_rejections;
mod redis_server;
mod redis_watch;
mod regressions;
mod settings;
mod sizing;
mod slow_link;
mod start;
mod systemd;
mod timing;
mod tls;
mod torture;
mod torture_command;
