//! Directories in which changes are made and looked at. Only one thread at a time uses each.
//!
//! A node's kernel normally caches the names in a directory. After another node has changed it, the
//! kernel caches none there for 2 s (`fuse`). Without cached names, nothing could be stale. So a
//! changed directory rests until its names are cached again, and there are as many directories as
//! necessary.

use crate::changes;
use crate::looks::View;
use harness::cluster::clock;
use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The time after which a directory is treated as if it had never been shared.
const REST: Duration = Duration::from_secs(3);

/// One directory, as each node sees it.
pub(crate) struct Ground {
    pub(crate) views: Vec<View>,
    /// Counts changes, so that no two have the same contents.
    pub(crate) turn: u32,
}

/// All directories of a run.
pub(crate) struct Grounds {
    /// Their parent directory, through each node's mount.
    roots: Vec<PathBuf>,
    resting: Mutex<VecDeque<(Duration, Ground)>>,
    made: AtomicU32,
}

impl Grounds {
    /// Creates a new parent directory in a directory that is visible through all these paths.
    pub(crate) fn new(dirs: &[PathBuf]) -> io::Result<Grounds> {
        let name = format!("coherence-{}", std::process::id());
        let roots: Vec<PathBuf> = dirs.iter().map(|dir| dir.join(&name)).collect();
        fs::create_dir(&roots[0])?;
        Ok(Grounds {
            roots,
            resting: Mutex::default(),
            made: AtomicU32::new(0),
        })
    }

    /// The paths of a file beside the directories, through each node's mount.
    pub(crate) fn paths(&self, name: &str) -> Vec<PathBuf> {
        self.roots.iter().map(|root| root.join(name)).collect()
    }

    pub(crate) fn made(&self) -> u32 {
        self.made.load(Ordering::SeqCst)
    }

    /// Returns a directory that has rested, or a new one.
    pub(crate) fn take(&self) -> io::Result<Ground> {
        let mut resting = self.resting.lock().unwrap_or_else(PoisonError::into_inner);
        if resting
            .front()
            .is_some_and(|(since, _)| clock() >= *since + REST)
            && let Some((_, ground)) = resting.pop_front()
        {
            return Ok(ground);
        }

        drop(resting);
        let number = self.made.fetch_add(1, Ordering::SeqCst);
        let name = number.to_string();
        changes::set_up(&self.roots[number as usize % self.roots.len()].join(&name))?;

        let views = self
            .roots
            .iter()
            .map(|root| View::new(root.join(&name)))
            .collect();
        Ok(Ground { views, turn: 0 })
    }

    pub(crate) fn put(&self, mut ground: Ground) {
        for view in &mut ground.views {
            view.close();
        }
        self.resting
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push_back((clock(), ground));
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.roots[0])
    }
}
