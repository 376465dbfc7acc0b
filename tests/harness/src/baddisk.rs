//! A disk of a real cluster that fails on demand (see the program `baddisk`). `Drop` ends it.

use crate::LATE;
use crate::cluster::{RealCluster, clock};
use nix::mount::{MntFlags, umount2};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

/// A running `baddisk`.
pub struct BadDisk {
    dir: PathBuf,
    child: Child,
    /// Removed together with the disk.
    image: Option<PathBuf>,
}

impl BadDisk {
    /// Serves an image in a new directory beside it.
    ///
    /// # Panics
    /// If `baddisk` does not start, because it is not built or there is no /dev/fuse.
    #[must_use]
    #[track_caller]
    pub fn serve(image: &Path) -> BadDisk {
        Self::serve_with(image, &[])
    }

    #[track_caller]
    fn serve_with(image: &Path, options: &[&str]) -> BadDisk {
        let dir = image.with_extension("bad");
        fs::create_dir_all(&dir).expect("a directory to mount at");
        let program = crate::cluster::program("baddisk");
        let child = Command::new(program)
            .args(options)
            .arg(image)
            .arg(&dir)
            .spawn()
            .expect("baddisk starts");
        let disk = BadDisk {
            dir,
            child,
            image: None,
        };
        let end = clock() + Duration::from_secs(10);
        while !disk.image().exists() {
            assert!(
                clock() < end,
                "{LATE}baddisk does not serve {}",
                image.display()
            );
            std::thread::sleep(Duration::from_millis(10));
        }

        disk
    }

    /// Puts a `baddisk` between a node, which must be stopped, and its disk. Drop it after the
    /// cluster.
    ///
    /// # Panics
    /// Like `serve`.
    #[must_use]
    #[track_caller]
    pub fn below(cluster: &RealCluster, node: usize) -> BadDisk {
        Self::below_with(cluster, node, &[])
    }

    /// Like `below`, with options for `baddisk`.
    ///
    /// # Panics
    /// Like `serve`.
    #[must_use]
    #[track_caller]
    pub fn below_with(cluster: &RealCluster, node: usize, options: &[&str]) -> BadDisk {
        let path = cluster.disk(node);
        // The cluster removes its own directory, so the image goes beside it.
        let image = PathBuf::from(format!("{}-disk-{node}.img", cluster.dir().display()));
        fs::rename(&path, &image).expect("the disk can be moved");
        let mut disk = BadDisk::serve_with(&image, options);
        std::os::unix::fs::symlink(disk.image(), &path).expect("a link in the disk's place");
        disk.image = Some(image);
        disk
    }

    /// The path of the disk.
    #[must_use]
    pub fn image(&self) -> PathBuf {
        self.dir.join("disk.img")
    }

    /// The file that holds the disk's contents. No command makes its reads fail.
    #[must_use]
    pub fn contents(&self) -> PathBuf {
        self.dir.with_extension("img")
    }

    /// The active commands, and the bad sectors that reads have met.
    ///
    /// # Panics
    /// If the program has ended.
    #[must_use]
    #[track_caller]
    pub fn report(&self) -> String {
        fs::read_to_string(self.dir.join("control")).expect("baddisk answers")
    }

    /// Sends a command to `baddisk`.
    ///
    /// # Panics
    /// If the program does not understand the order.
    #[track_caller]
    pub fn order(&self, order: &str) {
        fs::write(self.dir.join("control"), order).expect("baddisk accepts the command");
    }
}

impl Drop for BadDisk {
    fn drop(&mut self) {
        // A process that has the disk open cannot exit while calls hang.
        let _ = fs::write(self.dir.join("control"), "go");
        if umount2(&self.dir, MntFlags::empty()).is_err() {
            let _ = umount2(&self.dir, MntFlags::MNT_FORCE | MntFlags::MNT_DETACH);
            let _ = self.child.kill();
        }

        // `baddisk` runs until the last copy of its mount is gone, and any mount namespace of this
        // machine may have one. Removing the directory also detaches the copies that are private.
        if fs::remove_dir(&self.dir).is_err() {
            let _ = self.child.kill();
        }
        let _ = self.child.wait();
        let _ = self.image.take().map(fs::remove_file);
    }
}
