//! Passes each request of a command to the part that carries it out.
//!
//! Each arm of `answer` only dispatches. The daemon drops a request when its client disconnects, so
//! work that must not stop halfway runs `in_full`.

use crate::commands::Commands;
use crate::commands::disks::NewDisk;
use crate::control::disks::{FrontOrder, Wanted};
use crate::control::server::Handler;
use crate::control::{MkfsOrder, Request};
use crate::disks::prepare::Tell;
use cluster::{BoxFuture, DiskId, NodeId};
use consensus::shell::state::TOKEN_LIFETIME;
use failure::{Context, Failure, Outcome, bail};
use linux::socket::Peer;
use node::{Answers, in_full};
use node::{How, Space};
use reports::answer::{Answer, TaskAction};
use reports::compaction::CompactionOrder;
use reports::hurt::OlderVersions;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How often the daemon sends a keepalive to a client that waits for a mount.
const PATIENCE: Duration = Duration::from_secs(5);

impl Handler for Commands {
    fn handle(
        self: Arc<Self>,
        request: Request,
        _: Peer,
        fd: Option<OwnedFd>,
        answers: Answers,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let answer = self
                .answer(request, fd, &answers)
                .await
                .unwrap_or_else(Answer::from);
            let _ = answers.send(answer).await;
        })
    }
}

/// Reports the progress of long work to a client. A slow client may miss steps, but not the end.
fn tell(answers: &Answers) -> Tell {
    let answers = answers.clone();
    Arc::new(move |text, done, total| {
        let _ = answers.try_send(Answer::Progress {
            text: text.into(),
            done,
            total,
        });
    })
}

/// Waits for a mount, and sends keepalives to its client meanwhile. The cluster may have no
/// majority yet. That can take a while if machines start one after the other.
async fn keep_alive<T>(served: impl Future<Output = Outcome<T>>, answers: &Answers) -> Outcome<T> {
    tokio::pin!(served);
    loop {
        tokio::select! {
            biased;
            served = &mut served => return served,
            () = tokio::time::sleep(PATIENCE) => {}
        }

        let keepalive = Answer::Progress {
            text: "waiting for the cluster".into(),
            done: 0,
            total: 0,
        };
        if answers.send(keepalive).await.is_err() {
            bail!("the client has disconnected");
        }
    }
}

/// The answer to work that ends with a sentence for the user.
fn say(outcome: Outcome<impl Into<String>>) -> Outcome<Answer> {
    outcome.map(Answer::done)
}

/// The answer to work that has nothing to say.
fn confirm(outcome: Outcome<()>) -> Outcome<Answer> {
    outcome.map(|()| Answer::done(""))
}

fn how(dry_run: bool, cancel: bool) -> How {
    How {
        dry_run,
        cancel,
        ..How::default()
    }
}

fn replaced_disk(request: &Request) -> Option<DiskId> {
    match request {
        Request::DiskReplace { old, .. } => Some(DiskId(*old)),
        _ => None,
    }
}

fn require_fuse(fd: Option<OwnedFd>) -> Outcome<OwnedFd> {
    fd.ok_or_else(|| Failure::new("the mount request came without a file descriptor of /dev/fuse"))
}

