//! Cuts nodes off while they have unwritten changes and locks, and lets them return. The others use
//! some of their files meanwhile.
//!
//! Each absence has one twist, which aims at one part of the rule. The run itself decides what the
//! node must keep and what it must drop, and does not rely on the node's report.
//!
//! Excludes: the programs and their checks (`jobs`).

use super::jobs::{Change, Holder, Shell, Verdict, Writer};
use super::snapshots::{self, within};
use super::world::{FS_NAME, World};
use cluster::config::Snapshot;
use oracle::op::{Fallocate, Op, errno, pattern};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// After this time the others no longer stay out of an absent node's way.
const COURTESY: Duration = Duration::from_secs(62);
/// The size of a write that must wait for the disks several times.
const LONG: u32 = 1_500_000;
const RESERVE_REGION: Op = Op::Fallocate {
    slot: 0,
    what: Fallocate::Allocate,
    offset: 0,
    len: mirror::REGION_BLOCKS as u64 * cluster::BLOCK_SIZE as u64,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Twist {
    None,
    /// The node is flushing, so some of its groups survive.
    Flush,
    /// The same in the middle of a long write, which must continue.
    LongWrite,
    /// The others come only while the answers to the node are under way.
    LateUse,
    /// The node is cut off again during its return.
    Again,
    /// Two nodes are cut off together.
    Pair,
    /// The daemon of the node that has used the files restarts.
    Restart,
    /// Its machine restarts, and so forgets its grants too.
    Reboot,
    /// That node is cut off when the first one returns, and comes back in time.
    Overlap,
    /// The same after a cut amid a flush. Only that node may know which groups have arrived.
    FlushAndOverlap,
    /// It stays away for longer than the first one waits.
    Relay,
    Snapshot,
    /// The others fill the file system.
    Fill,
    /// The node's machine was reverted.
    Revert,
    /// The node's new blocks lie in a mirror that looks empty, and the others trim.
    Trim,
}

const TWISTS: [(Twist, &str); 16] = [
    (Twist::None, "plain absence"),
    (Twist::Flush, "absence during a flush"),
    (Twist::Flush, "absence during a flush"),
    (Twist::LongWrite, "absence during a write"),
    (Twist::LateUse, "use during a return"),
    (Twist::LateUse, "use during a return"),
    (Twist::Again, "absence during a return"),
    (Twist::Pair, "absence of two nodes"),
    (Twist::Restart, "peer restarted"),
    (Twist::Reboot, "peer rebooted"),
    (Twist::Overlap, "peer late"),
    (Twist::FlushAndOverlap, "peer of a flush late"),
    (Twist::Relay, "peer absent"),
    (Twist::Snapshot, "snapshot during an absence"),
    (Twist::Fill, "space filled during an absence"),
    (Twist::Revert, "machine reverted"),
];

struct Round<'a> {
    world: &'a mut World,
    name: String,
    twist: Twist,
    absent: Vec<usize>,
    /// The node that uses their files.
    peer: usize,
    writers: Vec<Writer>,
    holders: Vec<Holder>,
    verdict: Verdict,
    long_write: Option<JoinHandle<Result<(), String>>>,
    reservation: Option<JoinHandle<()>>,
    snapshot: Option<Snapshot>,
}

/// Runs this many absences.
///
/// # Errors
/// If a node keeps too much or too little.
pub(super) async fn run(world: &mut World, steps: usize, faults: bool) -> Result<(), String> {
    if !faults || world.len() < 3 {
        return Err("the mode 'absences' needs faults and at least three nodes".into());
    }

    for step in 0..steps {
        world
            .until("all copies are in sync", World::in_sync)
            .await?;
        let (twist, label) = TWISTS[world.rng.below(TWISTS.len() as u64) as usize];
        let (twist, label) = match twist {
            Twist::None | Twist::Fill if step % 2 == 1 && world.is_pooled() => {
                (Twist::Trim, "trim during an absence")
            }
            _ => (twist, label),
        };
        let first = world.rng.below(world.len() as u64) as usize;
        let nodes = world.len();
        let absent = if twist == Twist::Pair {
            vec![first, (first + nodes - 1) % nodes]
        } else {
            vec![first]
        };
        let peer = (first + 1 + world.rng.below((nodes - absent.len()) as u64) as usize) % nodes;
        let name = format!("r{step}");
        let writers = Vec::new();
        let holders = Vec::new();
        let verdict = Verdict::Keeps;

        world.cover(label);
        tracing::info!("absence {step}: {twist:?}");
        let known = world.taps.lock().returns.len();
        let mut round = Round {
            world,
            name,
            twist,
            absent,
            peer,
            writers,
            holders,
            verdict,
            long_write: None,
            reservation: None,
            snapshot: None,
        };

        if let Err(what) = round.all().await {
            return Err(format!(
                "absence {step} ({twist:?}): {what}\n{:?}\n{}",
                &world.taps.lock().returns[known..],
                world.dump()
            ));
        }
    }

    world.until("all copies are in sync", World::in_sync).await
}

