//! Programs: edits whose meaning only an [`Interpreter`] knows.

use std::fmt::Debug;

use bytes::Bytes;

use super::{Outcome, Request};
use crate::types::{Value, WallTime};

/// Code that reads and changes one linearizable key in a single step. Only the key's proposer runs it, and the replicas
/// receive the resulting value. Nodes create programs, which are not part of the client protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    /// The input of the interpreter.
    pub code: Bytes,
    /// The most that the program can do to its key.
    pub effect: ProgramEffect,
    /// Whose share of CPU time the program uses, or 0 if there is only one tenant.
    pub tenant: u64,
}

/// The most that a [`Program`] can do to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgramEffect {
    /// It needs no permission to write.
    Read = 0,
    /// It stores no value.
    Delete = 1,
    /// Anything.
    Write = 2,
}

/// Applies a get, put or edit to a private copy of a program's key, whichever key the request names.
pub type ApplyRequest<'a> = dyn FnMut(&Request) -> Outcome + 'a;

/// Runs programs. A proposer may discard a run and repeat it, so a run must have no other effect than through `apply`.
pub trait Interpreter: Debug + Sync {
    /// Called for each program of a request before any runs. If it returns false, a new request fails as overloaded.
    fn admit(&self, program: &Program) -> bool;

    /// Describes the limit that the last run has exceeded, if any. CPU time is summed over all runs since the last call
    /// of [`Interpreter::admit`]. The whole group of that program then fails.
    fn exceeded_limit(&self) -> Option<String>;

    /// Runs a program at the cluster time `now`, and returns its output.
    ///
    /// # Errors
    /// The output of a program that has failed. Its changes are discarded.
    fn run(&self, program: &Program, now: WallTime, apply: &mut ApplyRequest) -> Result<Option<Value>, Value>;
}