impl Commands {
    async fn answer(
        self: &Arc<Self>,
        request: Request,
        fd: Option<OwnedFd>,
        answers: &Answers,
    ) -> Outcome<Answer> {
        self.guard_services(&request).await?;
        Box::pin(self.guard_volumes(&request)).await?;

        let node = &self.node;
        let old_disk = replaced_disk(&request);
        match request {
            Request::Ping => Ok(Answer::done("")),
            Request::Status => Ok(Answer::Status(Box::new(self.status().await))),
            Request::Events { since, follow } => Ok(self.events(since, follow, answers).await),
            Request::Work => Ok(Answer::Work(node.health.work().await)),
            Request::Programs { order, all } => {
                Ok(Box::pin(self.viewers.answer(node, order, all)).await)
            }
            Request::Locks => Ok(Answer::Locks(node.mounts.all_locks().await)),
            Request::Losses => Ok(Answer::Losses(node.damage.all_losses().await)),
            Request::AcknowledgeLosses => say(node.damage.acknowledge_losses().await),
            Request::Proceed => say(self.proceed().await),
            Request::History { since_s } => Ok(Answer::History(self.history.report(since_s).await)),
            Request::Alerts(order) => {
                let commands = self.clone();
                let status = Box::pin(async move { commands.status_in_background().await });
                in_full(self.alerts.clone().carry_out(order, status)).await
            }
            Request::Broken { follow } => Ok(self.mounts.report_broken(follow, answers).await),

            Request::Token => self.token_make(TOKEN_LIFETIME, None).await,
            Request::TokenMake { valid_s, uses } => {
                self.token_make(Duration::from_secs(valid_s), uses).await
            }
            Request::TokenList => self.token_list().await,
            Request::TokenRevoke { token } => {
                say(node.members.token_revoke(token.as_deref()).await)
            }
            Request::NodeLabel { node: name, labels } => {
                say(node.members.label(&name, &labels, answers).await)
            }
            Request::NodeRemove {
                node: name,
                accept_loss,
                dry_run,
                cancel,
            } => {
                let how = How {
                    dry_run,
                    cancel,
                    accept_loss,
                };
                say(node.disks.node_remove(&name, how, answers).await)
            }
            Request::Drain {
                target,
                dry_run,
                cancel,
            } => say(node
                .disks
                .drain(&target, how(dry_run, cancel), answers)
                .await),
            Request::Address => Ok(Answer::done(self.listen_address()?.to_string())),
            Request::LookFor { node, address } => confirm(self.look_for(NodeId(node), &address)),
            Request::Timings(new) => Box::pin(self.timings(new, answers)).await,

            Request::DiskAdd {
                path,
                size_bytes,
                overwrite,
                sparse,
                class,
            }
            | Request::DiskReplace {
                path,
                size_bytes,
                overwrite,
                sparse,
                class,
                ..
            } => {
                let wanted = Wanted {
                    path,
                    size: size_bytes,
                    overwrite,
                    sparse,
                };
                let new = NewDisk {
                    wanted,
                    ssd: None,
                    class,
                    old: old_disk,
                };
                say(self.add_in_full(new, answers).await)
            }
            Request::DiskRemove {
                disk,
                accept_loss,
                dry_run,
                cancel,
            } => {
                let how = How {
                    accept_loss,
                    ..how(dry_run, cancel)
                };
                say(node.disks.disk_remove(DiskId(disk), how, answers).await)
            }
            Request::DiskGrow { disk } => say(self.grow_in_full(DiskId(disk)).await),
            Request::DiskSetClass {
                disk,
                class,
                dry_run,
            } => say(node
                .disks
                .set_class(DiskId(disk), class, dry_run, answers)
                .await),
            Request::KnowsClasses => confirm(node.redundancy.require_classes().await),
            Request::DiskAdoptDryRun { path } => {
                say(self.disk_adopt(&path, None, true, answers).await)
            }
            Request::DiskAdopt { path } => say(self.adopt_in_full(path, answers).await),
            Request::Fronts(order) => say(self.order_fronts_in_full(order, answers).await),

            Request::Mkfs(order) => say(Box::pin(self.mkfs(order, None, answers)).await),
            Request::MkfsWithSpread(order, key) => {
                say(Box::pin(self.mkfs(order, Some(key), answers)).await)
            }
            Request::FsDelete { fs, dry_run } => say(node
                .space
                .fs_delete(&fs, how(dry_run, false), answers)
                .await),
            Request::FsResolve { fs, keep, dry_run } => {
                say(node.redundancy.fs_resolve(&fs, &keep, dry_run).await)
            }
            Request::FsGrow {
                fs,
                size_bytes,
                dry_run,
            } => say(node.space.fs_grow(&fs, size_bytes, dry_run, answers).await),
            Request::FsSet {
                fs,
                setting,
                dry_run,
            } => say(node.space.fs_set(&fs, setting, dry_run, answers).await),
            Request::FsCompact(fs, order) => self.compact_in_full(fs, order, answers).await,
            Request::FsTrim { fs, dry_run } => {
                let trim = Box::pin(node.space.fs_trim(&fs, dry_run));
                say(node.space.with_trim_progress(&fs, answers, trim).await)
            }

            Request::KnowsHiddenRoots => Ok(self.prepare_for_mount()),
            Request::Mount {
                fs,
                dir,
                options,
                hidden_root,
            } => {
                let served = self.mount_in_full(fs, dir, options, require_fuse(fd)?, hidden_root);
                confirm(keep_alive(served, answers).await)
            }
            Request::ShareMount { fs } => {
                let sharing = Box::pin(self.mounts.share(&fs, require_fuse(fd)?));
                keep_alive(sharing, answers).await
            }
            Request::FurtherMount {
                connection,
                dir,
                options,
                device,
            } => {
                confirm(Box::pin(self.mounts.add_further(connection, &dir, options, &device)).await)
            }
            Request::Borders(order) => {
                let mounts = self.mounts.clone();
                let work = in_full(async move { mounts.carry_out_border(order).await });
                say(keep_alive(work, answers).await)
            }
            Request::Remount { dir, options } => confirm(self.mounts.change(&dir, options).await),

            Request::Balance(action) => say(self.balance(action).await),
            Request::Gc {
                fs,
                action,
                dry_run,
            } => node
                .space
                .gc(&fs, action, dry_run, answers)
                .await
                .map(Answer::Task),
            Request::PauseScrub { paused } => {
                node.redundancy.pause_scrub(paused).await.map(Answer::Task)
            }
            Request::Scrub { action } => node.redundancy.scrub(action).await.map(Answer::Task),
            Request::Fsck {
                fs, repair: false, ..
            } => node.damage.fsck(&fs, answers).await.map(Answer::Task),
            Request::Fsck {
                fs, dry_run, older, ..
            } => self.repair_in_full(fs, dry_run, older, answers).await,
            Request::Priority(new) => say(Box::pin(node.members.priority(new)).await),
            Request::Heal { enabled, wait_s } => {
                confirm(Box::pin(node.redundancy.set_healing(enabled, wait_s)).await)
            }

            Request::Services(order) => Box::pin(self.services.carry_out(order, answers)).await,
            Request::Volumes(order) => Box::pin(self.order_volumes(order, answers)).await,
            Request::Snapshots(fs, order) => {
                Box::pin(node.snapshots.order_snapshots(&fs, order, answers)).await
            }
            Request::Quotas(fs, order) => {
                Box::pin(node.space.order_quotas(&fs, order, answers)).await
            }
            Request::Transfer(order) => Box::pin(self.transfer(order, fd, answers)).await,
            Request::Tenancies(fs, order) => {
                Box::pin(node.space.order_tenancies(&fs, order, answers)).await
            }

            Request::RenewConsent => confirm(self.renew_consent()),
            Request::Sync => confirm(node.mounts.sync().await),
            Request::FlushIfPossible => confirm(self.flush_if_possible().await),
            Request::ProbeDisks(scope) => Ok(Answer::Probed {
                doubts: self.probe_for_command(&scope).await?,
            }),
            Request::WaitForAbsent => Ok(self.wait_for_absent(answers).await),
            Request::Restart => self.restart_in_turn().await,
            Request::Resumed => self.report_restart(answers).await,
            Request::Stop => Ok(self.begin_stop()),
            Request::Shutdown => say(self.shut_down_in_full().await),
        }
    }

