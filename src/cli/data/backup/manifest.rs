//! The manifest of a backup: which files belong to it, and their checksums.
//!
//! Equal contents of two clusters give equal manifests. So a manifest has no time, and no name of a cluster or node.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::folder::{Summed, create, publish};
use crate::command::Failed;

const NAME: &str = "manifest.json";
const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    sloop: Kind,
    format: u32,
    pub(super) keys: u64,
    pub(super) files: Vec<BackupFile>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Backup,
}

/// A file of a backup. It is a dump of some keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BackupFile {
    pub(super) name: String,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

impl Manifest {
    pub(super) fn new(mut files: Vec<BackupFile>) -> Manifest {
        files.sort();
        Manifest { sloop: Kind::Backup, format: FORMAT, keys: files.iter().map(|file| file.keys).sum(), files }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Writes the manifest, which completes the backup.
    pub(super) async fn write(&self, dir: &Path) -> Result<(), Failed> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        let mut file = create(dir, NAME)?;
        file.write_all(text.as_bytes()).map_err(Failed::at(&dir.join(NAME)))?;
        publish(file, dir, NAME).await
    }

    /// Reads the manifest, and compares all files with it. Fails if the backup is incomplete or damaged.
    pub(super) fn verify(dir: &Path) -> Result<Manifest, Failed> {
        let manifest = Manifest::read(dir)?;
        let damage: Vec<String> = manifest.files.iter().filter_map(|file| file.damage(dir)).collect();
        if damage.is_empty() {
            return Ok(manifest);
        }
        Err(Failed::refused(format!("{}\n{} is damaged: use another backup", damage.join("\n"), dir.display())))
    }

    fn read(dir: &Path) -> Result<Manifest, Failed> {
        let path = dir.join(NAME);
        let wrong = Failed::at::<String>(&path);
        let text = std::fs::read(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                let dir = dir.display();
                Failed::refused(format!("{dir} has no {NAME}: it is no backup, or an interrupted one. Use another one"))
            }
            _ => wrong(error.to_string()),
        })?;
        let damaged = |error: serde_json::Error| wrong(format!("it is damaged: {error}"));
        let json: Json = serde_json::from_slice(&text).map_err(damaged)?;
        if json["sloop"] != "backup" {
            return Err(wrong("this is no manifest of a backup".to_owned()));
        }
        if json["format"] != FORMAT {
            let format = &json["format"];
            return Err(wrong(format!("the backup has format {format}, and this version of sloop reads {FORMAT}")));
        }
        let manifest: Manifest = serde_json::from_value(json).map_err(damaged)?;
        if Manifest::new(manifest.files.clone()) != manifest {
            return Err(wrong("it is damaged: its numbers of keys do not match".to_owned()));
        }
        Ok(manifest)
    }
}

impl BackupFile {
    /// What is wrong with the file, if anything is.
    fn damage(&self, dir: &Path) -> Option<String> {
        let BackupFile { name, bytes, sha256, .. } = self;
        let mut sum = Summed::new(io::sink());
        match File::open(dir.join(name)).and_then(|mut file| io::copy(&mut file, &mut sum)) {
            Err(error) => Some(format!("{name}: {error}")),
            Ok(found) if found != *bytes => Some(format!("{name} has {found} bytes, but should have {bytes}")),
            Ok(_) if sum.finish().1 != *sha256 => Some(format!("{name} has changed: its SHA-256 is wrong")),
            Ok(_) => None,
        }
    }
}
