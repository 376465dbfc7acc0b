//! The daemon's part in comparisons, streams and copies at other sites.
//!
//! - `source` compares snapshots and writes streams.
//! - `restore` returns files to a snapshot. `present` captures the present for both.
//!   `removed_volume` refuses the restore that would leave half a volume.
//! - `target` keeps the snapshots of a directory that receives streams.
//! - `role` admits the receiver of a replica, and promotes it.
//! - `orders` adds replications, after `trial` has judged the target. `replicas` has their
//!   timetable, and `run` carries out one run. `watch` shows that run, and ends it if it must.
//! - `changes` counts the work since a snapshot, and `preview` says what an order would undo.
//! - `link` starts the receiver, here or through ssh. `outlet` writes to it, and `pace` limits
//!   the rate.
//!
//! Invariant: a reader that stalls holds up only its own stream. The sender holds no token of a
//! file while it waits.
//!
//! Excludes: the effect of a stream. The command `pulsar receive` applies it through ordinary
//! system calls.

mod changes;
mod link;
mod orders;
mod outlet;
mod pace;
mod present;
mod preview;
mod removed_volume;
mod replicas;
mod restore;
mod role;
mod run;
mod source;
mod target;
mod trial;
mod watch;

pub use changes::{without_damaged, without_rescued};
pub use link::{Address, RECEIVER};

use crate::commands::Commands;
use crate::control::transfer::{Order, Wish};
use cluster::config::{Expiry, Origin, Snapshot, SnapshotCommand, Snapshots, Work};
use failure::{Context, Failure, Outcome};
use fs::FileSystem;
use fs::transfer::Request;
use fs::transfer::step::Header;
use node::{Answers, Node, Pulse, SnapshotHold};
use parking_lot::Mutex;
use reports::answer::Answer;
use reports::rules::schedule::name_at;
use reports::transfer::TransferReport;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

/// The interval at which a client hears of the progress. It gives up on a silent daemon.
const TELL_EVERY: Duration = Duration::from_millis(250);

/// How often a replica tries to take a snapshot of a whole state, and its pause between two tries.
const SNAPSHOT_TRIES_MAX: u32 = 30;
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(10);

/// The progress of long work.
#[derive(Default)]
struct Meter {
    step: Mutex<(String, u64, u64)>,
    pulse: Arc<Mutex<Pulse>>,
}

impl Meter {
    fn set(&self, text: &str, done: u64, total: u64) {
        let mut step = self.step.lock();
        if step.0 != text || step.1 != done {
            self.pulse.lock().beat();
        }
        text.clone_into(&mut step.0);
        step.1 = done;
        step.2 = total;
    }

    /// Notes that the work has made progress, and whether it waits for the target from now on.
    fn wait_for_target(&self, waits: bool) {
        let mut pulse = self.pulse.lock();
        pulse.beat();
        pulse.waits_for_target = waits;
    }

    /// Waits for work that depends only on the link and the target.
    async fn on_target<T>(&self, work: impl Future<Output = T>) -> T {
        self.wait_for_target(true);
        let result = work.await;
        self.wait_for_target(false);
        result
    }

    async fn tell(&self, answers: &Answers) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(TELL_EVERY).await;
            let (text, done, total) = self.step.lock().clone();
            // A slow client may miss steps.
            let _ = answers.try_send(Answer::Progress { text, done, total });
        }
    }
}

/// An open file system, until its next revert.
#[derive(Clone)]
struct Opened {
    node: Arc<Node>,
    id: cluster::FsId,
    name: String,
    fs: Arc<FileSystem>,
}

impl Opened {
    async fn new(node: &Arc<Node>, name: &str) -> Outcome<Opened> {
        node.base.until_member().await?;
        let (id, fs) = node.mounts.filesystem_until_revert(name).await?;
        Ok(Opened {
            node: node.clone(),
            id,
            name: name.into(),
            fs,
        })
    }

    fn snapshots(&self) -> Snapshots {
        self.node.config().snapshots_of(self.id).clone()
    }

    fn named(&self, name: &str) -> Outcome<Snapshot> {
        let missing = || {
            Failure::new(format!(
                "{0} has no snapshot {name}; 'pulsar snapshot list {0}' shows them",
                self.name
            ))
        };
        self.snapshots().named(name).cloned().ok_or_else(missing)
    }

    /// Holds a snapshot against the schedule and its expiry, as long as the result lives.
    async fn hold(&self, snapshot: &Snapshot, work: Work) -> SnapshotHold {
        self.node
            .snapshots
            .hold_snapshot(self.id, snapshot.number, work)
            .await
    }

