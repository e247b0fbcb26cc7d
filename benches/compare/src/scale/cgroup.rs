//! A control group that limits the memory of its processes, including their page cache.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// A control group of version 1 or 2. Dropping it removes the group, whose processes must have exited.
#[derive(Debug)]
pub(crate) struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates a group with a limit of `bytes`, and without swap.
    pub(crate) fn create(bytes: u64) -> io::Result<Cgroup> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let (parent, limit, swap) = match groups.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, own)) => (format!("/sys/fs/cgroup/memory{own}"), "memory.limit_in_bytes", "memory.swappiness"),
            // In version 2, only the root may have both processes and children with limits.
            None => ("/sys/fs/cgroup".to_owned(), "memory.max", "memory.swap.max"),
        };
        let path = Path::new(&parent).join(format!("sloop-scale-{}", std::process::id()));
        let failed = |error| io::Error::other(format!("cannot limit memory in {parent}: {error}. Run this as root"));
        fs::create_dir(&path).map_err(failed)?;
        let group = Cgroup(path);
        fs::write(group.0.join(limit), bytes.to_string()).map_err(failed)?;
        if group.0.join(swap).exists() {
            fs::write(group.0.join(swap), "0").map_err(failed)?;
        }
        Ok(group)
    }

    /// Returns the start of a command line that runs the rest of the line in this group.
    pub(crate) fn wrapper(&self) -> Vec<String> {
        let members = self.0.join("cgroup.procs").display().to_string();
        ["sh", "-c", r#"echo $$ > "$0" && exec "$@""#, &members].map(str::to_owned).into()
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("scale: cannot remove {}: {error}", self.0.display());
        }
    }
}
