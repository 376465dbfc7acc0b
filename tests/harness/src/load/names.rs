//! The loads in which the nodes share names and locks: trees that another node removes, and a
//! counter below a file lock.
//!
//! No name of a tree is used twice. So a daemon that remembers every name or inode grows.

use super::{Shared, content, dir};
use crate::sys::{self, LockKind, LockMode};
use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The number of trees that each node keeps.
const TREES: usize = 32;
const TREE_FILES: u64 = 4;
/// The number of recent counts that no node may get again.
const COUNTS_KEPT: usize = 1000;
/// The size at which the shared log starts again.
const LOG_BYTES_MAX: u64 = 1 << 20;

struct Tree {
    number: u64,
    /// Whether the tree is durable, and no removal has begun.
    is_acknowledged: bool,
}

/// The trees of a node, the oldest first.
#[derive(Default)]
pub(super) struct Trees(VecDeque<Tree>);

/// The last counts that were acknowledged.
#[derive(Default)]
pub(super) struct Counts(BTreeSet<u64>);

/// Creates what all nodes share.
pub(super) fn prepare(mount: &Path) -> io::Result<()> {
    fs::create_dir_all(mount.join("load/trees"))?;
    File::create(mount.join("load/log"))?.sync_all()?;
    let counter = File::create(mount.join("load/counter"))?;
    counter.write_all_at(&[0; 8], 0)?;
    counter.sync_all()
}

fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The names and the contents of a tree's files.
fn files(writer: usize, tree: u64) -> impl Iterator<Item = (String, Vec<u8>)> {
    (tree * TREE_FILES..(tree + 1) * TREE_FILES)
        .map(move |number| (format!("file-{number}"), content(writer, number)))
}

impl Shared {
    fn tree(&self, node: usize, writer: usize, number: u64) -> PathBuf {
        self.nodes[node - 1]
            .mount
            .join(format!("load/trees/n{writer}-{number}"))
    }

    /// Builds a tree, and moves it into the shared directory. The next node verifies and removes
    /// the oldest ones.
    pub(super) fn turn_trees(&self, node: usize, number: u64) -> io::Result<()> {
        let Trees(trees) = &mut *self.nodes[node - 1].trees.lock();
        while trees.len() >= TREES {
            let remover = self.next_node(node);
            let oldest = &mut trees[0];
            self.check_tree(remover, node, oldest)?;
            oldest.is_acknowledged = false;
            let path = self.tree(remover, node, oldest.number);
            self.call(remover, "removal of a tree", || {
                unless_absent(fs::remove_dir_all(&path))
            })?;
            self.call(remover, "fsync of the directory", || {
                File::open(path.with_file_name(""))?.sync_all()
            })?;
            trees.pop_front();
        }

        let new = dir(&self.nodes[node - 1].mount, node).join("tree");
        let path = self.tree(node, node, number);
        self.call(node, "removal of a tree", || {
            unless_absent(fs::remove_dir_all(&new))
        })?;
        self.call(node, "mkdir", || fs::create_dir(&new))?;

        for (name, bytes) in files(node, number) {
            self.call(node, "lookup of an absent name", || {
                fs::exists(path.with_file_name(&name))
            })?;
            let file = self.call(node, "create", || File::create(new.join(&name)))?;
            self.call(node, "write", || file.write_all_at(&bytes, 0))?;
            self.call(node, "fsync", || file.sync_all())?;
        }

        self.call(node, "fsync of the directory", || {
            File::open(&new)?.sync_all()
        })?;
        let moved = self
            .call(node, "rename of a tree", || fs::rename(&new, &path))
            .and_then(|()| {
                self.call(node, "fsync of the directory", || {
                    File::open(path.with_file_name(""))?.sync_all()
                })
            });
        trees.push_back(Tree {
            number,
            is_acknowledged: moved.is_ok(),
        });
        moved
    }

    fn check_tree(&self, node: usize, writer: usize, tree: &Tree) -> io::Result<()> {
        for (name, bytes) in files(writer, tree.number).filter(|_| tree.is_acknowledged) {
            let path = self.tree(node, writer, tree.number).join(name);
            if self.call(node, "read", || unless_absent(fs::read(&path)))? != Some(bytes) {
                self.complain(
                    &self.losses,
                    &format!("{} is lost or wrong", path.display()),
                );
            }
        }
        Ok(())
    }

    /// Reads all acknowledged trees. Returns the number of their files.
    pub(super) fn check_trees(&self) -> u64 {
        let mut count = 0;
        for (writer, node) in (1..).zip(&self.nodes) {
            for tree in node
                .trees
                .lock()
                .0
                .iter()
                .filter(|tree| tree.is_acknowledged)
            {
                // `call` has already reported the error.
                let _ = self.check_tree(self.next_node(writer), writer, tree);
                count += TREE_FILES;
            }
        }

        count
    }

    /// Takes the next count below a lock, and appends it to the shared log.
    pub(super) fn count(&self, node: usize) -> io::Result<()> {
        let load = self.nodes[node - 1].mount.join("load");
        let counter = self.call(node, "open", || {
            File::options()
                .read(true)
                .write(true)
                .open(load.join("counter"))
        })?;
        self.call(node, "lock", || {
            sys::lock(&counter, LockKind::OpenFile, LockMode::Write, 0, 0, true)
        })?;

        let (floor, mut bytes) = (self.counts.lock().0.last().copied().unwrap_or(0), [0; 8]);
        self.call(node, "read of the counter", || {
            counter.read_exact_at(&mut bytes, 0)
        })?;

        let count = u64::from_le_bytes(bytes) + 1;
        self.call(node, "write of the counter", || {
            counter.write_all_at(&count.to_le_bytes(), 0)
        })?;
        self.call(node, "fsync of the counter", || counter.sync_all())?;
        {
            let Counts(counts) = &mut *self.counts.lock();
            if count <= floor || !counts.insert(count) {
                self.complain(
                    &self.losses,
                    &format!("n{node}: the counter gave {count} again, after {floor}"),
                );
            }
            if counts.len() > COUNTS_KEPT {
                counts.pop_first();
            }
        }

        self.call(node, "append to the log", || {
            let mut log = File::options().append(true).open(load.join("log"))?;
            if log.metadata()?.len() > LOG_BYTES_MAX {
                log.set_len(0)?;
            }
            log.write_all(format!("n{node} has count {count}\n").as_bytes())
        })
    }
}