impl Round<'_> {
    async fn all(&mut self) -> Result<(), String> {
        self.prepare().await?;
        self.depart().await?;
        if self.twist == Twist::Again {
            self.begin_return().await?;
            self.world.isolate(self.absent[0]);
            self.world.declared_dead(self.absent[0]).await?;
            self.world.taps.lock().held = None;
        }

        // Two nodes may be the majority, or have all copies of a block.
        if self.twist != Twist::Pair
            || self.world.len() >= 5 && self.world.is_spare(self.absent[0], Some(self.absent[1]))
        {
            self.meanwhile().await?;
        }

        self.come_back().await?;
        self.judge().await
    }

    fn weaken(&mut self, verdict: Verdict) {
        self.verdict = self.verdict.max(verdict);
    }

    async fn pause(&mut self, longest_ms: u64) {
        sleep(Duration::from_millis(self.world.rng.below(longest_ms))).await;
    }

    async fn sync(&self, node: usize) -> Result<(), String> {
        within(
            "a sync",
            self.world.fs(node).ok_or("the node is down")?.sync(),
        )
        .await?
        .map_err(|e| e.to_string())
    }

    async fn prepare(&mut self) -> Result<(), String> {
        if self.twist == Twist::Snapshot {
            // The file system has had a snapshot before the absence.
            let node = self.world.node(self.peer).ok_or("the peer is down")?;
            let first = within(
                "a snapshot",
                snapshots::take(node.clone(), self.world.rng.next_u64()),
            )
            .await??;
            within("a deletion", snapshots::delete(&node, [first.number])).await??;
        }

        for node in self.absent.clone() {
            for change in Change::ALL {
                if change == Change::Overwrite || self.world.rng.percent(70) {
                    self.writers.push(
                        Writer::new(
                            self.world,
                            node,
                            format!("{}-{node}-{change:?}", self.name),
                            change,
                        )
                        .await?,
                    );
                }
            }

            for number in 0..self.world.rng.below(3) {
                self.holders.push(
                    Holder::new(
                        self.world,
                        node,
                        &format!("{}-{node}-lock{number}", self.name),
                    )
                    .await?,
                );
            }

            Shell::new(self.world.fs(node), &format!("{}-{node}", self.name))
                .must(Op::Mkdir {
                    path: String::new(),
                    mode: 0o755,
                })
                .await?;
            self.sync(node).await?;
        }

        Ok(())
    }

    fn shell(&self, node: usize) -> Shell {
        Shell::new(
            self.world.fs(node),
            &format!("{}-{}", self.name, self.absent[0]),
        )
    }

    async fn depart(&mut self) -> Result<(), String> {
        let node = self.absent[0];
        let id = self.world.id(self.absent[0]);
        let mut reserving = None;
        if self.twist == Twist::Trim {
            reserving = Some(self.lease_empty_region().await?);
        }
        for writer in &mut self.writers {
            writer.work().await?;
        }

        match self.twist {
            Twist::Flush | Twist::FlushAndOverlap => {
                let fs = self.world.fs(node).ok_or("the node is down")?;
                tokio::spawn(async move { fs.sync().await });
                self.pause(15).await;
                // The groups still arrive, but their acknowledgements do not.
                for other in (0..self.world.len()).filter(|other| *other != node) {
                    self.world.cut_one_way(other, node);
                }
                self.pause(10).await;
            }
            Twist::LongWrite => {
                let mut shell = self.shell(node);
                shell.open("f").await?;
                self.long_write = Some(tokio::spawn(async move {
                    let written = async {
                        shell
                            .must(Op::Write {
                                slot: 0,
                                offset: 0,
                                len: LONG,
                                fill: 1,
                            })
                            .await?;
                        shell.must(Op::Fsync { slot: 0 }).await.map(drop)
                    };
                    let written = written.await;
                    shell.close().await;
                    written
                }));
                self.pause(20).await;
            }
            Twist::Revert => {
                let known = self
                    .world
                    .stack(node)
                    .ok_or("the node is down")?
                    .mirror()
                    .mirrors()
                    .completions(id);
                self.world.taps.lock().memory = Some((id, known));
                self.writers[0].write_in_the_future(self.world).await?;
                self.weaken(Verdict::MayDropAll);
            }
            _ => {}
        }

        for node in self.absent.clone() {
            self.world.isolate(node);
        }
        if let Some(mut shell) = reserving {
            // The node still has its lease, but its groups no longer reach the others.
            self.reservation = Some(tokio::spawn(async move {
                let _ = shell.run(&RESERVE_REGION).await;
                shell.close().await;
            }));
        }
        if self.twist == Twist::Pair {
            // One of them may have been a member after the other's death, and may still be absent
            // at the other's return.
            self.weaken(Verdict::MayDropAll);
            sleep(Duration::from_secs(3)).await;
            return Ok(());
        }
        self.world.declared_dead(node).await
    }

    /// Lets the node lease a further region, and leave it empty. Returns a shell with an open file.
    async fn lease_empty_region(&mut self) -> Result<Shell, String> {
        let node = self.absent[0];
        self.world.extend().await?;
        let mut shell = self.shell(node);
        shell.open("f").await?;
        // The file system may lack the space.
        let _ = shell.run(&RESERVE_REGION).await?;
        shell.close().await;
        shell.must(Op::Unlink { path: "f".into() }).await?;
        self.world
            .fs(node)
            .ok_or("the node is down")?
            .free_removed()
            .await;

        shell.open("f").await?;
        self.sync(node).await?;
        Ok(shell)
    }

    /// Lets the node in, but keeps the answers about its files from it.
    async fn begin_return(&mut self) -> Result<(), String> {
        let known = self.world.taps.lock().returns.len();
        self.world.taps.lock().held = Some(0);
        self.world.taps.lock().passes_one = self.world.rng.percent(50);
        self.world.heal();

        let has_asked = |w: &World| {
            let taps = w.taps.lock();
            taps.held != Some(0) || taps.returns.len() > known
        };
        let is_member = |w: &World| {
            w.config()
                .is_some_and(|config| config.up().len() == w.len())
        };
        if self.twist == Twist::Again && self.world.rng.percent(50) {
            self.world
                .until("the node is a member again", is_member)
                .await?;
            self.pause(30).await;
            return Ok(());
        }

        self.world.until("the node has asked", has_asked).await
    }

    /// Lets the peer use some files.
    async fn visit(&mut self, may_write: bool) -> Result<(), String> {
        let share = *self.world.rng.pick(&[0, 30, 30, 60]).unwrap_or(&0);
        for at in usize::from(self.twist == Twist::Revert)..self.writers.len() {
            if self.world.rng.percent(share) {
                let writes = may_write && self.world.rng.percent(40);
                if writes && !self.world.has_space() {
                    self.weaken(Verdict::MayLoseSpace);
                }
                self.writers[at]
                    .visit(self.world, self.peer, writes)
                    .await?;
            }
        }

        Ok(())
    }

    async fn meanwhile(&mut self) -> Result<(), String> {
        for writer in &mut self.writers {
            writer.look_up(self.world, self.peer).await?;
        }
        if self.twist != Twist::LateUse {
            self.visit(self.twist != Twist::Snapshot).await?;
        }

        let ends_peer = matches!(self.twist, Twist::Restart | Twist::Reboot);
        let share = if ends_peer { 50 } else { 15 };
        for holder in &mut self.holders {
            if self.world.rng.percent(share) {
                holder.visit(self.world, self.peer).await?;
            }
        }

        if self.twist != Twist::Pair && self.holders.iter().any(|holder| holder.is_broken) {
            self.weaken(Verdict::MustDropAll);
        }
        match self.twist {
            Twist::Restart | Twist::Reboot => {
                self.weaken(Verdict::MayDropAll);
                self.sync(self.peer).await?;
                let old = self
                    .world
                    .config()
                    .ok_or("no node is up")?
                    .life_of(self.world.id(self.peer));
                if self.twist == Twist::Reboot {
                    self.world.power_off(self.peer);
                } else {
                    self.world.kill(self.peer);
                }
                self.world.start(self.peer).await?;

                if self.world.rng.percent(70) {
                    let is_back = |w: &World| {
                        w.config()
                            .is_some_and(|c| c.has_ended(old) && c.up().contains(&old.0))
                    };
                    self.world.until("the peer is back", is_back).await?;
                }
            }
            Twist::Snapshot => {
                let node = self.world.node(self.peer).ok_or("the peer is down")?;
                self.snapshot = Some(
                    within(
                        "a snapshot",
                        snapshots::take(node, self.world.rng.next_u64()),
                    )
                    .await??,
                );
                self.weaken(Verdict::MustDropAll);
            }
            Twist::Fill => self.fill().await?,
            Twist::Trim => {
                sleep(COURTESY).await;
                self.weaken(Verdict::MayLoseSpace);
                let node = self.world.node(self.peer).ok_or("the peer is down")?;
                let trim = within("a trim", node.space.fs_trim(FS_NAME, false)).await?;
                trim.map_err(|failure| failure.to_string())?;
            }
            _ => self.pause(3000).await,
        }

        Ok(())
    }

    /// Reserves all free space for one file, also the blocks that the absent node has allocated.
    async fn fill(&mut self) -> Result<(), String> {
        sleep(COURTESY).await;
        self.weaken(Verdict::MayLoseSpace);
        let mut shell = self.shell(self.peer);
        let mut offset = 0;
        shell.open("f").await?;
        for len in [1 << 24, 1 << 18, 1 << 12] {
            loop {
                match shell
                    .run(&Op::Fallocate {
                        slot: 0,
                        what: Fallocate::Allocate,
                        offset,
                        len,
                    })
                    .await?
                {
                    Ok(_) => offset += len,
                    Err(errno::ENOSPC) => break,
                    Err(error) => return Err(format!("a reservation fails with errno {error}")),
                }
            }
        }

        shell.must(Op::Fsync { slot: 0 }).await?;
        shell.close().await;
        Ok(())
    }

    async fn come_back(&mut self) -> Result<(), String> {
        match self.twist {
            Twist::LateUse => {
                self.begin_return().await?;
                if let Some(holder) = self.holders.first_mut() {
                    holder.end(self.world).await?;
                }
                let taps = self.world.taps.clone();
                let answer = async {
                    sleep(Duration::from_secs(1)).await;
                    taps.lock().held = None;
                };
                tokio::join!(biased; self.visit(true), answer).0?;
            }
            Twist::Overlap | Twist::FlushAndOverlap | Twist::Relay => {
                let mut away = Duration::from_secs(20);
                if self.twist == Twist::Relay {
                    self.weaken(Verdict::MayDropAll);
                    away += COURTESY;
                }
                self.sync(self.peer).await?;
                let known = self.world.taps.lock().returns.len();
                self.world.heal();
                self.world.isolate(self.peer);
                // The peer may have the only current copy of a block that the return needs.
                let has_returned = self.world.until("the node has returned", |w| {
                    w.taps.lock().returns.len() > known
                });
                let _ = timeout(away, has_returned).await;
            }
            _ => {}
        }

        self.world.heal();
        self.world.returned().await?;
        self.world.taps.lock().memory = None;
        Ok(())
    }

    async fn judge(&mut self) -> Result<(), String> {
        for writer in &mut self.writers {
            writer.judge(self.world, self.verdict).await?;
        }

        let has_proof = !matches!(self.twist, Twist::Reboot | Twist::Relay);
        for holder in &self.holders {
            holder.judge(self.world, has_proof).await?;
        }
        if let Some(write) = self.long_write.take() {
            match within("a long write", write)
                .await?
                .map_err(|e| e.to_string())?
            {
                Ok(())
                    if self.shell(self.peer).read().await?
                        == Some(pattern(1, 0, LONG as usize)) => {}
                Ok(()) => {
                    return Err("a long write has succeeded, but its file has other bytes".into());
                }
                // The file may be among those that the node has dropped.
                Err(what)
                    if self
                        .world
                        .taps
                        .lock()
                        .returns
                        .last()
                        .is_some_and(|(_, report)| report.dropped == 0) =>
                {
                    return Err(what);
                }
                Err(_) => {}
            }
        }

        if let Some(snapshot) = &self.snapshot {
            let (node, fs) = self
                .world
                .node(self.peer)
                .zip(self.world.fs(self.peer))
                .ok_or("the peer is down")?;
            let view = Arc::new(
                snapshots::open(&fs, snapshot)
                    .await
                    .map_err(|e| e.to_string())?,
            );
            for writer in &self.writers {
                writer.judge_snapshot(view.clone()).await?;
            }

            within("a deletion", snapshots::delete(&node, [snapshot.number])).await??;
        }

        if let Some(reservation) = self.reservation.take() {
            within("a reservation", reservation)
                .await?
                .map_err(|e| e.to_string())?;
            self.world.check_files().await?;
            self.shell(self.peer)
                .must(Op::Unlink { path: "f".into() })
                .await?;
        }
        if self.twist == Twist::Fill {
            self.world.check_files().await?;
            self.shell(self.peer)
                .must(Op::Unlink { path: "f".into() })
                .await?;
        }

        for node in 0..self.world.len() {
            self.sync(node).await?;
        }
        Ok(())
    }
}
