//! Trees of small files. `bench` measures the speed on them, and a test of real clusters counts the
//! requests.

use cluster::prng::Prng;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Waits until the kernel has dropped what a FUSE server let it cache for the usual second.
pub fn outwait_lifetimes() {
    std::thread::sleep(Duration::from_millis(1500));
}

/// An archive of a synthetic source tree, the same on each run. Its top directory is `src`.
pub struct SourceTree {
    dir: tempfile::TempDir,
}

impl SourceTree {
    /// The number of files.
    pub const FILES: usize = 2000;
    const FILES_PER_DIR: usize = 12;

    /// Makes the archive in a temporary directory that all users can read.
    pub fn new() -> io::Result<SourceTree> {
        let tree = SourceTree {
            dir: tempfile::tempdir()?,
        };
        let dir = tree.dir.path();
        let mut prng = Prng::new(1);
        for i in 0..Self::FILES {
            let place = i / Self::FILES_PER_DIR;
            let sub = dir.join(format!("src/part{}/module{place}", place / 8));
            fs::create_dir_all(&sub)?;

            // Most files are small, and a few are large.
            let most = 8 << prng.below(8);
            let lines = 4 + prng.below(most);
            let mut text = String::new();
            for _ in 0..lines {
                text.push_str(&format!(
                    "let value_{:x} = {};\n",
                    prng.below(4096),
                    prng.below(1_000_000)
                ));
            }
            fs::write(sub.join(format!("file{i}.rs")), text)?;
        }

        // Git reads a file again if it is as new as the index.
        if !Command::new("tar")
            .args(["cf", "tree.tar", "--mtime=2020-01-01", "src"])
            .current_dir(dir)
            .status()?
            .success()
        {
            return Err(io::Error::other("tar failed"));
        }

        fs::remove_dir_all(dir.join("src"))?;
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        fs::set_permissions(tree.archive(), Permissions::from_mode(0o644))?;
        Ok(tree)
    }

    /// The archive's path.
    #[must_use]
    pub fn archive(&self) -> PathBuf {
        self.dir.path().join("tree.tar")
    }
}

/// Empty files below two levels of directories, each of which has 20 entries.
pub struct WideTree {
    files: Vec<PathBuf>,
}

impl WideTree {
    const WIDTH: usize = 20;

    /// Computes the paths, and touches no file.
    #[must_use]
    pub fn new(top: &Path, files: usize) -> WideTree {
        let path = |i| {
            top.join(format!(
                "part{}/module{}/file{i}",
                i / Self::WIDTH / Self::WIDTH,
                i / Self::WIDTH
            ))
        };
        WideTree {
            files: (0..files).map(path).collect(),
        }
    }

    /// The paths of the files.
    #[must_use]
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }

    /// Creates the directories and the files.
    pub fn create(&self) -> io::Result<()> {
        for files in self.files.chunks(Self::WIDTH) {
            files[0].parent().map_or(Ok(()), fs::create_dir_all)?;
            files
                .iter()
                .try_for_each(|file| File::create_new(file).map(drop))?;
        }
        Ok(())
    }

    /// Calls `stat` for each file. `fs::metadata` would also ask for the time of birth, which only
    /// some file systems know.
    pub fn stat(&self) -> io::Result<()> {
        Ok(self
            .files
            .iter()
            .try_for_each(|file| nix::sys::stat::stat(file).map(drop))?)
    }
}
