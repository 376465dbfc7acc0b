//! The machines of the year: disks that fail on demand, a small system disk, a `sendmail`, and a
//! clock whose battery may be dead.

use super::NODES;
use super::alerts::MAILS;
use crate::common::pulsar;
use crate::failures::clocks::{WRONG_CLOCK, set_clock};
use harness::baddisk::BadDisk;
use harness::cluster::{RealCluster, base, sh};
use nix::mount::{MntFlags, umount2};
use std::path::PathBuf;
use tempfile::TempDir;

/// The node whose state directory lies on the small system disk.
pub(super) const CRAMPED_NODE: usize = 2;

#[derive(Default)]
pub(super) struct Machines {
    disks: Vec<BadDisk>,
    /// Has the system disk and its mount. The cluster could not remove a mount in its directory.
    system: Option<TempDir>,
}

impl Machines {
    /// Equips a cluster whose nodes are stopped.
    pub(super) fn install(&mut self, cluster: &RealCluster) {
        for node in NODES {
            let disk = BadDisk::below_with(cluster, node, &["--write-through"]);
            self.disks.push(disk);
        }

        self.system = Some(tempfile::tempdir_in(base()).expect("a directory"));
        let system = self.system_disk().display().to_string();
        let script = format!(
            r#"mkdir '{system}'; truncate -s 128M '{system}.img'
            mkfs.ext4 -q -b 4096 -m 0 -N 128 '{system}.img'; mount -o loop '{system}.img' '{system}'
            state=state/n{CRAMPED_NODE}/data; mv $state '{system}'; ln -s '{system}/data' $state
            mkdir bin; touch {MAILS}
            printf '#!/bin/sh\nprintf "%%s\\n\\n" "$(cat)" >>"%s"\n' "$PWD/{MAILS}" >bin/sendmail
            chmod 755 bin/sendmail"#
        );
        sh(cluster.dir(), &script);
    }

    pub(super) fn disk(&self, node: usize) -> &BadDisk {
        &self.disks[node - 1]
    }

    /// The mount of the system disk.
    pub(super) fn system_disk(&self) -> PathBuf {
        let dir = self.system.as_ref().expect("the machines are equipped");
        dir.path().join("system")
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        if self.system.is_some() {
            // The set-up may have failed before the mount.
            let _ = umount2(&self.system_disk(), MntFlags::MNT_DETACH);
        }
    }
}

/// Starts nodes: with the true time, or with clocks that are ahead by some seconds.
pub(super) fn boot(cluster: &RealCluster, nodes: &[usize], ahead_s: Option<i64>) {
    let mut variables = "";
    if let Some(ahead_s) = ahead_s {
        set_clock(cluster, ahead_s);
        variables = WRONG_CLOCK;
    }

    let program = cluster.program().display();
    let nodes = Vec::from_iter(nodes.iter().map(ToString::to_string)).join(" ");
    let line = format!("PATH=\"$PWD/bin:$PATH\" {variables} '{program}' dev --dir . start {nodes}");
    sh(cluster.dir(), &line);
}

/// Shuts a node down: its services, its mount, and its daemon. A real machine keeps `control.*` in
/// `/run`.
pub(super) fn shut_down(cluster: &RealCluster, node: usize) {
    pulsar(cluster, node, &["stop", "--unmount"]);
    sh(cluster.dir(), &format!("rm -r state/n{node}/control.*"));
}
