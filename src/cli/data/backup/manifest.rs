//! The manifest of a backup: which files belong to it, and their checksums.
//!
//! Equal contents of two clusters give equal manifests. So a manifest has no time, and no name of a cluster or node.

use std::io::{self, Read, Seek, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::TARGET_FILE_BYTES;
use super::directory::{HashingWriter, create, is_file_name, open, publish};
use crate::command::CliError;
use crate::data::load::{DumpReader, MAX_LINE_BYTES};
use crate::terminal::escape;

const MANIFEST_NAME: &str = "manifest.json";
const FORMAT: u32 = 1;

/// Maximum size of a manifest, which is enough for a backup of 20 TiB.
const MAX_MANIFEST_BYTES: u64 = 64 * 1024 * 1024;

/// Maximum size of a file of keys: almost full, one more key, and the last line.
const MAX_FILE_BYTES: u64 = TARGET_FILE_BYTES + MAX_LINE_BYTES + 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    sloop: Kind,
    format: u32,
    /// The backup has only keys with this prefix.
    #[serde(default, rename = "prefixHex", with = "hex_text", skip_serializing_if = "Vec::is_empty")]
    pub(super) prefix: Vec<u8>,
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
    pub(super) fn new(prefix: Vec<u8>, mut files: Vec<BackupFile>) -> Manifest {
        files.sort();
        let keys = files.iter().map(|file| file.keys).fold(0, u64::saturating_add);
        Manifest { sloop: Kind::Backup, format: FORMAT, prefix, keys, files }
    }

    /// Returns the prefix of the keys that are both wanted and covered by the backup. Fails if there can be none.
    pub(super) fn intersect_prefix(&self, wanted: Vec<u8>) -> Result<Vec<u8>, CliError> {
        if wanted.starts_with(&self.prefix) {
            return Ok(wanted);
        }
        if self.prefix.starts_with(&wanted) {
            return Ok(self.prefix.clone());
        }
        Err(CliError::failure(format!(
            "the backup has only keys that begin with \"{}\", so none with \"{}\": use another backup",
            escape(&self.prefix),
            escape(&wanted)
        )))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Writes the manifest, which completes the backup.
    pub(super) async fn write(&self, dir: &Path) -> Result<(), CliError> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        let mut file = create(dir, MANIFEST_NAME)?;
        file.write_all(text.as_bytes()).map_err(CliError::for_path(&dir.join(MANIFEST_NAME)))?;
        publish(file, dir, MANIFEST_NAME).await
    }

    /// Reads the manifest, and compares all files with it. Fails if the backup is incomplete or damaged.
    pub(super) fn verify(dir: &Path) -> Result<Manifest, CliError> {
        let manifest = Manifest::read(dir)?;
        let damage: Vec<String> = manifest.files.iter().filter_map(|file| file.check(dir).err()).collect();
        if damage.is_empty() {
            return Ok(manifest);
        }
        Err(CliError::failure(format!("{}\n{} is damaged: use another backup", damage.join("\n"), dir.display())))
    }

    fn read(dir: &Path) -> Result<Manifest, CliError> {
        let path = dir.join(MANIFEST_NAME);
        let wrong = CliError::for_path::<String>(&path);
        let mut text = Vec::new();
        let read = open(&path).and_then(|file| file.take(MAX_MANIFEST_BYTES + 1).read_to_end(&mut text));
        read.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                let dir = dir.display();
                CliError::failure(format!(
                    "{dir} has no {MANIFEST_NAME}: it is no backup, or an interrupted one. Use another one"
                ))
            }
            _ => wrong(error.to_string()),
        })?;
        if text.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(wrong(format!("it is damaged: it is larger than {} MiB", MAX_MANIFEST_BYTES >> 20)));
        }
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
        if let Some(file) = manifest.files.iter().find(|file| !is_file_name(&file.name)) {
            let name = escape(file.name.as_bytes());
            return Err(wrong(format!("it is damaged: \"{name}\" is not the name of a file of a backup")));
        }
        if !manifest.files.is_sorted_by(|one, next| one.name < next.name) {
            return Err(wrong("it is damaged: its files are repeated or out of order".to_owned()));
        }
        if Manifest::new(manifest.prefix.clone(), manifest.files.clone()) != manifest {
            return Err(wrong("it is damaged: its numbers of keys do not match".to_owned()));
        }
        Ok(manifest)
    }
}

impl BackupFile {
    /// Checks that the file is as it was written, and that a restore can read all of it. The error says what is wrong.
    fn check(&self, dir: &Path) -> Result<(), String> {
        let BackupFile { name, keys, bytes, sha256 } = self;
        let unreadable = |error: io::Error| format!("{name}: {error}");
        let mut file = open(&dir.join(name)).map_err(unreadable)?;
        let found = file.metadata().map_err(unreadable)?.len();
        if found != *bytes {
            return Err(format!("{name} has {found} bytes, but should have {bytes}"));
        }
        if found > MAX_FILE_BYTES {
            return Err(format!("{name} has {found} bytes, but no file of a backup has more than {MAX_FILE_BYTES}"));
        }
        let mut sum = HashingWriter::new(io::sink());
        io::copy(&mut (&file).take(found), &mut sum).map_err(unreadable)?;
        if sum.finish().1 != *sha256 {
            return Err(format!("{name} has changed: its SHA-256 is wrong"));
        }
        file.rewind().map_err(unreadable)?;
        let mut dump = DumpReader::new(file.take(found));
        while dump.next_key().map_err(|failed| format!("{name}: {}", failed.message))?.is_some() {}
        if dump.keys != *keys {
            return Err(format!("{name} has {} keys, but should have {keys}", dump.keys));
        }
        Ok(())
    }
}

/// Stores bytes as a string of hexadecimal digits.
mod hex_text {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        hex::decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}
