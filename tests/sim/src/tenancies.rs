//! A node has two volumes and fails. Another node may take one of them, while a program keeps
//! writing there.
//!
//! The rule: once another node has had a volume, nothing of its former tenant changes there until
//! that has lifted its fence. A volume that no other node has had loses nothing in an absence.
//!
//! Excludes: changes and locks outside of volumes (`absences`).

use super::jobs::Holder;
use super::snapshots::within;
use super::world::{FS_NAME, World};
use fs::ops::data::{At, Payload};
use fs::quota::{Account, Who};
use fs::{Author, Caller, FileSystem, FsError, Ino, NewNode};
use reports::answer::Answer;
use reports::quotas::{NewLimit, QuotaOrder, Subject};
use reports::tenancies::{Access, TenancyList, TenancyOrder};
use sld::{CommitMark, ObjectId};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// The pause between two writes of the program that never stops.
const PAUSE: Duration = Duration::from_millis(70);
/// How often a tenancy races with a change of the quotas.
const RACES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    SnapshotPoint,
    Crash,
    Restart,
    Reboot,
}

/// A program that no loss blocks, so only the fence stops it.
struct Program(Ino);

impl Author for Program {
    fn object(&self) -> ObjectId {
        self.0.object()
    }

    fn may_commit(&self) -> bool {
        true
    }

    fn replaces(&self, _ino: Ino, _generation: u64) {}

    fn committed(&self, _objects: &[ObjectId], _mark: CommitMark) {}
}

async fn append(fs: &FileSystem, file: Ino) -> fs::Result<()> {
    let fs = fs.for_call(None);
    fs.act_for(Program(file), None)?;
    fs.write(file, At::End, Payload::new(0, b"x"), false)
        .await
        .map(drop)
}

fn mounted(world: &World, node: usize) -> Result<Arc<FileSystem>, String> {
    world
        .fs(node)
        .ok_or_else(|| format!("n{} is down", node + 1))
}

async fn must<T>(what: &str, work: impl Future<Output = fs::Result<T>>) -> Result<T, String> {
    within(what, work)
        .await?
        .map_err(|error| format!("{what} fails: {error}"))
}

fn require(is_right: bool, wrong: &str) -> Result<(), String> {
    if is_right { Ok(()) } else { Err(wrong.into()) }
}

/// A directory with a quota and one file.
struct Volume {
    name: String,
    dir: Ino,
    /// The inode number of `dir`, by which orders name it.
    number: u64,
    file: Ino,
}

impl Volume {
    async fn new(world: &World, node: usize, name: String) -> Result<Volume, String> {
        let fs = mounted(world, node)?;
        let caller = Caller::default();
        let dir = must(
            "a mkdir",
            fs.make(
                &caller,
                fs.root(),
                name.as_bytes(),
                NewNode::Directory,
                0o755,
            ),
        )
        .await?
        .ino;

        let number = fs.number_of(dir);
        let order = QuotaOrder::Set {
            subject: Subject::Directory(number),
            bytes: NewLimit::Of(1 << 20),
            files: NewLimit::Same,
        };
        let node = world.node(node).ok_or("the node is down")?;
        within(
            "a quota",
            node.space.order_quotas(FS_NAME, order, &mpsc::channel(1).0),
        )
        .await?
        .map_err(|e| e.message)?;

        let file = must(
            "a create",
            fs.make(&caller, dir, b"f", NewNode::File, 0o644),
        )
        .await?
        .ino;
        Ok(Volume {
            name,
            dir,
            number,
            file,
        })
    }

    async fn order(world: &World, node: usize, order: TenancyOrder) -> Result<TenancyList, String> {
        let node = world.node(node).ok_or("the node is down")?;
        match within(
            "an order",
            node.space
                .order_tenancies(FS_NAME, order, &mpsc::channel(1).0),
        )
        .await?
        .map_err(|e| e.message)?
        {
            Answer::Tenancies(list) => Ok(list),
            other => Err(format!("an order for tenancies gives {other:?}")),
        }
    }

