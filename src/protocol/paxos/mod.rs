//! Linearizable keys.

mod register;
mod copy;
pub(crate) mod recovery;
pub(crate) mod source;