    async fn add_in_full(self: &Arc<Self>, new: NewDisk, answers: &Answers) -> Outcome<String> {
        let this = self.clone();
        let tell = tell(answers);
        Box::pin(self.verify_before_add(&new, &tell)).await?;
        in_full(async move { this.add_or_replace(&new, &tell).await }).await
    }

    async fn grow_in_full(&self, disk: DiskId) -> Outcome<String> {
        let node = self.node.clone();
        in_full(async move { node.disks.grow_disk(disk).await }).await
    }

    async fn adopt_in_full(self: &Arc<Self>, path: PathBuf, answers: &Answers) -> Outcome<String> {
        let this = self.clone();
        let answers = answers.clone();
        in_full(async move { this.disk_adopt(&path, None, false, &answers).await }).await
    }

    async fn order_fronts_in_full(
        self: &Arc<Self>,
        order: FrontOrder,
        answers: &Answers,
    ) -> Outcome<String> {
        let this = self.clone();
        let tell = tell(answers);
        let answers = answers.clone();
        Box::pin(self.verify_before_fronts(&order, &tell)).await?;
        in_full(async move { Box::pin(this.order_fronts(order, &tell, &answers)).await }).await
    }

    async fn repair_in_full(
        &self,
        fs: String,
        dry_run: bool,
        older: Option<OlderVersions>,
        answers: &Answers,
    ) -> Outcome<Answer> {
        let node = self.node.clone();
        let answers = answers.clone();
        let report =
            in_full(async move { node.damage.repair(&fs, dry_run, older, &answers).await }).await?;
        Ok(Answer::Task(report))
    }

    /// The run ends by itself when the client disconnects, but first trims what it has emptied.
    async fn compact_in_full(
        &self,
        fs: String,
        order: CompactionOrder,
        answers: &Answers,
    ) -> Outcome<Answer> {
        let node = self.node.clone();
        let answers = answers.clone();
        let run = in_full(async move { node.space.fs_compact(&fs, order, &answers).await });
        run.await.map(Answer::Compaction)
    }