    /// Returns whether the node has got the volume.
    async fn take(&self, world: &World, node: usize, access: Access) -> Result<bool, String> {
        let order = TenancyOrder::Take {
            dir: self.number,
            user: self.name.clone(),
            access,
            pid: None,
        };
        Ok(Volume::order(world, node, order)
            .await?
            .in_the_way
            .is_empty())
    }

    async fn release(&self, world: &World, node: usize) -> Result<(), String> {
        Volume::order(
            world,
            node,
            TenancyOrder::Release {
                dir: Some(self.number),
                user: self.name.clone(),
            },
        )
        .await
        .map(drop)
    }

    /// A look-up is no use of the file, so it alone costs an absent node nothing.
    async fn size(&self, world: &World, node: usize) -> Result<u64, String> {
        Ok(
            must("a look-up", mounted(world, node)?.lookup(self.dir, b"f"))
                .await?
                .size,
        )
    }

    async fn is_fenced(&self, world: &World, node: usize) -> Result<bool, String> {
        match within("a write", append(&*mounted(world, node)?, self.file)).await? {
            Ok(()) => Ok(false),
            Err(FsError::Refused) => Ok(true),
            Err(error) => Err(format!("a write fails: {error}")),
        }
    }
}

struct Round<'a> {
    world: &'a mut World,
    fault: Fault,
    tenant: usize,
    successor: usize,
    /// The volume that the successor wants.
    wanted: Volume,
    spared: Volume,
    /// The number of writes to the first one that have succeeded.
    written: Arc<AtomicU64>,
}

/// Runs this many failures.
///
/// # Errors
/// If a fence is missing, or stands without a reason.
pub(super) async fn run(world: &mut World, steps: usize, faults: bool) -> Result<(), String> {
    if !faults || world.len() < 3 {
        return Err("the mode 'tenancies' needs faults and at least three nodes".into());
    }

    for step in 0..steps {
        world
            .until("all copies are in sync", World::in_sync)
            .await?;
        let all = [
            Fault::SnapshotPoint,
            Fault::SnapshotPoint,
            Fault::SnapshotPoint,
            Fault::Crash,
            Fault::Restart,
            Fault::Reboot,
        ];
        let fault = *world.rng.pick(&all).unwrap_or(&Fault::SnapshotPoint);
        let nodes = world.len();
        let tenant = world.rng.below(nodes as u64) as usize;
        let successor = (tenant + 1 + world.rng.below(nodes as u64 - 1) as usize) % nodes;
        let wanted = Volume::new(world, tenant, format!("wanted{step}")).await?;
        let spared = Volume::new(world, tenant, format!("spared{step}")).await?;
        let mut round = Round {
            world,
            fault,
            tenant,
            successor,
            wanted,
            spared,
            written: Arc::default(),
        };

        if let Err(what) = round.all().await {
            return Err(format!(
                "failure {step} ({fault:?} of n{}): {what}\n{}",
                tenant + 1,
                world.dump()
            ));
        }
    }

    race_quotas(world).await?;
    within("the removal of a dead account", remove_one(world)).await??;
    world.until("all copies are in sync", World::in_sync).await
}

/// A tenancy and a change of the quotas in its volume must not both succeed. Otherwise files would
/// pass the fence.
async fn race_quotas(world: &mut World) -> Result<(), String> {
    // The time that each kind of change has last taken.
    let mut spans = [Duration::ZERO; 2];
    for round in 0..RACES {
        let admin = world.rng.below(world.len() as u64) as usize;
        let tenant = (admin + 1) % world.len();
        let kind = round % 2;
        let delay = spans[kind] * world.rng.below(100) as u32 / 100;
        let fs = mounted(world, admin)?;
        let volume = Volume::new(world, admin, format!("raced{round}")).await?;
        let inner = must(
            "a mkdir",
            fs.make(
                &Caller::default(),
                volume.dir,
                b"inner",
                NewNode::Directory,
                0o755,
            ),
        )
        .await?
        .ino;

        let order = match kind {
            0 => QuotaOrder::Remove(Subject::Directory(volume.number)),
            _ => QuotaOrder::Set {
                subject: Subject::Directory(fs.number_of(inner)),
                bytes: NewLimit::Of(1 << 20),
                files: NewLimit::Same,
            },
        };

        let node = world.node(admin).ok_or("the node is down")?;
        let begun = Instant::now();
        let change = async {
            let changed = within(
                "a quota",
                node.space.order_quotas(FS_NAME, order, &mpsc::channel(1).0),
            )
            .await;
            (changed.map(|changed| changed.is_ok()), begun.elapsed())
        };

        let take = async {
            sleep(delay).await;
            volume.take(world, tenant, Access::Exclusive).await == Ok(true)
        };
        let ((is_changed, span), is_taken) = tokio::join!(biased; change, take);
        require(
            !(is_changed? && is_taken),
            "the quotas of a volume have changed under its tenant",
        )?;

        let id = world
            .config()
            .and_then(|config| Some(config.fs_named(FS_NAME)?.0))
            .ok_or("no node is up")?;
        let tenancies = world
            .node(tenant)
            .ok_or("the node is down")?
            .space
            .tenancies(id);
        require(
            tenancies.iter().any(|own| own.dir == volume.number) == is_taken,
            "a refused tenant keeps its tenancy",
        )?;
        volume.release(world, tenant).await?;
        spans[kind] = span;
    }

    Ok(())
}

