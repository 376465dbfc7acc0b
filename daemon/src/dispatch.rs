//! Handles the requests that commands send.

use crate::commands::Commands;
use crate::control::disks::Wanted;
use crate::control::server::Handler;
use crate::control::{MkfsOrder, Request};
use crate::disks::prepare::Tell;
use cluster::{BoxFuture, DiskId, NodeId};
use consensus::shell::state::TOKEN_LIFETIME;
use linux::socket::Peer;
use node::admin::{How, Space};
use node::failure::{Context, Failure, Outcome, bail};
use node::report::answer::Answer;
use node::{Answers, Collector, in_full};
use std::os::fd::OwnedFd;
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
                .unwrap_or_else(|e| Answer::error(e.message));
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
        match request {
            Request::Ping => Ok(Answer::done("")),
            Request::KnowsHiddenRoots => {
                self.mounts.follow_unmounts();
                Ok(Answer::done(""))
            }
            Request::Status => Ok(Answer::Status(Box::new(self.status().await))),
            Request::Events { since, follow } => {
                self.events(since, follow, answers).await;
                Ok(Answer::EndOfEvents)
            }
            Request::Token => self.token_make(TOKEN_LIFETIME, None).await,
            Request::TokenMake { valid_s, uses } => {
                self.token_make(Duration::from_secs(valid_s), uses).await
            }
            Request::TokenList => Ok(Answer::Tokens {
                tokens: self.node.token_list().await?,
            }),
            Request::TokenRevoke { token } => self
                .node
                .token_revoke(token.as_deref())
                .await
                .map(Answer::done),
            Request::DiskAdd {
                path,
                size_bytes,
                overwrite,
                sparse,
                class,
            } => {
                let this = self.clone();
                let tell = tell(answers);
                let wanted = Wanted {
                    path,
                    size: size_bytes,
                    overwrite,
                    sparse,
                };
                in_full(async move { this.disk_add(&wanted, None, class, &tell).await })
                    .await
                    .map(Answer::done)
            }
            Request::DiskReplace {
                old,
                path,
                size_bytes,
                overwrite,
                sparse,
                class,
            } => {
                let this = self.clone();
                let tell = tell(answers);
                let wanted = Wanted {
                    path,
                    size: size_bytes,
                    overwrite,
                    sparse,
                };
                in_full(async move {
                    this.disk_replace(DiskId(old), &wanted, None, class, &tell)
                        .await
                })
                .await
                .map(Answer::done)
            }
            Request::NodeRemove {
                node,
                accept_loss,
                dry_run,
                cancel,
            } => {
                let how = How {
                    dry_run,
                    cancel,
                    accept_loss,
                };
                self.node
                    .node_remove(&node, how, answers)
                    .await
                    .map(Answer::done)
            }
            Request::DiskRemove {
                disk,
                dry_run,
                cancel,
            } => {
                let how = How {
                    dry_run,
                    cancel,
                    ..How::default()
                };
                self.node
                    .disk_remove(DiskId(disk), how, answers)
                    .await
                    .map(Answer::done)
            }
            Request::Drain {
                target,
                dry_run,
                cancel,
            } => {
                let how = How {
                    dry_run,
                    cancel,
                    ..How::default()
                };
                self.node
                    .drain(&target, how, answers)
                    .await
                    .map(Answer::done)
            }
            Request::DiskGrow { disk } => {
                let node = self.node.clone();
                in_full(async move { node.grow_disk(DiskId(disk)).await })
                    .await
                    .map(Answer::done)
            }
            Request::DiskSetClass {
                disk,
                class,
                dry_run,
            } => self
                .node
                .set_class(DiskId(disk), class, dry_run, answers)
                .await
                .map(Answer::done),
            Request::KnowsClasses => self.node.require_classes().await.map(|()| Answer::done("")),
            Request::DiskAdoptDryRun { path } => self
                .disk_adopt(&path, None, true, answers)
                .await
                .map(Answer::done),
            Request::DiskAdopt { path } => {
                let this = self.clone();
                let answers = answers.clone();
                in_full(async move { this.disk_adopt(&path, None, false, &answers).await })
                    .await
                    .map(Answer::done)
            }
            Request::Fronts(order) => {
                let this = self.clone();
                let tell = tell(answers);
                let answers = answers.clone();
                in_full(async move { Box::pin(this.order_fronts(order, &tell, &answers)).await })
                    .await
                    .map(Answer::done)
            }
            Request::FsDelete { fs, dry_run } => {
                let how = How {
                    dry_run,
                    ..How::default()
                };
                self.node
                    .fs_delete(&fs, how, answers)
                    .await
                    .map(Answer::done)
            }
            Request::FsResolve { fs, keep, dry_run } => self
                .node
                .fs_resolve(&fs, &keep, dry_run)
                .await
                .map(Answer::done),
            Request::FsGrow {
                fs,
                size_bytes: by,
                dry_run,
            } => self
                .node
                .fs_grow(&fs, by, dry_run, answers)
                .await
                .map(Answer::done),
            Request::FsSet {
                fs,
                setting,
                dry_run,
            } => self
                .node
                .fs_set(&fs, setting, dry_run, answers)
                .await
                .map(Answer::done),
            Request::FsTrim { fs, dry_run } => {
                self.node.fs_trim(&fs, dry_run).await.map(Answer::done)
            }
            Request::Balance(action) => {
                self.node.balance(action).await?;
                let describe = || node::admin::describe_balance((*self.node.config()).clone());
                Ok(Answer::done(tokio::task::block_in_place(describe)))
            }
            Request::Mkfs(order) => self.mkfs(order, None).await.map(Answer::done),
            Request::MkfsWithSpread(order, key) => {
                self.mkfs(order, Some(key)).await.map(Answer::done)
            }
            Request::NodeLabel { node, labels } => self
                .node
                .label(&node, &labels, answers)
                .await
                .map(Answer::done),
            Request::Mount {
                fs,
                dir,
                options,
                hidden_root,
            } => {
                let fd = require_fuse(fd)?;
                let mounts = self.mounts.clone();
                let served =
                    in_full(async move { mounts.mount(&fs, &dir, options, fd, hidden_root).await });
                keep_alive(served, answers).await?;
                Ok(Answer::done(""))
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
                Box::pin(self.mounts.add_further(connection, &dir, options, &device)).await?;
                Ok(Answer::done(""))
            }
            Request::Remount { dir, options } => self
                .mounts
                .change(&dir, options)
                .await
                .map(|()| Answer::done("")),
            Request::Gc {
                fs,
                action,
                dry_run,
            } => Collector::answer(&self.node, &fs, action, dry_run, answers)
                .await
                .map(Answer::Task),
            Request::PauseScrub { paused } => self.node.pause_scrub(paused).await.map(Answer::Task),
            Request::Scrub { action } => self.node.scrub(action).await.map(Answer::Task),
            Request::Fsck {
                fs, repair: false, ..
            } => self.node.fsck(&fs, answers).await.map(Answer::Task),
            Request::Fsck {
                fs,
                repair: true,
                dry_run,
            } => {
                let node = self.node.clone();
                let answers = answers.clone();
                in_full(async move { node.repair(&fs, dry_run, &answers).await })
                    .await
                    .map(Answer::Task)
            }
            Request::Work => Ok(Answer::Work(self.node.work().await)),
            Request::Locks => Ok(Answer::Locks(self.node.all_locks().await)),
            Request::Losses => Ok(Answer::Losses(self.node.all_losses().await)),
            Request::AcknowledgeLosses => self.node.acknowledge_losses().await.map(Answer::done),
            Request::Services(order) => Box::pin(self.services.carry_out(order, answers)).await,
            Request::Volumes(order) => Box::pin(self.order_volumes(order, answers)).await,
            Request::Snapshots(fs, order) => {
                Box::pin(self.node.order_snapshots(&fs, order, answers)).await
            }
            Request::Quotas(fs, order) => {
                Box::pin(self.node.order_quotas(&fs, order, answers)).await
            }
            Request::Transfer(order) => Box::pin(self.transfer(order, fd, answers)).await,
            Request::Tenancies(fs, order) => {
                Box::pin(self.node.order_tenancies(&fs, order, answers)).await
            }
            Request::Broken { follow } => Ok(self.mounts.report_broken(follow, answers).await),
            Request::Priority(new) => Box::pin(self.node.priority(new)).await.map(Answer::done),
            Request::Timings(new) => Box::pin(self.timings(new, answers)).await,
            Request::Address => Ok(Answer::done(self.listen_address()?.to_string())),
            Request::LookFor { node, address } => {
                self.look_for(NodeId(node), &address)?;
                Ok(Answer::done(""))
            }
            Request::RenewConsent => self.renew_consent().map(|()| Answer::done("")),
            Request::Sync => self.node.sync().await.map(|()| Answer::done("")),
            Request::FlushIfPossible => self.flush_if_possible().await.map(|()| Answer::done("")),
            Request::WaitForAbsent => {
                self.node.wait_for_absent(answers).await;
                Ok(Answer::done(""))
            }
            Request::Restart => {
                static ONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
                let _one = ONE.lock().await;
                match self.restart().await? {}
            }
            Request::Resumed => self.report_restart().await,
            Request::Stop => {
                self.stop.send_replace(true);
                Ok(Answer::done("the daemon is stopping"))
            }
        }
    }

    async fn flush_if_possible(&self) -> Outcome<()> {
        let written = self.node.written();
        tokio::select! {
            biased;
            () = self.node.write_back() => Ok(()),
            () = written.is_stuck() => {
                Err(Failure::new("the cluster cannot write now; pulsard keeps the data"))
            }
        }
    }

    /// Waits until this daemon has taken over from the previous one, and says how that went.
    async fn report_restart(&self) -> Outcome<Answer> {
        self.node.until_member().await?;
        let failures = self.mounts.resumed().await;
        if !failures.is_empty() {
            bail!("pulsard has restarted, but {}", failures.join("; "));
        }
        Ok(Answer::done(format!(
            "pulsard has restarted, and is version {}",
            env!("CARGO_PKG_VERSION")
        )))
    }

    async fn mkfs(&self, order: MkfsOrder, spread: Option<String>) -> Outcome<String> {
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
        in_full(async move { node.mkfs(&name, copies, space, spread, choice).await }).await
    }

    async fn token_make(&self, valid: Duration, uses: Option<u32>) -> Outcome<Answer> {
        if uses == Some(0) || valid.is_zero() {
            bail!("a token must be valid for at least one machine and one second");
        }
        let token = self.running.token(valid, uses).await;
        let token = token.context(|| "cannot create a join token".into())?;
        Ok(Answer::Token {
            token: token.print(),
        })
    }

    async fn events(&self, mut since: u64, follow: bool, answers: &Answers) {
        let log = self.node.events();
        let mut newest = log.newest();
        loop {
            drop(newest.borrow_and_update());
            for event in log.since(since) {
                since = event.seq;
                if answers.send(Answer::Event(event)).await.is_err() {
                    return;
                }
            }
            if !follow || newest.wait_for(|n| *n > since).await.is_err() {
                return;
            }
        }
    }
}