    fn prepare_for_mount(&self) -> Answer {
        self.mounts.follow_unmounts();
        Answer::done("")
    }

    async fn mount_in_full(
        &self,
        fs: String,
        dir: PathBuf,
        options: Vec<String>,
        fuse: OwnedFd,
        hidden_root: bool,
    ) -> Outcome<()> {
        let mounts = self.mounts.clone();
        in_full(async move { mounts.mount(&fs, &dir, options, fuse, hidden_root).await }).await
    }

    async fn balance(&self, action: TaskAction) -> Outcome<String> {
        self.node.redundancy.balance(action).await?;
        let describe = || node::describe_balance((*self.node.config()).clone());
        Ok(tokio::task::block_in_place(describe))
    }

    async fn wait_for_absent(&self, answers: &Answers) -> Answer {
        self.node.base.wait_for_absent(answers).await;
        Answer::done("")
    }

    /// Returns only if the restart fails.
    async fn restart_in_turn(&self) -> Outcome<Answer> {
        static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _turn = TURN.lock().await;
        match self.restart().await? {}
    }

    async fn shut_down_in_full(self: &Arc<Self>) -> Outcome<String> {
        let this = self.clone();
        in_full(async move { this.shut_cluster_down().await }).await
    }

    fn begin_stop(&self) -> Answer {
        self.stop.send_replace(true);
        Answer::done("the daemon is stopping")
    }

    async fn flush_if_possible(&self) -> Outcome<()> {
        let written = self.node.damage.written();
        tokio::select! {
            biased;
            () = self.node.mounts.write_back() => Ok(()),
            () = written.is_stuck() => {
                Err(Failure::new("the cluster cannot write now; pulsard keeps the data"))
            }
        }
    }

    /// Waits until this daemon has taken over from the previous one, and says how that went.
    async fn report_restart(&self, answers: &Answers) -> Outcome<Answer> {
        self.node.base.until_member().await?;
        let mut resumed = std::pin::pin!(self.mounts.resumed());
        let failures = tokio::select! {
            biased;
            failures = &mut resumed => failures,
            () = self.node.base.until_data_is_away() => {
                let text = "pulsard runs again, but its mounts wait, and some data is out of \
                            reach; you can interrupt this command, and follow 'pulsar status'";
                let _ = answers.send(Answer::Note { text: text.into() }).await;
                resumed.await
            }
        };

        if !failures.is_empty() {
            bail!("pulsard has restarted, but {}", failures.join("; "));
        }
        Ok(Answer::done(format!(
            "pulsard has restarted, and is version {}",
            env!("CARGO_PKG_VERSION")
        )))
    }

    async fn mkfs(
        &self,
        order: MkfsOrder,
        spread: Option<String>,
        answers: &Answers,
    ) -> Outcome<String> {
        let MkfsOrder {
            name,
            copies,
            size_bytes,
            spare,
            reserve,
            choice,
        } = order;
        let space = match (spare, reserve) {
            (true, _) => Space::WithSpare,
            (false, true) => Space::Reserved(size_bytes),
            (false, false) => Space::Pooled(size_bytes),
        };
        let node = self.node.clone();
        // This may take long, so it ends with its client.
        node.space
            .find_space_for_fs(&name, copies, space, spread.clone(), choice, answers)
            .await?;
        in_full(async move { node.space.mkfs(&name, copies, space, spread, choice).await }).await
    }

    async fn token_make(&self, valid: Duration, uses: Option<u32>) -> Outcome<Answer> {
        if uses == Some(0) || valid.is_zero() {
            bail!("a token must be valid for at least one machine and one second");
        }
        self.node.base.checked_date_s().await;
        let token = self.running.token(valid, uses).await;
        let token = token.context(|| "cannot create a join token".into())?;
        Ok(Answer::Token {
            token: token.print(),
        })
    }

    async fn token_list(&self) -> Outcome<Answer> {
        let tokens = self.node.members.token_list().await?;
        Ok(Answer::Tokens { tokens })
    }

    async fn events(&self, mut since: u64, follow: bool, answers: &Answers) -> Answer {
        let log = self.node.events();
        let mut newest = log.newest();
        loop {
            drop(newest.borrow_and_update());
            for event in log.since(since) {
                since = event.seq;
                if answers.send(Answer::Event(event)).await.is_err() {
                    return Answer::EndOfEvents;
                }
            }
            if !follow || newest.wait_for(|n| *n > since).await.is_err() {
                return Answer::EndOfEvents;
            }
        }
    }
}