    /// Takes a snapshot. That of a replication expires after [`node::SnapshotTopic::note_common`]
    /// has named a later one.
    async fn take(&self, name: &str, origin: Origin, uuid: Option<[u8; 16]>) -> Outcome<Snapshot> {
        let expires = matches!(
            origin,
            Origin::Replication(_)
                | Origin::Received {
                    is_replica: true,
                    ..
                }
        );
        self.take_until(name, origin, uuid, expires.then_some(Expiry::AfterNext))
            .await
    }

    /// Takes a snapshot of the whole file system with this end.
    async fn take_until(
        &self,
        name: &str,
        origin: Origin,
        uuid: Option<[u8; 16]>,
        expiry: Option<Expiry>,
    ) -> Outcome<Snapshot> {
        let take = |free| {
            self.node
                .snapshots
                .take_snapshot(&self.name, free, origin.clone(), uuid, expiry)
        };
        self.under_free_name(name, take).await
    }

    /// Lets `take` make a snapshot. It appends a number to a name that is in use.
    async fn under_free_name<F: Future<Output = Outcome<Snapshot>>>(
        &self,
        name: &str,
        take: impl Fn(String) -> F,
    ) -> Outcome<Snapshot> {
        let mut free = name.to_owned();
        let mut number = 1;
        loop {
            match take(free.clone()).await {
                // Two replications can want one name in the same second.
                Err(_) if self.snapshots().named(&free).is_some() => number += 1,
                taken => return taken,
            }
            free = format!("{name:.48}+{number}");
        }
    }

    /// Takes a snapshot whose name has a prefix and the time. A replica waits for a whole state, so
    /// that it passes no other on.
    async fn take_dated(&self, prefix: &str, origin: Origin) -> Outcome<Snapshot> {
        for _ in 0..SNAPSHOT_TRIES_MAX {
            let taken = self
                .take(
                    &format!("{prefix}-{}", name_at(now(&self.node))),
                    origin.clone(),
                    None,
                )
                .await?;
            if self.is_between_streams(&taken).await? {
                return Ok(taken);
            }
            self.delete([&taken].into_iter()).await?;
            tokio::time::sleep(SNAPSHOT_PAUSE).await;
        }
        Err(Failure::new(
            "this replica stays in the middle of a stream from its own source",
        ))
    }

    /// Deletes those of these snapshots that nobody holds.
    async fn delete<'a>(&self, snapshots: impl Iterator<Item = &'a Snapshot>) -> Outcome<()> {
        self.node
            .snapshots
            .delete_snapshots(self.id, snapshots.map(|snapshot| snapshot.number).collect())
            .await
    }

    async fn change(&self, command: SnapshotCommand) -> Outcome<()> {
        self.node.snapshots.change_snapshots(self.id, command).await
    }

    /// The origin of a snapshot that ends with this daemon.
    fn passing(&self) -> Origin {
        Origin::Comparison(self.fs.disk().life())
    }
}

/// The date of the cluster in seconds since 1970.
fn now(node: &Node) -> u64 {
    node.base.date_s()
}

fn socket(fd: Option<OwnedFd>) -> Outcome<tokio::net::UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(
        fd.ok_or_else(|| Failure::new("the request came without a socket"))?,
    );
    let socket = socket
        .set_nonblocking(true)
        .and_then(|()| tokio::net::UnixStream::from_std(socket));
    socket.context(|| "cannot use the socket of the request".into())
}

impl Commands {
    /// Carries out an order, and reports its progress.
    pub(crate) async fn transfer(
        &self,
        order: Order,
        fd: Option<OwnedFd>,
        answers: &Answers,
    ) -> Outcome<Answer> {
        let meter = Arc::new(Meter::default());
        tokio::select! {
            biased;
            answer = self.carry_out(order, fd, &meter) => answer,
            never = meter.tell(answers) => match never {},
        }
    }

