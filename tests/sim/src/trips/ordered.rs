//! The cost of the order of a program's renames and removals.

use super::{Cost, Fs, SLACK, cost, make, with_cluster, write};
use crate::world::World;
use fs::ops::data::At;
use fs::{Caller, Ino, NewNode, ProgramId, RenameFlags};
use std::sync::Arc;

const STEPS: u32 = 20;
const UPLOAD_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
enum Job {
    SqliteCommit,
    SaveByRename,
    UnsyncedSave,
    MaildirDelivery,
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

async fn publish(fs: &Fs, dir: Ino) -> fs::Result<()> {
    let caller = Caller::default();
    fs.rename(&caller, dir, b"draft", dir, b"text", RenameFlags::Replace)
        .await
}

async fn cost_of(world: &World, fs: &Fs, job: Job) -> fs::Result<Cost> {
    let caller = Caller::default();
    let top = make(fs, fs.root(), format!("{job:?}"), NewNode::Directory).await?;
    let tmp = make(fs, top, "tmp", NewNode::Directory).await?;
    let new = make(fs, top, "new", NewNode::Directory).await?;
    let database = file(fs, tmp, "database", 8192).await?;
    fs.sync().await?;

    let steps = async {
        for step in 0..STEPS {
            let draft = file(fs, tmp, "draft", 4096).await?;
            match job {
                Job::SqliteCommit => {
                    fs.fsync(draft, true).await?;
                    write(fs, database, At::Offset(0), 4096).await?;
                    fs.fsync(database, true).await?;
                    fs.unlink(&caller, tmp, b"draft").await?;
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
        Job::SaveByRename,
        Job::UnsyncedSave,
        Job::MaildirDelivery,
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
