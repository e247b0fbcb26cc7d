//! Returns the outcomes of HTTP requests to the front-end threads, with one wake-up per thread and iteration.
//!
//! A thread that is woken often takes the CPU from the one that has woken it. With a wake-up for each outcome, the two
//! threads would take turns request by request.

use sloop_wire::message::Outcome;
use tokio::sync::oneshot;

use crate::frontend_thread::FrontendThread;

type Reply = (oneshot::Sender<Outcome>, Outcome);

/// The outcomes of the current iteration, by the thread whose tasks wait for them.
#[derive(Default)]
pub(super) struct HttpReplies(Vec<(FrontendThread, Vec<Reply>)>);

impl HttpReplies {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, thread: &FrontendThread, sender: oneshot::Sender<Outcome>, outcome: Outcome) {
        match self.0.iter_mut().find(|(other, _)| other == thread) {
            Some((_, replies)) => replies.push((sender, outcome)),
            None => self.0.push((thread.clone(), vec![(sender, outcome)])),
        }
    }

    pub(super) fn flush(&mut self) {
        for (thread, replies) in self.0.drain(..) {
            if replies.len() == 1 {
                send(replies);
            } else {
                thread.run(move || send(replies));
            }
        }
    }
}

fn send(replies: Vec<Reply>) {
    for (sender, outcome) in replies {
        // The client may have disconnected.
        let _ = sender.send(outcome);
    }
}
