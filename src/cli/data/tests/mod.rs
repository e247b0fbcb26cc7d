//! Runs commands against the in-memory node.

mod change_feed;
mod dumps;
mod listings;
mod single_keys;

use std::fs;
use std::io::{self, Write};
use std::time::Duration;

use argh::FromArgs;
use serde_json::Value as Json;
use sloop_client::{Client, Entry, Key, QuorumReport, ServerError, Sibling, Value};
use sloop_testkit::{Fault, TestNode};
use sloop_wire::message::ReadResult;
use sloop_wire::types::{ActorId, Dot, WallTime};

use super::manifest::Manifest;
use super::run::{CommandResult, Output};
use super::*;
use crate::command::CliError;
use crate::options::{ClientArgs, WithGlobalArgs};

/// An in-memory node, with methods that run commands against it.
struct Shell {
    node: TestNode,
    client: Client,
}

type RunResult = Result<CommandResult, CliError>;

impl Shell {
    async fn start() -> Shell {
        let node = TestNode::start().await.unwrap();
        let client = Client::connect(node.addr()).await.unwrap();
        Shell { node, client }
    }

    async fn put(&self, words: &[&str]) -> RunResult {
        Put::from_args(&["put"], words).unwrap().execute(self.client.clone()).await
    }

    async fn patch(&self, words: &str) {
        let patch = Patch::from_args(&["patch"], &Vec::from_iter(words.split(' '))).unwrap();
        patch.execute(self.client.clone()).await.unwrap();
    }

    async fn get(&self, words: &[&str]) -> RunResult {
        Get::from_args(&["get"], words).unwrap().execute(self.client.clone()).await
    }

    async fn del(&self, words: &[&str]) -> RunResult {
        Del::from_args(&["del"], words).unwrap().execute(self.client.clone()).await
    }

    async fn touch(&self, words: &[&str]) -> RunResult {
        Touch::from_args(&["touch"], words).unwrap().execute(self.client.clone()).await
    }

    async fn add(&self, words: &[&str]) -> RunResult {
        Add::from_args(&["add"], words).unwrap().execute(self.client.clone()).await
    }

    async fn siblings(&self, words: &[&str]) -> RunResult {
        Siblings::from_args(&["siblings"], words).unwrap().execute(self.client.clone()).await
    }

    async fn keys(&self, words: &[&str]) -> (String, RunResult) {
        let mut out = Vec::new();
        let keys = Keys::from_args(&["keys"], words).unwrap();
        let result = keys.execute(self.client.clone(), Output::new("test", &mut out)).await;
        (String::from_utf8(out).unwrap(), result)
    }

    async fn dump(&self, words: &[&str]) -> String {
        let mut out = Vec::new();
        let dump = Dump::from_args(&["dump"], words).unwrap();
        dump.execute(self.client.clone(), Output::new("test", &mut out)).await.unwrap();
        String::from_utf8(out).unwrap()
    }

    async fn changes(&self, words: &[&str]) -> Result<String, CliError> {
        let mut out = Vec::new();
        let changes = Changes::from_args(&["changes"], words).unwrap();
        changes.execute(self.client.clone(), Output::new("test", &mut out), std::future::pending()).await?;
        Ok(String::from_utf8(out).unwrap())
    }

    async fn load(&self, words: &[&str], text: &str) -> Result<String, String> {
        let load = Load::from_args(&["load"], words).unwrap();
        let result = load.execute(self.client.clone(), io::Cursor::new(text.to_owned())).await;
        result.map(|result| result.notes.join("\n")).map_err(|error| {
            assert_eq!(error.code, 5);
            error.message
        })
    }
}

fn stdout(result: RunResult) -> String {
    let result = result.unwrap();
    assert_eq!((&result.notes, &result.error), (&vec![], &None));
    String::from_utf8(result.output.0).unwrap()
}

fn json(result: RunResult) -> Json {
    serde_json::from_slice(&result.unwrap().output.0).unwrap()
}
