//! Checks that io_uring is usable before an executor starts, because glommio panics or hangs otherwise.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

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
    /// glommio cannot read the properties of the data directory's disk.
    #[error("the io_uring backend needs {} to describe the disk, but cannot read it: {cause}", .path.display())]
    Sysfs { path: PathBuf, cause: io::Error },
    /// The descriptors of the executor's rings cannot be found.
    #[error("the io_uring backend needs /proc/self/fd to find its rings: {0}. Mount /proc")]
    Rings(io::Error),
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

/// Reads everything in `/sys` that glommio reads when a thread first opens a file in `directory`, and fails wherever
/// glommio would panic. It reads nothing else there, because sloop pins its threads itself.
pub(crate) fn block_device(directory: &Path) -> Result<(), UringError> {
    let major = rustix::fs::major(fs::metadata(directory).map_err(UringError::Other)?.dev());
    // glommio takes minor number 0 for the disk, although that may be another disk, or a partition, which has no queue.
    check_device(Path::new(&format!("/sys/dev/block/{major}:0")))
}

/// The largest logical block size that Linux supports, in bytes. glommio allocates a buffer of one block.
const MAX_BLOCK_BYTES: usize = 64 * 1024;

fn check_device(device: &Path) -> Result<(), UringError> {
    let unreadable = |name: &str, cause| UringError::Sysfs { path: device.join(name), cause };
    match fs::canonicalize(device) {
        Ok(_) => {}
        // glommio uses defaults for a device that is not listed.
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(cause) => return Err(unreadable("", cause)),
    }
    let check = |name: &str, is_valid: fn(&str) -> bool| match fs::read_to_string(device.join(name)) {
        Ok(text) if is_valid(text.trim_matches('\n')) => Ok(()),
        Ok(text) => Err(unreadable(name, io::Error::other(format!("unexpected contents {text:?}")))),
        Err(cause) => Err(unreadable(name, cause)),
    };
    for name in QUEUE_NUMBERS {
        check(&format!("queue/{name}"), |text| text.parse::<isize>().is_ok())?;
    }
    check("queue/logical_block_size", |text| text.parse().is_ok_and(|bytes: usize| bytes <= MAX_BLOCK_BYTES))?;
    check("queue/write_cache", |text| matches!(text, "write back" | "write through"))?;
    let parts = fs::read_dir(device.join("slaves")).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    parts.map(drop).map_err(|cause| unreadable("slaves", cause))
}

/// The properties of a device's queue that glommio parses as numbers, but that may have any value.
const QUEUE_NUMBERS: [&str; 6] =
    ["rotational", "minimum_io_size", "optimal_io_size", "physical_block_size", "max_sectors_kb", "max_segment_size"];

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
    fn device_needs_every_property_unless_it_is_unlisted() {
        let sysfs = tempfile::tempdir().unwrap();
        let device = sysfs.path().join("259:0");
        assert!(check_device(&device).is_ok());
        let assert_blames = |name: &str| {
            let message = check_device(&device).unwrap_err().to_string();
            assert!(message.contains(&format!("259:0/{name}")), "{message}");
        };
        fs::create_dir_all(device.join("queue")).unwrap();
        let numbers = QUEUE_NUMBERS.map(|name| (name, "", "0\n"));
        let others = [("logical_block_size", "-1\n", "4096\n"), ("write_cache", "none\n", "write back\n")];
        for (name, invalid, valid) in numbers.into_iter().chain(others) {
            let name = format!("queue/{name}");
            assert_blames(&name);
            fs::write(device.join(&name), invalid).unwrap();
            assert_blames(&name);
            fs::write(device.join(&name), valid).unwrap();
        }
        assert_blames("slaves");
        fs::create_dir(device.join("slaves")).unwrap();
        assert!(check_device(&device).is_ok());
    }

    #[test]
    fn low_memlock_error_names_the_limit() {
        let message = check_memlock(Some(64 * 1024)).unwrap_err().to_string();
        assert!(message.contains("64 KiB") && message.contains("ulimit -l"), "{message}");
        assert!(check_memlock(Some(8 * 1024 * 1024)).is_ok());
        assert!(check_memlock(None).is_ok());
    }
}
