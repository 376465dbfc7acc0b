//! The cost of the order of a program's renames and removals.

use super::{Cost, Fs, SLACK, cost, make, with_cluster, with_options, write};
use crate::world::{World, WorldOptions};
use fs::ops::data::At;
use fs::{Caller, Ino, NewNode, ProgramId, RenameFlags};
use std::sync::Arc;

const STEPS: u32 = 20;
const UPLOAD_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
enum Job {
    SqliteCommit,
    /// A commit with `journal_mode=TRUNCATE`.
    SqliteTruncate,
    SaveByRename,
    UnsyncedSave,
    MaildirDelivery,
    MaildirDeliveryByRename,
}

fn as_program(fs: &Fs) -> Fs {
    let fs = fs.for_call(None);
    fs.call().expect("a call").set_program(ProgramId(1));
    Arc::new(fs)
}

async fn file(fs: &Fs, dir: Ino, name: &str, bytes: usize) -> fs::Result<Ino> {
    let file = make(fs, dir, name, NewNode::File).await?;
    write(fs, file, At::End, bytes).await?;
    Ok(file)
}

async fn move_name(fs: &Fs, (from, old): (Ino, &str), (to, new): (Ino, &str)) -> fs::Result<()> {
    let caller = Caller::default();
    let flags = RenameFlags::Replace;
    fs.rename(&caller, from, old.as_bytes(), to, new.as_bytes(), flags)
        .await
}

async fn publish(fs: &Fs, dir: Ino) -> fs::Result<()> {
    move_name(fs, (dir, "draft"), (dir, "text")).await
}

async fn cost_of(world: &World, fs: &Fs, job: Job) -> fs::Result<Cost> {
    let caller = Caller::default();
    let top = make(fs, fs.root(), format!("{job:?}"), NewNode::Directory).await?;
    let tmp = make(fs, top, "tmp", NewNode::Directory).await?;
    let new = make(fs, top, "new", NewNode::Directory).await?;
    let database = file(fs, tmp, "database", 8192).await?;
    let journal = make(fs, tmp, "journal", NewNode::File).await?;
    fs.sync().await?;

    let steps = async {
        for step in 0..STEPS {
            let draft = match job {
                Job::SqliteTruncate => journal,
                _ => make(fs, tmp, "draft", NewNode::File).await?,
            };
            write(fs, draft, At::End, 4096).await?;
            match job {
                Job::SqliteCommit => {
                    fs.fsync(draft, true).await?;
                    write(fs, database, At::Offset(0), 4096).await?;
                    fs.fsync(database, true).await?;
                    fs.unlink(&caller, tmp, b"draft").await?;
                }
                Job::SqliteTruncate => {
                    fs.fsync(journal, true).await?;
                    fs.fsync_directory(tmp).await?;
                    write(fs, database, At::Offset(0), 4096).await?;
                    fs.fsync(database, true).await?;
                    fs.truncate(journal, 0).await?;
                    fs.fsync(journal, true).await?;
                }
                Job::SaveByRename => {
                    fs.fsync(draft, false).await?;
                    publish(fs, tmp).await?;
                }
                Job::UnsyncedSave => publish(fs, tmp).await?,
                Job::MaildirDelivery => {
                    fs.fsync(draft, false).await?;
                    fs.link(draft, new, step.to_string().as_bytes()).await?;
                    fs.unlink(&caller, tmp, b"draft").await?;
                    fs.fsync_directory(new).await?;
                }
                Job::MaildirDeliveryByRename => {
                    fs.fsync(draft, false).await?;
                    move_name(fs, (tmp, "draft"), (new, &step.to_string())).await?;
                    fs.fsync_directory(new).await?;
                }
            }
        }
        fs.sync().await
    };
    cost(world, STEPS, steps).await
}

/// Calls without a program keep no order, so they are the measure.
#[test]
fn the_order_costs_everyday_jobs_nothing() {
    let jobs = [
        Job::SqliteCommit,
        Job::SqliteTruncate,
        Job::SaveByRename,
        Job::UnsyncedSave,
        Job::MaildirDelivery,
        Job::MaildirDeliveryByRename,
    ];
    let [plain, ordered] = [Fs::clone, as_program].map(|caller: fn(&Fs) -> Fs| {
        let mut costs = Vec::new();
        with_cluster(async |world, [fs, ..]| {
            for job in jobs {
                let cost = cost_of(world, &caller(&fs), job).await?;
                costs.push((cost.trips, cost.flushes));
            }
            Ok(())
        });
        costs
    });
    println!("trips and flushes of {jobs:?}: {ordered:.2?}");
    assert_eq!(ordered, plain);
}

