//! `sloop changes`.

use std::io::{self, Write};
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use argh::FromArgs;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sloop_client::{Client, Error, ServerError};
use sloop_wire::message::ListChanges;
use tokio::time::sleep;

use super::catch_up::{CatchUp, name_down_nodes, next_page};
use super::cursor_file::SavedCursor;
use super::manifest::{Manifest, Route};
use super::mirror::start_id;
use super::retry::cluster_id;
use super::run::{CommandResult, Output, run, unmatched_prefix_note};
use super::{cursor_file, dump_format};
use crate::command::{CliError, CommandOutput, print_stderr};
use crate::format::prefix;
use crate::options::{ClientArgs, parse_path};
use crate::signals::StopSignals;

/// How often an idle command checks whether its output still has a reader.
const PIPE_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Export the keys that have changed as JSON lines. `sloop load` imports them.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "changes", help_triggers("-h", "--help"))]
pub(crate) struct Changes {
    /// print only keys with this prefix
    #[argh(option, default = "String::new()")]
    prefix: String,
    /// interpret the prefix as hexadecimal
    #[argh(switch)]
    hex: bool,
    /// continue after the cursor in this file, if it exists; `sloop load --save-cursor` writes it
    #[argh(option, from_str_fn(parse_path))]
    cursor_file: Option<PathBuf>,
    /// without a cursor, print only later changes (default: all existing keys first)
    #[argh(switch)]
    from_now: bool,
    /// wait for more changes after catching up, until Ctrl-C
    #[argh(switch)]
    follow: bool,
}

impl Changes {
    pub(crate) fn run(self, node: ClientArgs) -> Result<CommandOutput, CliError> {
        run(node, async |client| {
            let out = Output::open(None)?;
            if !self.follow {
                return self.execute(client, out, std::future::pending()).await;
            }
            let mut signals = StopSignals::listen()?;
            let stop = async {
                tokio::select! {
                    () = signals.next() => {}
                    () = wait_for_closed_stdout() => {}
                }
            };
            self.execute(client, out, stop).await
        })
    }

    /// Prints a dump that ends when `stop` completes or, without `--follow`, when it has caught up.
    pub(super) async fn execute(
        &self,
        client: Client,
        mut out: Output<impl Write>,
        stop: impl Future<Output = ()>,
    ) -> Result<CommandResult, CliError> {
        let SavedCursor { cursor: mut start, target, .. } =
            self.cursor_file.as_deref().map(cursor_file::read).transpose()?.unwrap_or_default();
        if start.is_empty() && self.from_now {
            start = ListChanges::NOW.to_owned();
        }
        let prefix = prefix(&self.prefix, self.hex)?;
        let lists_keys = start.is_empty();
        let route = Route { source: cluster_id(&client).await?.to_string(), target, start: start_id(&start)? };
        let mut feed = client.changes(prefix.clone()).after(start);
        if !self.follow {
            feed.catch_up();
        }
        let mut catch_up = CatchUp::default();
        let mut stop = pin!(stop);
        let mut keys = 0;
        let mut cursor = String::new();
        let mut unresponsive = 0;
        let mut has_caught_up = false;
        out.line(&dump_format::changes_header(Manifest { route: Some(route), ..Manifest::default() }))?;
        while !out.is_pipe_closed {
            let page = tokio::select! {
                page = Box::pin(next_page(&client, &mut feed, self.follow)) => page,
                () = &mut stop => break,
            };
            let page = match page {
                Ok(page) => page,
                Err(error) => return Err(name_down_nodes(&client, feed_error(error)).await),
            };
            for entry in &page.entries {
                out.line(&dump_format::entry(entry.key(), &dump_format::values(entry))?)?;
                keys += 1;
            }
            if page.cursor != cursor && page.cursor != ListChanges::NOW {
                cursor.clone_from(&page.cursor);
                out.line(&dump_format::cursor(&cursor))?;
            }
            out.flush()?;
            let is_caught_up = if self.follow { page.is_caught_up } else { catch_up.is_done(&page)? };
            if is_caught_up {
                if !has_caught_up
                    && lists_keys
                    && let Some(note) = unmatched_prefix_note(&prefix, keys)
                {
                    print_stderr(&format!("sloop: note: {note}"));
                }
                has_caught_up = true;
                if page.unresponsive > unresponsive {
                    print_stderr(&format!(
                        "sloop: note: {} of the nodes did not respond or had a gap in their change log, so some \
                         changes may come later",
                        page.unresponsive
                    ));
                }
                unresponsive = page.unresponsive;
                if !self.follow {
                    break;
                }
            }
        }
        if !has_caught_up && !out.is_pipe_closed && !is_stdout_closed() {
            return Err(CliError::failure("stopped before it had caught up, so the output is incomplete"));
        }
        out.line(&dump_format::trailer(keys, Manifest::default()))?;
        out.flush()?;
        Ok(CommandResult::default())
    }
}

/// Converts an error of the feed. The exit code tells a script whether it can help to run the command again.
pub(super) fn feed_error(error: Error) -> CliError {
    match error {
        Error::Server(ServerError::CursorExpired) => CliError::negative(error),
        Error::Server(ServerError::InvalidCursor { .. } | ServerError::ChangesDisabled { .. }) => {
            CliError::usage(error)
        }
        _ => error.into(),
    }
}

/// Waits until standard output has no reader. A write would notice that too, but only at the next change.
async fn wait_for_closed_stdout() {
    while !is_stdout_closed() {
        sleep(PIPE_CHECK_INTERVAL).await;
    }
}

fn is_stdout_closed() -> bool {
    poll(&mut [PollFd::new(&io::stdout(), PollFlags::empty())], Some(&Timespec::default())) == Ok(1)
}
