//! Stops the parts of the daemon in their order, and reports the data that it could not write. It
//! waits as long as this node's writes advance.

use super::{Cause, Daemon, POLL, STOP_TIME_MAX};
use crate::monitoring::hooks;
use crate::mounts::keep::loss_notes;
use crate::process::{pid_files, touch_pid_files};
use crate::settings::Settings;
use cluster::Cluster;
use consensus::shell::state;
use failure::{Context, Outcome};
use node::{RECORD_FILE, Written};
use reports::events::{Event, Kind};
use sd_notify::NotifyState;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

/// How long a clean shutdown may take after its last write. Acknowledged data is safe in any case.
const END_IDLE_MAX: Duration = Duration::from_secs(16);
/// The interval between two requests for more time.
const EXTEND_EVERY: Duration = Duration::from_secs(5);
/// How long hooks and other nodes get to hear of a loss before the daemon exits.
const LAST_NEWS_MAX: Duration = Duration::from_secs(4);
/// How long closing the connections may take.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(3);

impl Daemon {
    pub(super) async fn stop(&self, cause: Cause) -> Outcome<()> {
        let node = &self.commands.node;
        let mounts = &self.commands.mounts;
        self.restore.abort();
        node.events().inform(Kind::Daemon, "pulsard is stopping");

        self.commands.shutdown.begin();
        self.commands.services.close().await;

        let written = node.damage.written();
        let is_clean = tokio::select! {
            biased;
            is_clean = self.flush_and_close(&cause, &written) => is_clean,
            never = self.ask_for_time() => match never {},
        };
        if !is_clean {
            tracing::warn!(
                "the clean shutdown took too long, and pulsard stops without finishing it; \
                 acknowledged data is safe"
            );
        }

        let told = *node.events().newest().borrow();
        let unsaved = mounts.unsaved().await;
        let has_lost = written.tell_lost(&node.damage).await;
        loss_notes::save_at_last(node, &self.settings).await;
        if has_lost {
            unsaved.note_recorded();
        }

        // After a failed start, the programs continue to wait for the next daemon.
        if matches!(cause, Cause::Left) {
            mounts.fd_keepers.dismiss();
            mounts.state_files.clear();
        } else if !matches!(cause, Cause::Failed(_)) || mounts.leave_untouched().await.is_none() {
            mounts.leave_to_fd_keepers().await;
        }
        if has_lost {
            self.tell_of_loss(&node.events().since(told)).await;
        }

        self.close_records().await;

        if matches!(cause, Cause::Left) {
            self.commands.alerts.erase().await;
            // The connections close after this, and only then does the cluster consider this node
            // gone.
            put_aside(&self.commands.config, &self.settings)?;
        }

        if tokio::time::timeout(LEAVE_TIME_MAX, self.running.shutdown())
            .await
            .is_err()
        {
            tracing::warn!(
                "the connections did not close in time, and pulsard stops without waiting for them"
            );
        }

        // The next daemon takes a file that is left for the sign of a crash.
        if let Cause::Failed(failure) = cause {
            return Err(failure);
        }
        for file in pid_files(&self.settings) {
            remove_or_warn(&file);
        }
        Ok(())
    }

    /// Keeps telling systemd and `pulsar stop` that they must not kill the daemon.
    async fn ask_for_time(&self) -> Infallible {
        loop {
            let settings = self.settings.clone();
            let wait = self.commands.shutdown.wait();
            // Both calls can block, and the stop must not wait for them.
            let _ = tokio::task::spawn_blocking(move || {
                let usual = "writing the last changes to the disks";
                let _ = sd_notify::notify(&[
                    NotifyState::ExtendTimeoutUsec(STOP_TIME_MAX.as_micros() as u32),
                    NotifyState::Status(wait.as_deref().unwrap_or(usual)),
                ]);
                touch_pid_files(&settings);
            })
            .await;
            tokio::time::sleep(EXTEND_EVERY).await;
        }
    }

