//! Counts the round trips of jobs on a tree that another node has changed last, and what they cost
//! a reader on a third node.

use super::kernel::Kernel;
use super::{Fs, ROUND_TRIP, cost, with_cluster};
use fs::Ino;
use fs::ops::NewNode;
use sld::Mode;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

const GROUPS: u32 = 5;
const DIRECTORIES: u32 = 40;
const FILES_EACH: u32 = 20;
const FILES: u32 = DIRECTORIES * FILES_EACH;

/// The paths of the directories that have files, sorted by name.
fn directories() -> Vec<String> {
    let path = |number: u32| format!("top/g{}/d{number}", number % GROUPS);
    let mut paths = Vec::from_iter((0..DIRECTORIES).map(path));
    paths.sort();
    paths
}

/// The paths of a directory's files, in an order that is neither sorted nor that of a listing.
fn files_in(dir: &str) -> Vec<String> {
    let path = |step: u32| format!("{dir}/f{}", step * 7 % FILES_EACH);
    (0..FILES_EACH).map(path).collect()
}

async fn make_tree(nodes: [Fs; 3]) -> fs::Result<[Kernel; 3]> {
    let kernels = nodes.map(|fs| Kernel {
        fs,
        delay: Duration::ZERO,
    });
    let maker = &kernels[0];
    maker.make("top", NewNode::Directory).await?;
    for group in 0..GROUPS {
        maker
            .make(&format!("top/g{group}"), NewNode::Directory)
            .await?;
    }
    for dir in directories() {
        maker.make(&dir, NewNode::Directory).await?;
        for file in 0..FILES_EACH {
            maker.put(&format!("{dir}/f{file}"), 0).await?;
        }
    }
    settle(maker).await?;
    Ok(kernels)
}

/// Lets the node write its changes, and forget its job.
async fn settle(kernel: &Kernel) -> fs::Result<()> {
    kernel.fs.sync().await?;
    sleep(Duration::from_secs(5)).await;
    Ok(())
}

