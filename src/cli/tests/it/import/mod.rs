//! `sloop import`.

mod dynamodb;
mod files;
mod servers;

use std::collections::BTreeMap;
use std::fs;

use serde_json::Value;
use tempfile::TempDir;

use crate::command::Finished;
use crate::harness::{NodeBuilder, TestNode};
use crate::machine::temp_dir;

/// 2077-03-04, 00:00 UTC, in seconds since 1970.
const LATER: u64 = 3_382_041_600;

/// A node, and a directory for sources.
struct Target {
    node: TestNode,
    dir: TempDir,
}

impl Target {
    fn start() -> Target {
        let flags = ["--redis", "127.0.0.1:0", "--partitions", "16", "--cores", "1"];
        Target { node: NodeBuilder::new().start_with(&flags), dir: temp_dir() }
    }

    /// Writes a file, and returns its path.
    fn file(&self, name: &str, contents: impl AsRef<[u8]>) -> String {
        let path = self.dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, contents).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Runs an import with options that are separated by spaces.
    fn import(&self, source: &str, options: &str) -> Finished {
        self.node.run(&Vec::from_iter(["import", source].into_iter().chain(options.split_whitespace())))
    }

    /// Asserts that an import fails with all these texts, and that the cluster is still empty.
    #[track_caller]
    fn assert_rejected(&self, source: &str, options: &str, texts: &[&str]) {
        let error = self.import(source, options).error();
        assert!(texts.iter().all(|text| error.contains(text)), "expected {texts:?}: {error}");
        assert_eq!(self.keys(), [""; 0], "{error}");
    }

    fn keys(&self) -> Vec<String> {
        let mut keys = Vec::from_iter(self.node.run(&["keys"]).ok().lines().map(str::to_owned));
        keys.sort();
        keys
    }

    fn get(&self, key: &str) -> Value {
        self.node.get(&format!("/kv/{key}")).ok()
    }

    /// Returns the fields of a Redis hash.
    fn hash(&self, key: &str) -> BTreeMap<String, String> {
        redis::cmd("HGETALL").arg(key).query(&mut connect(&format!("redis://{}", self.node.redis()))).unwrap()
    }
}

fn connect(url: &str) -> redis::Connection {
    redis::Client::open(url).unwrap().get_connection().unwrap()
}
