//! A small disk for a test: an ext4 image on a loop device, or a tmpfs. Needs root.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::harness::run_as_root;

/// A mounted file system. Dropping it unmounts the file system.
pub(crate) struct Mount {
    folder: TempDir,
}

impl Mount {
    /// Mounts a disk of this size.
    pub(crate) fn small(mib: u64) -> Mount {
        let mount = Mount { folder: folder() };
        let image = mount.folder.path().join("image");
        fs::create_dir(mount.path()).unwrap();
        File::create(&image).unwrap().set_len(mib * 1_024 * 1_024).unwrap();
        let (image, path) = (image.to_str().unwrap(), mount.path());
        let path = path.to_str().unwrap();
        // The node runs as root. Without reserved blocks, a full disk is also full for root.
        run_as_root(&["mkfs.ext4", "-q", "-F", "-m", "0", image]);
        run_as_root(&["mount", "-o", "loop", image, path]);
        mount
    }

    /// Mounts a tmpfs of this size, which every user may write to.
    pub(crate) fn tmpfs(mib: u64) -> Mount {
        let mount = Mount { folder: folder() };
        fs::create_dir(mount.path()).unwrap();
        run_as_root(&["mount", "-t", "tmpfs", "-o", &format!("size={mib}M"), "none", mount.path().to_str().unwrap()]);
        mount
    }

    /// Mounts a folder a second time, read-only.
    pub(crate) fn read_only(of: &Path) -> Mount {
        let mount = Mount { folder: folder() };
        fs::create_dir(mount.path()).unwrap();
        let (of, path) = (of.to_str().unwrap(), mount.path());
        let path = path.to_str().unwrap();
        run_as_root(&["mount", "--bind", of, path]);
        run_as_root(&["mount", "-o", "remount,ro,bind", path]);
        mount
    }

    /// The mount point.
    pub(crate) fn path(&self) -> PathBuf {
        self.folder.path().join("disk")
    }

    /// Fills the disk with a file. Returns its path, so that the test can delete it.
    pub(crate) fn fill(&self) -> PathBuf {
        let ballast = self.path().join("ballast");
        let mut file = File::options().create(true).append(true).open(&ballast).unwrap();
        for bytes in [1_024 * 1_024, 4_096] {
            loop {
                match file.write_all(&vec![1; bytes]).and_then(|()| file.sync_data()) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("{error}"),
                }
            }
        }
        ballast
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // After a failed test, a node may still have open files. A lazy unmount succeeds anyway.
        // The command fails only if the mount did.
        let _ = Command::new("umount").arg("-l").arg(self.path()).stderr(Stdio::null()).status();
    }
}

fn folder() -> TempDir {
    tempfile::Builder::new().prefix("disk-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}
