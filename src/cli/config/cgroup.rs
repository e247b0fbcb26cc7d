//! Finds the cgroup limits of this process, as set by systemd or a container runtime.
//!
//! `/proc/self/cgroup` names the cgroup of the process, and `/proc/self/mountinfo` says where the hierarchy is mounted.
//! Every cgroup up to the root may have a limit, and the lowest one applies.

use std::fs;
use std::path::{Path, PathBuf};

use procfs::process::{MountInfo, Process};
use procfs::{ProcessCGroup, ProcessCGroups};

/// A cgroup controller, and its limit files in cgroup v2 and v1.
pub(super) struct Controller {
    name: &'static str,
    files: &'static [&'static str],
}

/// Limits memory, in bytes. Above `memory.high`, the kernel throttles the process almost to a halt.
pub(super) const MEMORY: Controller =
    Controller { name: "memory", files: &["memory.max", "memory.high", "memory.limit_in_bytes"] };

/// Limits the number of threads.
pub(super) const PIDS: Controller = Controller { name: "pids", files: &["pids.max"] };

impl Controller {
    /// Returns the lowest limit that applies to this process, if there is one.
    pub(super) fn limit(&self) -> Option<u64> {
        let groups = Process::myself().ok()?.cgroups().ok()?;
        let mountinfo = fs::read("/proc/self/mountinfo").ok()?;
        self.lowest_limit(&groups, &String::from_utf8_lossy(&mountinfo), |file| fs::read_to_string(file).ok())
    }

    fn lowest_limit(
        &self,
        groups: &ProcessCGroups,
        mountinfo: &str,
        read: impl Fn(&Path) -> Option<String>,
    ) -> Option<u64> {
        // `Process::mountinfo` would fail as a whole on any unusual mount, such as one with an empty source.
        let mounts: Vec<MountInfo> = mountinfo.lines().filter_map(|line| MountInfo::from_line(line).ok()).collect();
        let directories = groups.into_iter().flat_map(|group| self.directories(group, &mounts));
        let files = directories.flat_map(|directory| self.files.iter().map(move |name| directory.join(name)));
        files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
    }

    /// Returns the directories of `group` and of its visible ancestors, if its hierarchy may have this controller.
    fn directories(&self, group: &ProcessCGroup, mounts: &[MountInfo]) -> Vec<PathBuf> {
        let has_controller = group.controllers.iter().any(|name| name == self.name);
        let mount = mounts.iter().find(|mount| match mount.fs_type.as_str() {
            "cgroup2" => group.hierarchy == 0,
            "cgroup" => has_controller && mount.super_options.contains_key(self.name),
            _ => false,
        });
        let Some(mount) = mount else { return Vec::new() };
        // A container may see its own group as the root.
        let inner = Path::new(&group.pathname).strip_prefix(&mount.root).unwrap_or(Path::new(""));
        inner.ancestors().map(|group| mount.mount_point.join(group)).collect()
    }
}

#[cfg(test)]
mod tests {
    use procfs::FromBufRead;

    use super::*;

    const VERSION_2: &str = "29 22 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate";

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        limit_of(&MEMORY, groups, mounts, files)
    }

    fn limit_of(controller: &Controller, groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let read =
            |path: &Path| files.iter().find(|(file, _)| Path::new(file) == path).map(|(_, text)| text.to_string());
        controller.lowest_limit(&ProcessCGroups::from_buf_read(groups.as_bytes()).unwrap(), mounts, read)
    }

    #[test]
    fn finds_thread_limit_despite_unusual_mount() {
        let mounts = format!("28 22 0:25 / /mnt rw - tmpfs  rw\n{VERSION_2}");
        let files = [("/sys/fs/cgroup/a/pids.max", "512\n"), ("/sys/fs/cgroup/a/b/pids.max", "max\n")];
        assert_eq!(limit_of(&PIDS, "0::/a/b\n", &mounts, &files), Some(512));

        let mounts = "40 32 0:33 / /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids";
        let files = [("/sys/fs/cgroup/pids/a/pids.max", "100\n"), ("/sys/fs/cgroup/pids/b/pids.max", "1\n")];
        assert_eq!(limit_of(&PIDS, "5:pids:/a\n4:memory:/b\n", mounts, &files), Some(100));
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
