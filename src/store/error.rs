//! The disk errors that the engine distinguishes.

/// The reason why a flush or the creation of a WAL segment failed. Both are retried after a delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// The disk or the user's quota is full.
    #[error("the disk is full")]
    Full,
    /// Any other I/O error.
    #[error("I/O error")]
    Io,
}
