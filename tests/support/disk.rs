//! Small file systems that a test can fill.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// A small tmpfs file system, which is unmounted when this value is dropped.
pub struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// Mounts a tmpfs of the given size at `path`.
    pub fn mount(path: &Path, megabytes: u32) -> Self {
        std::fs::create_dir_all(path).expect("a directory");
        let size = format!("size={megabytes}m");
        mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(size.as_str()))
            .expect("a small file system");
        Self { path: path.to_owned() }
    }

    fn filler_path(&self) -> PathBuf {
        self.path.join("filler")
    }

    /// Fills the file system to the last byte.
    pub fn fill(&self) {
        let mut filler =
            File::options().create(true).append(true).open(self.filler_path()).expect("a file");
        // Write large blocks first, and then smaller blocks until no byte is free.
        for size in [1 << 20, 4096, 1] {
            while filler.write_all(&vec![b'f'; size]).is_ok() {}
        }
    }

    /// Frees the space that `fill` took.
    pub fn free(&self) {
        match std::fs::remove_file(self.filler_path()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => panic!("{error}"),
            _ => {}
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Use a lazy unmount, because processes may still use the file system.
        if let Err(error) = umount2(&self.path, MntFlags::MNT_DETACH) {
            eprintln!("{} stays mounted: {error}", self.path.display());
        }
    }
}
