//! Checks that io_uring is usable before an executor starts, because glommio panics or hangs without it.

use std::io;

use io_uring::{IoUring, Probe, opcode};

/// Why io_uring cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum UringError {
    /// A system setting or a container's seccomp filter forbids it.
    #[error(
        "the kernel does not allow io_uring here (EPERM): set sysctl kernel.io_uring_disabled=0, or allow io_uring \
         in the container's seccomp profile"
    )]
    Forbidden,
    #[error("io_uring is missing or too old here: it needs Linux 5.8 or newer, and a seccomp profile that allows it")]
    Missing,
    #[error(
        "this user has no locked memory left (ENOMEM at {limit}): raise the limit (ulimit -l, LimitMEMLOCK=), or run \
         fewer cores (--cores). Each core locks some 200 KiB, and all processes of the user count"
    )]
    Memlock { limit: String },
    /// `RLIMIT_MEMLOCK` is below what one executor needs.
    #[error(
        "this user may lock {limit} of memory, but a core needs 512 KiB: raise the limit (ulimit -l, LimitMEMLOCK=)"
    )]
    MemlockTooLow { limit: String },
    #[error("io_uring cannot be used: {0}")]
    Other(io::Error),
}

impl UringError {
    /// Classifies the error of an io_uring system call.
    pub fn from_io(error: io::Error) -> UringError {
        use rustix::io::Errno;
        match Errno::from_io_error(&error) {
            Some(Errno::PERM | Errno::ACCESS) => UringError::Forbidden,
            Some(Errno::NOSYS | Errno::INVAL) => UringError::Missing,
            Some(Errno::NOMEM) => UringError::Memlock { limit: format_limit(memlock_bytes()) },
            _ => UringError::Other(error),
        }
    }
}

/// Tries each of the three system calls of io_uring, because a seccomp filter may deny any of them.
pub(crate) fn io_uring() -> Result<(), UringError> {
    check_memlock(memlock_bytes())?;
    let ring = IoUring::new(8).map_err(UringError::from_io)?;
    ring.submit().map_err(UringError::from_io)?;
    let mut supported = Probe::new();
    ring.submitter().register_probe(&mut supported).map_err(UringError::from_io)?;
    // `Tee` was added in Linux 5.8, later than every operation that glommio requires, so it stands in for all of them.
    if supported.is_supported(opcode::Tee::CODE) { Ok(()) } else { Err(UringError::Missing) }
}

/// The minimum `RLIMIT_MEMLOCK` with which glommio creates an executor, in bytes.
const MIN_MEMLOCK: u64 = 512 * 1024;

fn check_memlock(limit: Option<u64>) -> Result<(), UringError> {
    match limit {
        Some(bytes) if bytes < MIN_MEMLOCK => Err(UringError::MemlockTooLow { limit: format_limit(limit) }),
        _ => Ok(()),
    }
}

fn memlock_bytes() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Memlock).current
}

fn format_limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| "unlimited".to_owned(), |bytes| format!("{} KiB", bytes / 1024))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_memlock_error_names_the_limit() {
        let message = check_memlock(Some(64 * 1024)).unwrap_err().to_string();
        assert!(message.contains("64 KiB") && message.contains("ulimit -l"), "{message}");
        assert!(check_memlock(Some(8 * 1024 * 1024)).is_ok());
        assert!(check_memlock(None).is_ok());
    }
}