#[test]
fn only_large_originals_await_an_unsynced_upload() {
    with_cluster(async |world, [fs, ..]| {
        let fs = as_program(&fs);
        let uploads = make(&fs, fs.root(), "uploads", NewNode::Directory).await?;
        let dir = make(&fs, fs.root(), "state", NewNode::Directory).await?;
        file(&fs, dir, "small", 4096).await?;
        file(&fs, dir, "large", UPLOAD_BYTES).await?;
        fs.sync().await?;

        let upload = file(&fs, uploads, "draft", UPLOAD_BYTES).await?;
        publish(&fs, uploads).await?;
        let remove = async |name: &[u8]| {
            fs.unlink(&Caller::default(), dir, name).await?;
            fs.fsync_directory(dir).await
        };

        let small = cost(world, 1, remove(b"small")).await?;
        assert!(small.trips <= SLACK, "{small:?}");
        assert!(fs.disk().dirty_bytes_of(upload.object()) >= UPLOAD_BYTES as u64);

        remove(b"large").await?;
        assert_eq!(fs.disk().dirty_bytes_of(upload.object()), 0);
        Ok(())
    });
}

/// Runs a test with two directories in different mirrors, where an order costs round trips.
fn with_distant_directories(test: impl AsyncFnOnce(&World, Fs, [Ino; 2]) -> fs::Result<()>) {
    // A file system with reserved space has all its mirrors from the start.
    let options = WorldOptions {
        has_defaults: true,
        ..WorldOptions::new(1, 3)
    };
    with_options(&options, async |world, [fs, ..]| {
        let first = make(&fs, fs.root(), "first", NewNode::Directory).await?;
        for number in 0..100 {
            let second = make(&fs, fs.root(), number, NewNode::Directory).await?;
            if second.block().mirror != first.block().mirror {
                return test(world, fs, [first, second]).await;
            }
            // The node may still be waiting for a region in another mirror.
            fs.sync().await?;
        }
        panic!("all directories are in one mirror");
    });
}

/// A server renames a file, and its database then empties a journal. That must cost no more than
/// if the server had synced the rename itself.
#[test]
fn a_truncation_pays_only_for_the_rename() {
    let [by_order, by_fsync] = [false, true].map(|syncs_rename| {
        let mut trips = 0.0;
        with_distant_directories(async |world, fs, [uploads, dir]| {
            let fs = as_program(&fs);
            let journal = file(&fs, dir, "journal", 4096).await?;
            fs.sync().await?;

            let upload = file(&fs, uploads, "draft", 4096).await?;
            publish(&fs, uploads).await?;
            let commit = async {
                if syncs_rename {
                    fs.fsync_directory(uploads).await?;
                }
                fs.truncate(journal, 0).await?;
                fs.fsync(journal, true).await
            };
            trips = cost(world, 1, commit).await?.trips;
            assert_eq!(fs.disk().dirty_bytes_of(upload.object()), 0);
            Ok(())
        });
        trips
    });
    println!("trips of the commit: {by_order:.2}, and {by_fsync:.2} with an fsync of the rename");
    assert!(by_order <= SLACK * by_fsync);
}

/// Removals wait for such an upload, because it has replaced a name.
#[test]
fn directory_fsyncs_skip_large_uploads_elsewhere() {
    with_distant_directories(async |_, fs, [uploads, dir]| {
        let fs = as_program(&fs);
        file(&fs, uploads, "text", 4096).await?;
        fs.sync().await?;

        let upload = file(&fs, uploads, "draft", UPLOAD_BYTES).await?;
        publish(&fs, uploads).await?;
        fs.fsync_directory(dir).await?;
        assert!(fs.disk().dirty_bytes_of(upload.object()) >= UPLOAD_BYTES as u64);
        Ok(())
    });
}

/// If each move waited for the one before it, each file would cost two round trips.
#[test]
fn moving_many_files_stays_cheap() {
    const FILES: u32 = 1000;
    let [plain, ordered] = [Fs::clone, as_program].map(|caller: fn(&Fs) -> Fs| {
        let mut trips = 0.0;
        with_distant_directories(async |world, fs, [from, to]| {
            let names = Vec::from_iter((0..FILES).map(|number| format!("{number:0>200}")));
            for name in &names {
                make(&fs, from, name, NewNode::File).await?;
            }
            fs.sync().await?;

            let fs = caller(&fs);
            let moves = async {
                for name in &names {
                    move_name(&fs, (from, name), (to, name)).await?;
                }
                fs.sync().await
            };
            trips = cost(world, FILES, moves).await?.trips;
            Ok(())
        });
        trips
    });
    println!("trips for each move: {ordered:.3}, and {plain:.3} without an order");
    assert!(ordered <= SLACK * plain + 0.1);
}
