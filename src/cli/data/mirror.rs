//! Keeps `sloop changes | sloop load` from writing to a cluster that the changes are not meant for.

use std::path::Path;

use sloop_client::Client;
use sloop_wire::message::ListChanges;

use super::cursor_file::CursorFile;
use super::manifest::{Manifest, Route};
use super::retry::cluster_id;
use crate::command::CliError;

/// Checks that an input with this header may be loaded into the client's cluster, and locks the file for its cursors.
/// `file` is the input's path, unless it is standard input.
pub(super) async fn check_target(
    client: &Client,
    header: &Manifest,
    prefix: &[u8],
    file: Option<&Path>,
    save_cursor: Option<&Path>,
) -> Result<Option<CursorFile>, CliError> {
    if header.route.is_none() && save_cursor.is_none() {
        return Ok(None);
    }
    let cluster = cluster_id(client).await?.to_string();
    let target = if prefix.is_empty() { cluster.clone() } else { format!("{cluster}/{}", hex::encode(prefix)) };
    if let Some(Route { source, target: intended, .. }) = &header.route {
        // Like any dump, saved changes may roll back their own cluster.
        let file = file.filter(|path| *path != Path::new("-")).unwrap_or(Path::new("/dev/stdin"));
        if *source != cluster {
            check_same_copy(intended.as_deref(), &target)?;
        } else if save_cursor.is_some() || !file.is_file() {
            return Err(CliError::usage(
                "the changes come from this very cluster, where they would overwrite newer writes: name the target \
                 with --addr. To roll keys back on purpose, load the changes with --file, and without --save-cursor",
            ));
        }
    }
    let Some(path) = save_cursor else { return Ok(None) };
    let start = header.route.as_ref().map(|route| &route.start);
    let file = CursorFile::open(path, target.clone(), start.cloned().unwrap_or_default())?;
    let saved = file.saved();
    check_same_copy(saved.target.as_deref(), &target)?;
    // The input that the cursor came from may be repeated.
    let continues = |start: &String| {
        saved.cursor.is_empty() || saved.start.as_ref() == Some(start) || *start == checksum(&saved.cursor)
    };
    if !start.is_none_or(continues) {
        return Err(CliError::usage(format!(
            "these changes do not begin at the cursor in {0}, so the copy could miss some: run `sloop changes \
             --cursor-file {0}`, or start an empty copy with a new cursor file",
            path.display()
        )));
    }
    Ok(Some(file))
}

/// Identifies where the changes after a cursor begin. Without a saved cursor, that differs each time.
pub(super) fn start_id(cursor: &str) -> Result<String, CliError> {
    if cursor.is_empty() || cursor == ListChanges::NOW {
        return Ok(format!("{:016x}", getrandom::u64().map_err(CliError::failure)?));
    }
    Ok(checksum(cursor))
}

fn checksum(cursor: &str) -> String {
    let mut crc = flate2::Crc::new();
    crc.update(cursor.as_bytes());
    format!("{:08x}", crc.sum())
}

/// Fails if a cursor was saved for another copy. One that names none is adopted.
fn check_same_copy(saved: Option<&str>, target: &str) -> Result<(), CliError> {
    match saved {
        Some(saved) if saved != target => Err(CliError::usage(format!(
            "the cursor file is for another cluster or --prefix ({saved}, not {target}), so this copy would lack the \
             earlier changes: check --addr, or start a new copy with a new cursor file"
        ))),
        _ => Ok(()),
    }
}
