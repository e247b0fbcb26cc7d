//! The manifest of a backup, which lists its files and their checksums.
//!
//! It has no cluster or node name, so the manifests of clusters with the same data differ only in the revision floor.

use std::io::{self, Read, Seek, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::TARGET_FILE_BYTES;
use super::directory::{HashingWriter, create, is_file_name, open, publish};
use crate::command::CliError;
use crate::data::load::{DumpReader, MAX_LINE_BYTES};
use crate::terminal::escape;

pub(super) const MANIFEST_NAME: &str = "manifest.json";
const FORMAT: u32 = 1;

/// Maximum size of a manifest, which is enough for a backup of 20 TiB.
const MAX_MANIFEST_BYTES: u64 = 64 * 1024 * 1024;

/// Maximum size of a data file: the target size, plus one more key and the trailer.
const MAX_FILE_BYTES: u64 = TARGET_FILE_BYTES + MAX_LINE_BYTES + 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    sloop: Kind,
    format: u32,
    /// The backup contains only keys with this prefix.
    #[serde(default, rename = "prefixHex", with = "hex::serde", skip_serializing_if = "Vec::is_empty")]
    pub(super) prefix: Vec<u8>,
    /// The revision that a cluster's time must have passed before a restore. It is absent if the prefix excludes
    /// linearizable keys.
    #[serde(default, rename = "revisionFloor", skip_serializing_if = "Option::is_none")]
    pub(super) revision_floor: Option<u64>,
    pub(super) keys: u64,
    pub(super) files: Vec<BackupFile>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Backup,
}

/// A data file of a backup, in the dump format.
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
        Manifest { sloop: Kind::Backup, format: FORMAT, prefix, revision_floor: None, keys, files }
    }

    /// Combines the requested key prefix with the backup's own, and returns the narrower one. Fails if no key can match
    /// both.
    pub(super) fn intersect_prefix(&self, requested: Vec<u8>) -> Result<Vec<u8>, CliError> {
        if requested.starts_with(&self.prefix) {
            return Ok(requested);
        }
        if self.prefix.starts_with(&requested) {
            return Ok(self.prefix.clone());
        }
        Err(CliError::failure(format!(
            "the backup has only keys that begin with \"{}\", so none with \"{}\": use another backup",
            escape(&self.prefix),
            escape(&requested)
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

    /// Reads the manifest and verifies all files against it. Fails if the backup is incomplete or corrupt.
    pub(super) fn verify(dir: &Path) -> Result<Manifest, CliError> {
        let manifest = Manifest::read(dir)?;
        let errors: Vec<String> = manifest.files.iter().filter_map(|file| file.check(dir).err()).collect();
        if errors.is_empty() {
            return Ok(manifest);
        }
        Err(CliError::failure(format!("{}\n{} is corrupt: use another backup", errors.join("\n"), dir.display())))
    }

    pub(super) fn read(dir: &Path) -> Result<Manifest, CliError> {
        let path = dir.join(MANIFEST_NAME);
        let invalid = CliError::for_path::<String>(&path);
        let mut text = Vec::new();
        let read = open(&path).and_then(|file| file.take(MAX_MANIFEST_BYTES + 1).read_to_end(&mut text));
        read.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => CliError::failure(format!(
                "{} has no {MANIFEST_NAME}: it is not a backup, or an interrupted one. Use another one",
                dir.display()
            )),
            _ => invalid(error.to_string()),
        })?;
        if text.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(invalid(format!("it is corrupt: it is larger than {} MiB", MAX_MANIFEST_BYTES >> 20)));
        }
        let corrupt = |error: serde_json::Error| invalid(format!("it is corrupt: {error}"));
        let json: Json = serde_json::from_slice(&text).map_err(corrupt)?;
        if json["sloop"] != "backup" {
            return Err(invalid("this is not a backup manifest".to_owned()));
        }
        if json["format"] != FORMAT {
            let format = &json["format"];
            return Err(invalid(format!("the backup has format {format}, but this version of sloop reads {FORMAT}")));
        }
        let manifest: Manifest = serde_json::from_value(json).map_err(corrupt)?;
        if let Some(file) = manifest.files.iter().find(|file| !is_file_name(&file.name)) {
            let name = escape(file.name.as_bytes());
            return Err(invalid(format!("it is corrupt: \"{name}\" is not the name of a backup file")));
        }
        if !manifest.files.is_sorted_by(|one, next| one.name < next.name) {
            return Err(invalid("it is corrupt: its files are repeated or out of order".to_owned()));
        }
        if Manifest::new(manifest.prefix.clone(), manifest.files.clone()).keys != manifest.keys {
            return Err(invalid("it is corrupt: its key counts do not match".to_owned()));
        }
        Ok(manifest)
    }
}

impl BackupFile {
    /// Verifies the size and checksum of the file, and that a restore can parse all of it.
    fn check(&self, dir: &Path) -> Result<(), String> {
        let BackupFile { name, keys, bytes, sha256 } = self;
        let unreadable = |error: io::Error| format!("{name}: {error}");
        let mut file = open(&dir.join(name)).map_err(unreadable)?;
        let size = file.metadata().map_err(unreadable)?.len();
        if size != *bytes {
            return Err(format!("{name} has {size} bytes, but should have {bytes}"));
        }
        if size > MAX_FILE_BYTES {
            return Err(format!("{name} has {size} bytes, but no file of a backup has more than {MAX_FILE_BYTES}"));
        }
        let mut hasher = HashingWriter::new(io::sink());
        io::copy(&mut (&file).take(size), &mut hasher).map_err(unreadable)?;
        if hasher.finish().1 != *sha256 {
            return Err(format!("{name} has changed: its SHA-256 is wrong"));
        }
        file.rewind().map_err(unreadable)?;
        let mut dump = DumpReader::new(file.take(size));
        while dump.next_key().map_err(|error| format!("{name}: {}", error.message))?.is_some() {}
        if dump.keys != *keys {
            return Err(format!("{name} has {} keys, but should have {keys}", dump.keys));
        }
        Ok(())
    }
}