    async fn carry_out(
        &self,
        order: Order,
        fd: Option<OwnedFd>,
        meter: &Arc<Meter>,
    ) -> Outcome<Answer> {
        let open = |fs| Opened::new(&self.node, fs);
        let report = |report| Ok(Answer::Transfer(report));
        match &order {
            Order::Diff { fs, sides, scope } => report(TransferReport::Differences(
                open(fs).await?.diff(sides, scope, meter).await?,
            )),
            Order::Send {
                fs,
                from,
                to,
                scope,
                position,
            } => {
                let fs = open(fs).await?;
                let request = Request {
                    skipped: *position,
                    ..Request::default()
                };
                let stream = fs.stream(from.as_deref(), to, scope.clone(), request)?;
                fs.send_by_hand(&stream, socket(fd)?, meter).await
            }
            Order::SendSteps {
                fs,
                sides: (from, to),
                scope,
                exclude,
                position,
            } => {
                let fs = open(fs).await?;
                let header = Header {
                    exclude: [exclude.clone(), exclude.clone()],
                    ..Header::default()
                };
                let request = Request {
                    header,
                    skipped: *position,
                    ..Request::default()
                };
                let stream = fs.stream(from.as_deref(), to, scope.clone(), request)?;
                fs.send_by_hand(&stream, socket(fd)?, meter).await
            }
            Order::Verify { fs, target } => report(TransferReport::Verified(
                Box::pin(self.verify_now(&open(fs).await?, target, meter)).await?,
            )),
            Order::Repair {
                fs,
                target,
                discards,
            } => {
                let trigger = run::Trigger::of_repair(*discards);
                Box::pin(self.replicate_now(&open(fs).await?, target, trigger, meter))
                    .await?
                    .into_answer()
            }
            Order::Locate { fs, snapshot, path } => report(TransferReport::Scope(
                open(fs).await?.locate(snapshot, path).await?,
            )),
            Order::Restore { fs, order } => report(TransferReport::Restored(
                open(fs).await?.restore(order.clone(), meter).await?,
            )),
            Order::Bases { fs, dir } => report(TransferReport::Bases(open(fs).await?.bases(dir))),
            Order::Received { fs, dir, subject } => open(fs)
                .await?
                .keep_received(dir, subject)
                .await
                .map(Answer::done),
            Order::Add {
                fs,
                target,
                every_s,
                ssh,
            } => {
                let wish = Wish {
                    target: target.clone(),
                    every_s: *every_s,
                    ssh: ssh.clone(),
                    ..Wish::default()
                };
                Box::pin(self.add_replica(&open(fs).await?, &wish, meter))
                    .await
                    .map(Answer::done)
            }
            Order::Replicate { fs, wish } => {
                Box::pin(self.add_replica(&open(fs).await?, wish, meter))
                    .await
                    .map(Answer::done)
            }
            Order::Preview(order) => report(TransferReport::Preview(
                Box::pin(self.preview(order, meter)).await?,
            )),
            Order::Changes { fs, snapshot, dir } => {
                let fs = open(fs).await?;
                let changes = fs.changes_since(&fs.named(snapshot)?, dir, meter).await?;
                report(TransferReport::Changes(changes))
            }
            Order::Hold { fs, snapshot } => {
                open(fs)
                    .await?
                    .hold_for_clone(snapshot, socket(fd)?)
                    .await?;
                Ok(Answer::done(""))
            }
            Order::HoldForRestore { fs, snapshot } => open(fs)
                .await?
                .hold_for_restore(snapshot, socket(fd)?)
                .await
                .map(Answer::done),
            Order::RequireUnused { fs, files } => open(fs)
                .await?
                .require_unused(files)
                .await
                .map(|()| Answer::done("")),
            Order::FindDirectory { fs, path } => report(TransferReport::Directory(
                open(fs).await?.find_directory(path).await?,
            )),
            Order::FindInSnapshot { fs, snapshot, path } => report(TransferReport::Directory(
                open(fs).await?.find_in_snapshot(snapshot, path).await?,
            )),
            Order::LastRevert { fs } => {
                let revert = open(fs).await?.fs.disk().last_revert();
                report(TransferReport::LastRevert(revert.epoch))
            }
            Order::Demote { fs } => self.demote(&open(fs).await?, meter).await.map(Answer::done),
            Order::Role { fs, order } => {
                Box::pin(open(fs).await?.follow_role_order(order, fd)).await
            }
            Order::Roles => self
                .node
                .base
                .until_member()
                .await
                .and_then(|()| report(TransferReport::Roles(role::roles(&self.node)))),
            Order::Remove { fs, target } => self
                .remove_replica(&open(fs).await?, target)
                .await
                .map(Answer::done),
            Order::Run { fs, target, force } => {
                let trigger = if *force {
                    run::Trigger::Force
                } else {
                    run::Trigger::Command
                };
                self.replicate_now(&open(fs).await?, target, trigger, meter)
                    .await?
                    .into_answer()
            }
            Order::Status => report(TransferReport::Replicas(
                replicas::status(&self.node).await?,
            )),
        }
    }
}
