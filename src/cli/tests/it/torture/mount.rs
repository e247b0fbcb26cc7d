//! Small file systems for tests: an ext4 image on a loop device, or a tmpfs. Requires root.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::harness::run_as_root;
use crate::machine::temp_dir;

/// A mounted file system. Dropping it unmounts the file system.
pub(crate) struct Mount {
    dir: TempDir,
}

impl Mount {
    fn new() -> Mount {
        let mount = Mount { dir: temp_dir() };
        fs::create_dir(mount.path()).unwrap();
        mount
    }

    /// Mounts an ext4 file system of this size.
    pub(crate) fn small(mib: u64) -> Mount {
        let mount = Mount::new();
        let image = mount.dir.path().join("image");
        File::create(&image).unwrap().set_len(mib * 1_024 * 1_024).unwrap();
        let image = image.to_str().unwrap();
        // The node runs as root, so disable the blocks that ext4 reserves for root.
        run_as_root(&["mkfs.ext4", "-q", "-F", "-m", "0", image]);
        run_as_root(&["mount", "-o", "loop", image, mount.path().to_str().unwrap()]);
        mount
    }

    /// Mounts a world-writable tmpfs of this size.
    pub(crate) fn tmpfs(mib: u64) -> Mount {
        let mount = Mount::new();
        run_as_root(&["mount", "-t", "tmpfs", "-o", &format!("size={mib}M"), "none", mount.path().to_str().unwrap()]);
        mount
    }

    /// Changes the size of a tmpfs.
    pub(crate) fn resize(&self, mib: u64) {
        run_as_root(&["mount", "-o", &format!("remount,size={mib}M"), self.path().to_str().unwrap()]);
    }

    /// Creates a read-only bind mount of a directory.
    pub(crate) fn read_only(source: &Path) -> Mount {
        let mount = Mount::new();
        let path = mount.path();
        run_as_root(&["mount", "--bind", source.to_str().unwrap(), path.to_str().unwrap()]);
        run_as_root(&["mount", "-o", "remount,ro,bind", path.to_str().unwrap()]);
        mount
    }

    /// Returns the mount point.
    pub(crate) fn path(&self) -> PathBuf {
        self.dir.path().join("disk")
    }

    /// Fills the disk with a file. Returns its path, so that the test can delete it.
    pub(crate) fn fill(&self) -> PathBuf {
        let filler = self.path().join("filler");
        let mut file = File::options().create(true).append(true).open(&filler).unwrap();
        for bytes in [1_024 * 1_024, 4_096] {
            loop {
                match file.write_all(&vec![1; bytes]).and_then(|()| file.sync_data()) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("{error}"),
                }
            }
        }
        filler
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // After a failed test, a node may still have open files. A lazy unmount succeeds anyway.
        // The command fails only if the mount did.
        let _ = Command::new("umount").arg("-l").arg(self.path()).stderr(Stdio::null()).status();
    }
}