/// `chmod -R`, which changes one file in `stride`.
async fn chmod_tree(kernel: &Kernel, dir: &str, stride: usize) -> fs::Result<()> {
    if stride == 1 {
        kernel.chmod(dir).await?;
    }
    for (place, name) in kernel.list(dir).await?.iter().enumerate() {
        let path = format!("{dir}/{name}");
        if !name.starts_with('f') {
            Box::pin(chmod_tree(kernel, &path, stride)).await?;
        } else if place.is_multiple_of(stride) {
            kernel.chmod(&path).await?;
        }
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Job {
    Chmod,
    /// `tar x` over the tree.
    Unpack,
    /// `rsync` that replaces each file.
    Replace,
    /// `cp -al`.
    Link,
    /// `mv DIR/* OTHER` for each directory.
    Move,
}

impl Job {
    async fn run(self, kernel: &Kernel) -> fs::Result<()> {
        if let Job::Chmod = self {
            return chmod_tree(kernel, "top", 1).await;
        }
        for (number, dir) in directories().iter().enumerate() {
            self.run_in(kernel, dir, &format!("{self:?}{number}"))
                .await?;
        }
        Ok(())
    }

    async fn run_in(self, kernel: &Kernel, dir: &str, target: &str) -> fs::Result<()> {
        if let Job::Link | Job::Move = self {
            kernel.make(target, NewNode::Directory).await?;
            kernel.list(dir).await?;
        }
        for (number, path) in files_in(dir).iter().enumerate() {
            let new_path = format!("{target}/{number}");
            match self {
                Job::Chmod => kernel.chmod(path).await?,
                Job::Unpack => {
                    kernel.stat(path).await?;
                    kernel.unlink(path).await?;
                    kernel.put(path, 0).await?;
                }
                Job::Replace => {
                    let draft = format!("{dir}/.draft");
                    kernel.stat(path).await?;
                    kernel.put(&draft, 0).await?;
                    kernel.rename(&draft, path).await?;
                }
                Job::Link => kernel.link(path, &new_path).await?,
                Job::Move => kernel.rename(path, &new_path).await?,
            }
        }
        Ok(())
    }
}

/// Two nodes take turns, so each job finds all tokens on the other one.
#[test]
fn changes_of_a_tree_share_round_trips() {
    with_cluster(async |world, nodes| {
        let kernels = make_tree(nodes).await?;
        let jobs = [
            (Job::Chmod, 0.2),
            (Job::Link, 0.2),
            (Job::Unpack, 0.2),
            (Job::Replace, 0.5),
            (Job::Move, 0.2),
        ];
        let mut excesses = Vec::new();
        for (turn, (job, limit)) in jobs.into_iter().enumerate() {
            let kernel = &kernels[1 - turn % 2];
            let trips = cost(world, FILES, job.run(kernel)).await?.trips;
            println!("{job:?}: {trips:.3} round trips for each file");
            if trips > limit {
                excesses.push((job, trips));
            }
            settle(kernel).await?;
        }
        assert!(excesses.is_empty(), "{excesses:?}");
        Ok(())
    });
}

/// As `rsync` does in an unchanged tree.
#[test]
fn sorted_look_ups_share_round_trips() {
    with_cluster(async |world, nodes| {
        let kernels = make_tree(nodes).await?;
        let stat_all = async {
            for dir in directories() {
                for path in files_in(&dir) {
                    kernels[1].stat(&path).await?;
                }
            }
            Ok(())
        };
        let trips = cost(world, DIRECTORIES, stat_all).await?.trips;
        println!("{trips:.2} round trips for each directory");
        assert!(trips <= 2.0);

        // A web server opens a few files here and there, and must take no others.
        settle(&kernels[1]).await?;
        chmod_tree(&kernels[0], "top", 1).await?;
        settle(&kernels[0]).await?;
        // The count must not include the tokens that the nodes' own work takes back meanwhile.
        sleep(Duration::from_secs(4)).await;
        let before = super::hand_overs(world, Some(2));
        for dir in directories() {
            for path in files_in(&dir).iter().take(3) {
                kernels[2].stat(path).await?;
            }
        }
        let taken = super::hand_overs(world, Some(2)) - before;
        assert!(taken <= u64::from(2 + GROUPS + 4 * DIRECTORIES), "{taken}");
        Ok(())
    });
}

fn lacks_token(kernel: &Kernel, file: Ino) -> bool {
    let wants = [(file.object(), Mode::Shared)];
    kernel.fs.disk().try_acquire(&wants).is_none()
}

/// Reads one file of each directory in a tight loop during a job, and once more after it. Returns
/// how often the reader has had to wait.
async fn waits_of_reader(
    reader: &Kernel,
    job: impl Future<Output = fs::Result<()>>,
) -> fs::Result<u32> {
    let mut files = Vec::new();
    for dir in directories() {
        files.push(reader.stat(&format!("{dir}/f9")).await?);
    }

    let waits = Cell::new(0);
    let read_all = async || -> fs::Result<()> {
        for file in &files {
            waits.set(waits.get() + u32::from(lacks_token(reader, *file)));
            reader.fs.attributes(*file).await?;
        }
        Ok(())
    };
    let is_done = Cell::new(false);
    let work = async {
        let result = job.await;
        is_done.set(true);
        result
    };
    let read = async {
        while !is_done.get() {
            read_all().await?;
            sleep(ROUND_TRIP / 4).await;
        }
        read_all().await
    };
    let (worked, has_read) = tokio::join!(biased; work, read);
    worked.and(has_read)?;
    Ok(waits.get())
}

/// Without a prefetch, the reader waits once for each of its files. The prefetch notices the reader
/// only when that takes a token back, which may happen once for each rest.
#[test]
fn a_reader_waits_once_for_each_change() {
    const RESTS: u32 = 6;
    with_cluster(async |_, nodes| {
        let [_, changer, reader] = make_tree(nodes).await?;
        // The job must leave the reader time between the prefetch and the change.
        let changer = Kernel {
            delay: Duration::from_millis(1),
            ..changer
        };
        let waits = waits_of_reader(&reader, chmod_tree(&changer, "top", 1)).await?;
        println!("{waits} waits for {DIRECTORIES} files");
        assert!((DIRECTORIES..=DIRECTORIES + RESTS).contains(&waits));
        Ok(())
    });
}

#[test]
fn sparse_changes_take_no_other_tokens() {
    const STRIDE: u32 = 10;
    with_cluster(async |_, nodes| {
        let [_, changer, reader] = make_tree(nodes).await?;
        let mut files = Vec::new();
        for dir in directories() {
            for path in files_in(&dir) {
                files.push(reader.stat(&path).await?);
            }
        }
        chmod_tree(&changer, "top", STRIDE as usize).await?;

        files.retain(|file| lacks_token(&reader, *file));
        assert_eq!(files.len() as u32, FILES / STRIDE);
        Ok(())
    });
}
