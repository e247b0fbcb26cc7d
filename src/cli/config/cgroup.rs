//! Finds the cgroup memory limit of this process, as set by systemd or a container runtime.
//!
//! `/proc/self/cgroup` names the cgroup of the process, and `/proc/self/mountinfo` says where the hierarchy is mounted.
//! Every cgroup up to the root may have a limit, and the lowest one applies.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// The memory limit files of cgroup v2 and v1. Above `memory.high`, the kernel throttles the process almost to a halt.
const LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// Returns the lowest memory limit that applies to this process in bytes, if there is one.
pub(super) fn memory_limit() -> Option<u64> {
    let groups = read_to_string("/proc/self/cgroup").ok()?;
    let mounts = read_to_string("/proc/self/mountinfo").ok()?;
    lowest_limit(&groups, &mounts, |file| read_to_string(file).ok())
}

fn lowest_limit(groups: &str, mounts: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let directories = groups.lines().filter_map(Cgroup::parse).flat_map(|group| group.directories(mounts));
    let limits =
        directories.flat_map(|directory| LIMIT_FILES.map(|name| read(&directory.join(name))?.trim().parse().ok()));
    limits.flatten().min()
}

/// The cgroup of a process in one hierarchy.
struct Cgroup<'a> {
    /// Whether this is the memory hierarchy of cgroup v1, rather than the unified hierarchy of v2.
    is_version_1: bool,
    path: &'a Path,
}

impl Cgroup<'_> {
    /// Parses a line such as `0::/system.slice/sloop.service` or `4:memory:/docker/cafe`.
    fn parse(line: &str) -> Option<Cgroup<'_>> {
        let (_id, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let is_version_1 = controllers.split(',').any(|controller| controller == "memory");
        (is_version_1 || controllers.is_empty()).then_some(Cgroup { is_version_1, path: Path::new(path) })
    }

    /// Returns the directories of the cgroup and of those ancestors that are visible to this process.
    fn directories(&self, mounts: &str) -> Vec<PathBuf> {
        let Some((root, mount_point)) = mounts.lines().find_map(|line| self.parse_mount(line)) else {
            return Vec::new();
        };
        // A container may see its own group as the root.
        let inner = self.path.strip_prefix(root).unwrap_or(Path::new(""));
        inner.ancestors().map(|group| Path::new(mount_point).join(group)).collect()
    }

    /// Returns the root cgroup and the mount point, if this line of `mountinfo` describes the hierarchy.
    fn parse_mount<'a>(&self, line: &'a str) -> Option<(&'a str, &'a str)> {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mut filesystem = filesystem.split(' ');
        let is_ours = match filesystem.next()? {
            "cgroup2" => !self.is_version_1,
            "cgroup" => self.is_version_1 && filesystem.nth(1)?.split(',').any(|option| option == "memory"),
            _ => false,
        };
        let mut fields = mount.split(' ').skip(3);
        is_ours.then_some((fields.next()?, fields.next()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_2: &str = "29 22 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate";

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let read =
            |path: &Path| files.iter().find(|(file, _)| Path::new(file) == path).map(|(_, text)| text.to_string());
        lowest_limit(groups, mounts, read)
    }

    #[test]
    fn finds_limit_of_systemd_unit_or_slice() {
        let unit = "/sys/fs/cgroup/system.slice/sloop.service/memory.max";
        let groups = "0::/system.slice/sloop.service\n";
        assert_eq!(limit(groups, VERSION_2, &[(unit, "268435456\n")]), Some(256 << 20));
        let slice = ("/sys/fs/cgroup/system.slice/memory.high", "1048576\n");
        assert_eq!(limit(groups, VERSION_2, &[(unit, "268435456\n"), slice]), Some(1 << 20));
        assert_eq!(limit(groups, VERSION_2, &[(unit, "max\n")]), None);
    }

    #[test]
    fn finds_container_limit_with_or_without_namespace() {
        let own = [("/sys/fs/cgroup/memory.max", "1000")];
        assert_eq!(limit("0::/\n", VERSION_2, &own), Some(1_000));

        let groups = "5:cpu,cpuacct:/docker/cafe\n4:memory:/docker/cafe\n0::/\n";
        let mounts = "40 32 0:33 /docker/cafe /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu,cpuacct\n\
                      41 32 0:34 /docker/cafe /sys/fs/cgroup/memory ro master:9 - cgroup cgroup rw,memory";
        assert_eq!(limit(groups, mounts, &[("/sys/fs/cgroup/memory/memory.limit_in_bytes", "2000\n")]), Some(2_000));
    }

    #[test]
    fn checks_both_versions_in_hybrid_hierarchy() {
        let groups = "4:memory:/a/b\n0::/c\n";
        let mounts = "41 32 0:34 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                      42 32 0:35 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw";
        let files = [
            ("/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "3000"),
            ("/sys/fs/cgroup/memory/a/b/memory.limit_in_bytes", "9223372036854771712"),
            ("/sys/fs/cgroup/unified/c/memory.max", "4000"),
        ];
        assert_eq!(limit(groups, mounts, &files), Some(3_000));
        assert_eq!(limit(groups, "", &files), None);
    }
}