    /// Ends the mounts, writes their data, and closes the disks. Returns false if the writes have
    /// stood still for too long.
    async fn flush_and_close(&self, cause: &Cause, written: &Written) -> bool {
        let commands = &self.commands;
        let node = &commands.node;
        let is_asked = matches!(cause, Cause::Asked);
        if is_asked {
            commands.outlast_programs().await;
        }

        // The writes must not wait for the probes, because the other nodes may be stopping too. A
        // disk that fails its probe can hold them up, so they count as late only afterwards.
        let mut ending = std::pin::pin!(self.end_mounts(written));
        let mut probe = std::pin::pin!(async {
            if is_asked {
                node.disks.probe_before_stop().await;
            }
        });
        tokio::select! {
            biased;
            () = &mut ending => probe.await,
            () = &mut probe => {
                if !self.while_writes_advance(written, ending).await {
                    return false;
                }
            }
        }

        // After `flush` this node manages no tokens, so a later wait would stall the other nodes.
        if is_asked && commands.is_part_of_shutdown().await {
            // The other nodes need this one even if its own changes are stuck.
            let write_back = unless_stuck(written, node.mounts.write_back());
            self.while_writes_advance(written, write_back).await;
            let limit = Duration::from_secs(self.settings.shutdown_wait_s.into());
            commands.serve_until_spare(limit).await;
        }

        let flush = unless_stuck(written, node.flush());
        if !self.while_writes_advance(written, flush).await {
            return false;
        }
        commands.outlast_companions().await;
        self.while_writes_advance(written, node.close_disks()).await
    }

    /// Runs a step of the stop. Returns false if it was given up, because no write has advanced.
    async fn while_writes_advance(
        &self,
        written: &Written,
        step: impl Future<Output = ()>,
    ) -> bool {
        let damage = &self.commands.node.damage;
        tokio::select! {
            biased;
            () = step => true,
            () = damage.changes_stand_still(written, END_IDLE_MAX) => false,
        }
    }

    /// Stops serving the mounts, and lets all nodes flush.
    async fn end_mounts(&self, written: &Written) {
        let node = &self.commands.node;
        node.mounts.begin_end();
        unless_stuck(written, is_in_majority(&*self.running.cluster)).await;
        self.commands.mounts.stop().await;
        tokio::join!(node.take_leave(), node.mounts.drain_feeds());
    }

    /// Saves the history, the charts, the problems and the alerts. Each of them limits its own
    /// time, and logs a failure.
    async fn close_records(&self) {
        let commands = &self.commands;
        tokio::join!(
            commands.history.close(),
            commands.charts.close(),
            commands.problem_events.close(),
            commands.alerts.close()
        );
    }

    /// Gives the hooks and the other nodes a moment to hear of a loss.
    async fn tell_of_loss(&self, news: &[Event]) {
        let directory = hooks::directory(&self.commands.config);
        let identity = &self.running.identity;
        let troubles = hooks::HookTroubles::default();
        let hooks = hooks::tell(
            news,
            &directory,
            &identity.cluster_name,
            &identity.name,
            &troubles,
            |_| {},
        );
        let others = async {
            self.running.cluster.lease_valid() && self.commands.node.damage.share_losses().await
        };
        let telling = async { tokio::join!(hooks, others) };
        if tokio::time::timeout(LAST_NEWS_MAX, telling).await.is_err() {
            tracing::warn!("a hook or another node may not have heard of the loss in time");
        }
    }
}

/// Runs a step of the stop, but gives it up when the cluster cannot write.
async fn unless_stuck(written: &Written, step: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = step => {}
        () = written.is_stuck() => {}
    }
}

/// Returns when this node is in the majority.
async fn is_in_majority(cluster: &dyn Cluster) {
    while !cluster.lease_valid() {
        tokio::time::sleep(POLL).await;
    }
}

fn remove_or_warn(file: &Path) {
    if let Err(error) = std::fs::remove_file(file)
        && !linux::look::proves_absence(&error)
    {
        tracing::warn!("cannot remove {}: {error}", file.display());
    }
}

/// Moves the settings and the state of this node aside. It has left its cluster, and must not start
/// again.
fn put_aside(config: &Path, settings: &Settings) -> Outcome<()> {
    let state = state::put_aside(&settings.state_dir)
        .context(|| "cannot move this node's state aside".into())?;
    // The machine may join another cluster, where these node ids mean other nodes.
    let _ = loss_notes::record_file(settings).move_to(&state.join(RECORD_FILE));

    // The driver ends without this file, which can hold a token of Kubernetes.
    remove_or_warn(&crate::volumes::Driver::of(settings).settings);
    let name = Settings::path_after_removal(config);
    std::fs::rename(config, &name).context(|| format!("cannot rename {}", config.display()))?;
    tracing::info!(
        "this node has left its cluster; its settings are in {}, its state in {}",
        name.display(),
        state.display()
    );
    Ok(())
}