/// The account of a removed volume must leave the quota file.
async fn remove_one(world: &World) -> Result<(), String> {
    let fs = mounted(world, 0)?;
    let caller = Caller::default();
    let gone = Volume::new(world, 0, "gone".into()).await?;
    Volume::new(world, 0, "last".into()).await?;
    must("an unlink", fs.unlink(&caller, gone.dir, b"f")).await?;
    must("an rmdir", fs.rmdir(&caller, fs.root(), b"gone")).await?;

    let is_own = |(_, account): &(Who, Account)| {
        account
            .project
            .is_some_and(|project| project.dir == gone.dir)
    };
    while must("a reading of the accounts", fs.accounts())
        .await?
        .iter()
        .any(is_own)
    {
        sleep(Duration::from_secs(1)).await;
    }

    Ok(())
}

impl Round<'_> {
    async fn all(&mut self) -> Result<(), String> {
        let tenant = self.tenant;
        let successor = self.successor;
        let access = if self.world.rng.percent(50) {
            Access::Shared
        } else {
            Access::Exclusive
        };
        let is_granted = self.wanted.take(self.world, tenant, access).await?;

        require(
            is_granted
                && self
                    .spared
                    .take(self.world, tenant, Access::Exclusive)
                    .await?,
            "a new volume is taken",
        )?;

        require(
            !self
                .wanted
                .take(self.world, successor, Access::Exclusive)
                .await?,
            "two nodes have a volume",
        )?;

        let mut holder =
            Holder::new(self.world, tenant, &format!("{}/lock", self.wanted.name)).await?;
        let fs = mounted(self.world, tenant)?;
        must("a sync", fs.sync()).await?;
        for volume in [&self.wanted, &self.spared] {
            must("a write", append(&fs, volume.file)).await?;
        }

        let file = self.wanted.file;
        let written = self.written.clone();
        let program = tokio::spawn(async move {
            loop {
                let is_written = append(&fs, file).await.is_ok();
                written.fetch_add(is_written.into(), Ordering::Relaxed);
                sleep(PAUSE).await;
            }
        });
        sleep(Duration::from_millis(self.world.rng.below(300))).await;
        if self.fault != Fault::SnapshotPoint {
            program.abort();
        }

        self.fail().await?;
        let seen = if self.fault != Fault::Restart && self.world.rng.percent(70) {
            Some(self.succeed().await?)
        } else {
            None
        };
        if seen.is_some() && self.fault == Fault::SnapshotPoint && self.world.rng.percent(50) {
            holder.visit(self.world, successor).await?;
        }

        let stays = seen.is_some() && self.world.rng.percent(50);
        if !stays {
            self.wanted.release(self.world, successor).await?;
        }
        sleep(Duration::from_millis(self.world.rng.below(3000))).await;
        self.world.heal();
        if self.fault != Fault::SnapshotPoint {
            self.world.start(tenant).await?;
        }

        self.world.returned().await?;
        sleep(3 * PAUSE).await;
        program.abort();
        self.judge(seen, stays).await?;
        if self.fault == Fault::SnapshotPoint {
            holder.judge(self.world, true).await
        } else {
            Ok(())
        }
    }

    async fn fail(&mut self) -> Result<(), String> {
        match self.fault {
            Fault::SnapshotPoint => self.world.isolate(self.tenant),
            Fault::Crash => self.world.kill(self.tenant),
            Fault::Reboot => self.world.power_off(self.tenant),
            Fault::Restart => return self.world.end_for_restart(self.tenant).await,
        }
        self.world.declared_dead(self.tenant).await
    }

    /// Takes the volume over. Returns the size of its file, and the number of writes so far.
    async fn succeed(&mut self) -> Result<(u64, u64), String> {
        self.world.cover("tenant evicted");
        // The successor may learn of the death after other nodes.
        let waiting = async {
            while !self
                .wanted
                .take(self.world, self.successor, Access::Exclusive)
                .await?
            {
                sleep(PAUSE).await;
            }
            Ok::<_, String>(self.written.load(Ordering::Relaxed))
        };
        let written = within("the eviction of a dead tenant", waiting).await??;
        Ok((self.wanted.size(self.world, self.successor).await?, written))
    }

    async fn judge(&mut self, seen: Option<(u64, u64)>, stays: bool) -> Result<(), String> {
        let world = &*self.world;
        let tenant = self.tenant;
        let successor = self.successor;
        let wanted = &self.wanted;
        let fs = mounted(world, tenant)?;
        let written = self.written.load(Ordering::Relaxed);
        let is_told = within("an fsync", fs.fsync(wanted.file, false))
            .await?
            .is_err();
        let size = wanted.size(world, successor).await?;

        if let Some(seen) = seen {
            require(
                written == seen.1,
                "a write has succeeded after another node had taken its volume",
            )?;
            require(
                size == seen.0,
                "a file has changed after another node had taken its volume",
            )?;
        }

        if self.fault == Fault::SnapshotPoint {
            require(
                is_told || size == 1 + written,
                "a write is lost, but fsync succeeds",
            )?;

            let is_whole = within("an fsync", fs.fsync(self.spared.file, false))
                .await?
                .is_ok();
            let is_whole = is_whole
                && self.spared.size(world, successor).await? == 1
                && (seen.is_some() || !is_told);
            require(
                is_whole,
                "no other node has had a volume, but its change is lost",
            )?;
        }

        if self.fault == Fault::Reboot {
            let fs = world
                .config()
                .and_then(|config| Some(config.fs_named(FS_NAME)?.0))
                .ok_or("no node is up")?;
            let is_clean = |w: &World| {
                w.node(tenant)
                    .is_some_and(|node| node.space.tenancies(fs).iter().all(|own| !own.is_here))
            };
            world
                .until("the tenancies of the last boot have ended", is_clean)
                .await?;
            return wanted.release(world, successor).await;
        }

        require(
            !self.spared.is_fenced(world, tenant).await?,
            "no other node has had a volume, but it has a fence",
        )?;
        require(
            !self.spared.take(world, successor, Access::Shared).await?,
            "a node has forgotten its tenancy",
        )?;
        require(
            wanted.is_fenced(world, tenant).await? == seen.is_some(),
            "the fence does not follow the loss of the volume",
        )?;

        if stays {
            require(
                !wanted.take(world, tenant, Access::Shared).await?,
                "two nodes have a volume",
            )?;
            wanted.release(world, successor).await?;
        }

        if seen.is_some() {
            // The tenant may learn of the release after other nodes.
            sleep(Duration::from_secs(1)).await;
            require(
                wanted.take(world, tenant, Access::Exclusive).await?,
                "a free volume is taken",
            )?;
            require(
                wanted.is_fenced(world, tenant).await?,
                "the fence has ended before its lift",
            )?;
            Volume::order(
                world,
                tenant,
                TenancyOrder::Lift {
                    dir: wanted.number,
                    user: wanted.name.clone(),
                },
            )
            .await?;

            require(
                !wanted.is_fenced(world, tenant).await?,
                "the fence outlasts its lift",
            )?;
        }

        wanted.release(world, tenant).await?;
        self.spared.release(world, tenant).await
    }
}
