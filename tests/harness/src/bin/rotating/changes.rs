//! Jobs whose cost must follow a small change, not the data or the snapshots beside it.

use crate::report::{Report, ratio};
use crate::site::{GIB, LONG_REST, MIB, NODES, REST, Site, reserve, scribble, write_stream};
use cluster::testing::Rng;
use harness::cluster::sh;
use std::{fs, io};

const PAGES_PER_SNAPSHOT: u64 = 1500;

pub(crate) fn reboot(report: &mut Report) -> io::Result<()> {
    let site = Site::up("100G")?;
    let reboot_after = |gib: u64| {
        reserve(&site.path(&format!("data{gib}")), gib * GIB)?;
        site.rest(LONG_REST)?;
        site.cluster.stop(&[2]);
        sh(&site.cluster.mount(1), "echo line >>small; sync small");
        site.cost(&format!("reboot after {gib} GiB"), || {
            site.cluster.start(&[2]);
            site.cluster.wait_healthy();
            Ok(())
        })
    };

    let small = reboot_after(2)?;
    let large = reboot_after(20)?;
    let factor = ratio(large.bytes_read, small.bytes_read);
    report
        .counts
        .at_most("reboot: factor of the bytes read", factor, 1.5);
    Ok(())
}

pub(crate) fn replication(report: &mut Report) -> io::Result<()> {
    let site = Site::up("100G")?;
    let mut stored_gib = 0;
    let mut send_beside = |gib: u64| {
        reserve(&site.path(&format!("data{gib}")), (gib - stored_gib) * GIB)?;
        stored_gib = gib;
        site.on(1, &format!("snapshot create dev@old{gib}"))?;
        for node in NODES {
            fs::write(
                site.cluster.mount(node).join(format!("small{node}")),
                gib.to_string(),
            )?;
        }
        site.on(1, &format!("snapshot create dev@new{gib}"))?;

        for node in NODES {
            site.on(node, "restart")?;
            site.cluster.wait_healthy();
        }
        site.rest(REST)?;
        let send = format!("send dev@new{gib} --from old{gib}");
        site.cost(&format!("send beside {gib} GiB"), || site.on(1, &send))
    };

    let small = send_beside(2)?;
    let large = send_beside(20)?;
    let factor = ratio(large.bytes_read, small.bytes_read);
    report.counts.at_most(
        "replication after a restart: factor of the bytes read",
        factor,
        1.5,
    );
    Ok(())
}

pub(crate) fn history(report: &mut Report) -> io::Result<()> {
    let site = Site::up("4G")?;
    let image = site.path("image");
    write_stream(&image, 64 * MIB)?;

    let mut rng = Rng::new(1);
    let mut taken = 0;
    let mut reads_with = |snapshots: u32| -> io::Result<u64> {
        while taken < snapshots {
            site.on(1, &format!("snapshot create dev@s{taken}"))?;
            scribble(&image, PAGES_PER_SNAPSHOT, &mut rng)?;
            taken += 1;
        }
        site.on(1, "snapshot create dev@old")?;
        scribble(&image, 1, &mut rng)?;
        site.on(1, "snapshot create dev@new")?;

        site.restart()?;
        let send = || site.on(1, "send dev@new --from old");
        let sent = site.cost(&format!("send with {snapshots} snapshots"), send)?;
        site.cost("delete", || site.on(1, "snapshot delete dev old new"))?;
        Ok(sent.reads)
    };

    let few = reads_with(3)?;
    let many = reads_with(30)?;
    report.counts.at_most(
        "sending one block: factor of the reads",
        ratio(many, few),
        2.0,
    );
    Ok(())
}
