//! Performs the requests of a [`ClaimedAdd`], which makes an add with an operation ID count at most once.

use std::sync::Arc;
use std::time::Duration;

use sloop_replication::claim::{AddError, ClaimedAdd, Step};
use sloop_runtime::entropy;
use sloop_wire::message::{Reply, Request, ServerError};
use sloop_wire::types::Key;
use tokio::time::sleep;

use super::access::Requester;
use super::{ApiError, AppState, Result};

/// Maximum number of claims that a node is releasing. Any further one blocks its ID until it expires.
pub(super) const MAX_RELEASES: usize = 4_096;

/// Runs a request for which [`ClaimedAdd::is_needed`] holds.
pub(super) async fn add(state: &AppState, requester: &Requester, request: Request) -> Result<Reply> {
    let failed = |error| ApiError::WriteFailed { error, is_repeatable: false, is_settled: false };
    // A request that cannot run must not take its ID.
    requester.access.check(&request).and_then(|()| request.validate()).map_err(failed)?;
    requester.check_abandoned(&request).map_err(failed)?;
    let running =
        Arc::clone(&state.node.claimed_adds).try_read_owned().map_err(|_| failed(ServerError::ShuttingDown))?;
    let Request::Patch(patch) = request else { unreachable!("only a patch needs a claim") };
    let workers = state.node.workers.for_client(requester.client());
    let clock = state.node.clock;
    let (mut add, mut step) = ClaimedAdd::start(patch, &*state.view()?, entropy::random_u128(), clock.instant());
    let answer = loop {
        if let Some(answer) = step.answer {
            break answer;
        }
        let (delay, request) = step.next.expect("an add without an answer goes on");
        wait(delay).await;
        // A claim needs no permission, and is not withdrawn if the client hangs up.
        let outcome = if request.key().is_some_and(Key::is_claim) {
            workers.request(request).await
        } else {
            state.request(requester, request).await
        };
        step = add.on_outcome(outcome, clock.instant());
    };
    let mut next = step.next;
    if next.is_some()
        && let Ok(permit) = Arc::clone(&state.claim_releases).try_acquire_owned()
    {
        tokio::spawn(async move {
            while let Some((delay, request)) = next {
                wait(delay).await;
                let outcome = workers.request(request).await;
                Step { next, .. } = add.on_outcome(outcome, clock.instant());
            }
            drop((permit, running));
        });
    }
    answer.map_err(|error| match error {
        AddError::Failed(error) => failed(error),
        AddError::EarlierAttemptUnknown => ApiError::EarlierAttemptUnknown,
    })
}

/// Sleeps, unless the delay is zero: a timer would wait for the next millisecond.
async fn wait(delay: Duration) {
    if !delay.is_zero() {
        sleep(delay).await;
    }
}
