//! Waits until a backup, dump or copy is certain to have every write that was acknowledged before it started.

use std::time::Duration;

use sloop_client::{ChangePage, Changes, Client, Error};
use sloop_wire::message::ListChanges;
use tokio::time::{Instant, sleep};

use super::retry::{MAX_OUTAGE, RETRY_DELAY, Retries};
use crate::command::{CliError, print_stderr};

/// How long a command waits before it says so, and before it says so again.
const NOTE_DELAY: Duration = Duration::from_secs(1);
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// Progress dips when a shard misses a poll. If it stays lower for this long, the work has started again.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// The wait of a feed that is [catching up](Changes::catch_up).
#[derive(Default)]
pub(super) struct CatchUp {
    /// Since when the cluster has made no progress.
    stalled_since: Option<Instant>,
    progress: u32,
    /// Since when the cluster has reported less than `progress`.
    lower_since: Option<Instant>,
    note_at: Option<Instant>,
}

impl CatchUp {
    /// Returns whether the feed has caught up with this page.
    ///
    /// # Errors
    /// If it has waited for some nodes for [`MAX_OUTAGE`] without any progress, or the cluster gives no proofs.
    pub(super) fn is_done(&mut self, page: &ChangePage) -> Result<bool, CliError> {
        if page.is_proven {
            return Ok(true);
        }
        if page.is_caught_up {
            return Err(CliError::failure(
                "the cluster cannot prove that no write is missing: finish its upgrade first",
            ));
        }
        if !page.waiting_for.is_empty() {
            self.wait_for(&sorted_list(page.waiting_for.clone()), page.progress, Instant::now())?;
        }
        Ok(false)
    }

    fn wait_for(&mut self, nodes: &str, progress: u32, now: Instant) -> Result<(), CliError> {
        if progress > self.progress {
            self.stalled_since = None;
        }
        if progress >= self.progress || now - *self.lower_since.get_or_insert(now) >= RESTART_DELAY {
            self.progress = progress;
            self.lower_since = None;
        }
        if now - *self.stalled_since.get_or_insert(now) >= MAX_OUTAGE {
            return Err(CliError::failure(format!(
                "acknowledged writes could be missing without {nodes}, which did not catch up or respond for {} s: \
                 bring them back, and run the command again",
                MAX_OUTAGE.as_secs()
            )));
        }
        if now >= *self.note_at.get_or_insert(now + NOTE_DELAY) {
            print_stderr(&format!(
                "sloop: note: waiting for {nodes}, without which acknowledged writes could be missing"
            ));
            self.note_at = Some(now + NOTE_INTERVAL);
        }
        Ok(())
    }
}

/// Waits until reads reflect every earlier write to the keys with this prefix. Returns the quorum that they need for
/// that.
pub(super) async fn pass_barrier(client: &Client, prefix: &[u8]) -> Result<u8, CliError> {
    let mut feed = client.changes(prefix.to_vec()).after(ListChanges::BARRIER);
    feed.catch_up();
    let mut catch_up = CatchUp::default();
    loop {
        match Box::pin(next_page(client, &mut feed, false)).await {
            Ok(page) if catch_up.is_done(&page)? => return Ok(page.quorum),
            Ok(_) => {}
            Err(error) => return Err(name_down_nodes(client, error.into()).await),
        }
    }
}

/// Returns the next page. With `follow`, it waits for an outage of any length to end.
pub(super) async fn next_page(client: &Client, feed: &mut Changes, follow: bool) -> Result<ChangePage, Error> {
    let mut retries = Retries::default();
    let mut is_reported = false;
    loop {
        let error = match feed.next_page().await {
            Err(error) if error.is_transient() => error,
            result => {
                if is_reported && result.is_ok() {
                    print_stderr("sloop: note: the cluster responds again");
                }
                return result;
            }
        };
        if !std::mem::replace(&mut is_reported, true) {
            let nodes = down_nodes(client).await.map(|nodes| format!(", and waiting for {nodes}")).unwrap_or_default();
            print_stderr(&format!("sloop: note: {error}; retrying{nodes}"));
        }
        if follow {
            sleep(RETRY_DELAY).await;
        } else {
            retries.wait(error).await?;
        }
    }
}

/// Adds the names of the nodes that are down, if there are any, to an error.
pub(super) async fn name_down_nodes(client: &Client, error: CliError) -> CliError {
    match down_nodes(client).await {
        Some(nodes) => error.with_hint(format!("These nodes are down: {nodes}")),
        None => error,
    }
}

async fn down_nodes(client: &Client) -> Option<String> {
    let names = client.down_nodes().await.ok()?;
    (!names.is_empty()).then(|| sorted_list(names))
}

fn sorted_list(mut names: Vec<String>) -> String {
    names.sort_unstable();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_only_without_progress_and_names_the_nodes() {
        let (mut catch_up, start) = (CatchUp::default(), Instant::now());
        for (outages, progress) in [(0, 5), (1, 6), (2, 7)] {
            assert!(catch_up.wait_for("n4, n5", progress, start + outages * MAX_OUTAGE).is_ok());
        }
        let error = catch_up.wait_for("n4, n5", 6, start + 3 * MAX_OUTAGE).unwrap_err();
        assert!(error.message.contains("without n4, n5,"), "{}", error.message);
    }

    #[test]
    fn work_that_is_redone_is_progress_but_a_dip_is_not() {
        let outlasts_outage = |reports: [u32; 4]| {
            let (mut catch_up, start) = (CatchUp::default(), Instant::now());
            let times = [Duration::ZERO, RESTART_DELAY, 2 * RESTART_DELAY, MAX_OUTAGE];
            times
                .into_iter()
                .zip(reports)
                .all(|(time, progress)| catch_up.wait_for("n4", progress, start + time).is_ok())
        };
        assert!(outlasts_outage([9, 1, 2, 3]));
        assert!(!outlasts_outage([9, 9, 2, 9]));
    }
}
