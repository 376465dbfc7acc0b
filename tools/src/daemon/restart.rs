//! Restarts the daemon while programs keep their mounts, open files and locks.
//!
//! Invariants:
//! - Until the last step, any failure lets the mounts continue under this daemon.
//! - The next daemon gets the mounts only if everything that programs have written is durable.
//!
//! Excludes: pausing one mount (`fs::shell`), passing descriptors (`descriptors`).

use super::descriptors::{self, Named};
use super::labels::Labels;
use super::mounts::{Handed, Remembered};
use super::service::Service;
use crate::failure::{Context, Failure, Outcome};
use crate::settings::Settings;
use cluster::{Layer, NodeId};
use fs::ops::Opens;
use fs::shell::{Paused, SavedMount};
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use sld::{Bequest, ObjectId};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

/// The version of the saved state, with everything in it.
pub const VERSION: u8 = 1;
/// How long programs may wait before the daemon gives up.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A notice about the task (`RESTARTING`, node) announces the node's restart.
const RESTARTING: u32 = u32::MAX - 1;

/// The node whose restart a notice announces.
pub(super) fn announced(notice: ObjectId) -> Option<NodeId> {
    if let ObjectId::Task(RESTARTING, node) = notice { Some(NodeId(node)) } else { None }
}

#[derive(Serialize, Deserialize)]
struct Saved {
    locks: Bequest,
    /// By the name of the file system.
    opens: BTreeMap<String, Opens>,
    mounts: Vec<(Remembered, SavedMount)>,
}

/// Everything that the next daemon needs. The mounts wait until this is dropped.
pub(super) struct Handover {
    fds: Named,
    _paused: Vec<Paused>,
}

/// The locks, open files and mounts of the previous daemon.
#[derive(Default)]
pub(super) struct Inherited {
    pub locks: Bequest,
    pub opens: BTreeMap<String, Opens>,
    pub mounts: Vec<Handed>,
}

/// Takes what the previous daemon has left. Call this only once, before the process starts any other.
pub(super) fn inherit() -> io::Result<Inherited> {
    let mut fds = descriptors::take_inherited();
    let mut take = |name: &str| fds.iter().position(|(of, _)| of == name).map(|at| fds.remove(at).1);
    let Some(mut file) = take("state").map(File::from) else { return Ok(Inherited::default()) };
    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut bytes))?;
    let body = bytes.strip_prefix(&[VERSION]).ok_or_else(|| io::Error::other("its version is too different"))?;
    let Saved { locks, opens, mounts: saved } = postcard::from_bytes(body).map_err(io::Error::other)?;
    let mut mounts = Vec::new();
    for (number, (mounted, saved)) in saved.into_iter().enumerate() {
        let fuse = take(&format!("mount-{number}")).ok_or_else(|| io::Error::other("a descriptor is missing"))?;
        // A mount that is gone still needs its session, which releases its files and locks.
        let _ = fs::shell::requeue(&fuse);
        mounts.push(Handed { mounted, fuse, saved });
    }
    Ok(Inherited { locks, opens, mounts })
}

/// The path of this program, where an upgrade may have put another one.
fn program() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    let replaced = path.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    Ok(replaced.map_or_else(|| path.clone(), |path| std::ffi::OsStr::from_bytes(path).into()))
}

impl Service {
    /// Checks that the next daemon can start and take over. Returns its program.
    async fn successor(&self) -> Outcome<PathBuf> {
        let settings = Settings::load(&self.config)?;
        let mut absent = settings.disks.iter().map(|disk| &disk.path).filter(|path| !path.exists());
        if let Some(path) = absent.find(|path| Labels::load(&settings.state_dir).of(path).is_none()) {
            return Err(Failure::new(format!(
                "{} names the disk {}, which does not exist",
                self.config.display(),
                path.display()
            )));
        }
        let program = program().context(|| "cannot find this program".into())?;
        let what = || format!("cannot run {}", program.display());
        let mut trial = tokio::process::Command::new(&program);
        let trial = trial.arg0("pulsard").arg(format!("--can-inherit={VERSION}")).output().await.context(what)?;
        if trial.stdout != b"true\n" {
            return Err(Failure::new(format!("{} cannot take over mounts from this version", program.display())));
        }
        Ok(program)
    }

    /// Replaces this process's program with the installed one. Returns only if that fails.
    pub(super) async fn restart(&self) -> Outcome<std::convert::Infallible> {
        let program = self.successor().await?;
        let handover = self.hand_over().await?;
        Err(descriptors::exec(&program, &handover.fds)).context(|| format!("cannot run {}", program.display()))
    }

    /// Leaves the mounts to systemd, and ends this process. Returns only if that fails.
    pub(super) async fn leave_to_systemd(&self) -> Outcome<std::convert::Infallible> {
        self.successor().await?;
        let handover = self.hand_over().await?;
        descriptors::store(&handover.fds).context(|| "cannot pass the mounts to systemd".into())?;
        std::process::exit(0)
    }

    async fn hand_over(&self) -> Outcome<Handover> {
        let late = || Failure::new("this node cannot finish its programs' requests now; see 'pulsar status'");
        // Programs keep running while most of their data reaches the disks.
        tokio::time::timeout(PAUSE_MAX, self.node.write_back()).await.map_err(|_| late())?;
        // A disk that hangs must not prevent the restart.
        let _ = tokio::time::timeout(PAUSE_MAX, self.node.mirror().checkpoint()).await;
        tokio::time::timeout(PAUSE_MAX, self.pause_and_save()).await.map_err(|_| late())?
    }

    async fn pause_and_save(&self) -> Outcome<Handover> {
        let (cluster, what) = (self.node.cluster(), || "cannot save the mounts".to_owned());
        let life = || self.node.config().nodes.get(&cluster.local()).filter(|node| node.up).map(|node| node.incarnation);
        let (before, mut opens) = (life(), BTreeMap::new());
        let (mounted, paused): (Vec<_>, Vec<_>) = self.mounts.pause().await?.into_iter().unzip();
        for Remembered { fs, .. } in &mounted {
            opens.insert(fs.clone(), self.node.filesystem(fs).await?.1.save_opens().await);
        }
        self.node.write_back().await;
        self.node.notices().tell(ObjectId::Task(RESTARTING, cluster.local().0)).await;
        cluster.view().wait_for(|view| view.recovered == Layer::Fs).await.context(what)?;
        let (mut saved, mut fds) = (Saved { locks: self.node.locks().0.bequeath(), opens, mounts: Vec::new() }, Named::new());
        for (number, (mounted, paused)) in mounted.into_iter().zip(&paused).enumerate() {
            let (fuse, tables) = paused.save().context(what)?;
            fds.push((format!("mount-{number}"), fuse));
            saved.mounts.push((mounted, tables));
        }
        if before.is_none() || before != life() {
            return Err(Failure::new("this node was cut off from its cluster; try again"));
        }
        let mut file = File::from(memfd_create("pulsar-handover", MFdFlags::MFD_CLOEXEC).context(what)?);
        file.write_all(&postcard::to_extend(&saved, vec![VERSION]).context(what)?).context(what)?;
        fds.push(("state".into(), file.into()));
        // The holders would take the restart for a crash. The next daemon starts its own.
        self.mounts.holders.dismiss();
        tracing::info!("pulsard is restarting, and keeps its mounts");
        Ok(Handover { fds, _paused: paused })
    }
}
