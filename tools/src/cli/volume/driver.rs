//! `pulsar volume serve`, and the commands that enable and disable a part of it on all nodes.

use super::{link, open};
use crate::cli::DaemonChoice;
use daemon::mounts::table;
use daemon::process::Process;
use daemon::settings::Settings;
use daemon::volumes::Driver;
use failure::{Context, Outcome, bail};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, umask};
use reports::answer::Answer;
use reports::volumes::{DriverStatus, VolumeAnswer, VolumeOrder};
use rustix::fs::{FlockOperation, flock};
use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;
use volumes::{Kind, Volumes};

/// How often a command looks at the drivers before it gives up.
const POLLS_MAX: u32 = 80;
/// The pause between two such looks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this many looks, a command believes a driver's trouble. Until then it may be that of the
/// earlier setting.
const TROUBLE_AFTER: u32 = 32;

pub(super) fn serve(place: &DaemonChoice, detach: bool) -> Outcome<u8> {
    if detach {
        // The daemon can then wait for this process, and has no child that it must reap later.
        let _ = nix::unistd::setsid();
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("pulsar")
            .arg("--config")
            .arg(place.config_file())
            .args(["volume", "serve"]);
        return command
            .spawn()
            .map(|_| 0)
            .context(|| "cannot start the driver".into());
    }

    let volumes = open(place)?;
    let driver = Driver::of(&Settings::load(&place.config_file())?);
    umask(Mode::S_IRWXG | Mode::S_IRWXO);

    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    let what = || format!("cannot use {}", driver.run_dir.display());
    let only = std::fs::create_dir_all(&driver.run_dir)
        .and_then(|()| std::fs::File::open(&driver.run_dir))
        .context(what)?;
    if flock(&only, FlockOperation::NonBlockingLockExclusive).is_err() {
        bail!("the driver runs already; pulsard starts it");
    }

    let written = Process::this().and_then(|own| own.write(&driver.pid_file()));
    written.context(what)?;
    // A driver that has lost a thread would still report that all is well.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));
    if volumes::serve(volumes)? {
        unmount_unused(&driver);
    }
    Ok(0)
}

/// systemd runs this at each stop of the driver, and so also at each restart of the daemon.
pub(super) fn before_shutdown(volumes: &Volumes) -> Outcome<()> {
    if !services::shell::is_shutting_down() {
        return Ok(());
    }
    for id in volumes.stop_containers()? {
        tell!("warning: killed the container {id:.12}, because SIGTERM has not ended it");
    }
    Ok(())
}

/// Removes the mounts that only the volumes have needed.
pub(in crate::cli) fn unmount_unused(driver: &Driver) {
    let all = table::mounted().unwrap_or_default();
    let own = driver.run_dir.canonicalize().unwrap_or_default();
    // Docker binds in its own namespaces. All other binds are in the table, and their records can
    // outlast them for some seconds.
    let Ok(records) = linux::look::list(own.join("binds")) else {
        return;
    };
    let mut records = records.iter();
    if records.any(|record| record.file_name().to_string_lossy().starts_with("docker")) {
        return;
    }

    let is_alone = |device| all.iter().filter(|mount| mount.device == device).count() == 1;
    for mount in all
        .iter()
        .filter(|mount| mount.dir.parent() == Some(&own.join("mounts")) && is_alone(mount.device))
    {
        let _ = fuse::unmount(&mount.dir, fuse::Unmount::Idle);
    }
}

fn drivers(place: &DaemonChoice) -> Outcome<Vec<DriverStatus>> {
    let answer = link(place)?.0.order(VolumeOrder::Drivers)?;
    expect_answer!(answer, Answer::Volumes(VolumeAnswer::Drivers(drivers)) => Ok(drivers))
}

/// `a`, `a and b`, or `a, b and c`.
pub(super) fn in_words(names: &[&str]) -> String {
    match names {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

/// Starts a part of the driver on all nodes, and says where it runs. Returns the names of all
/// nodes.
pub(in crate::cli) fn enable(
    place: &DaemonChoice,
    part: &str,
    setting: &str,
) -> Outcome<Vec<String>> {
    let daemon = open(place)?.daemon;
    daemon
        .make_filesystem()
        .and_then(|()| daemon.set_setting(part, Some(setting)))?;

    let trouble = |driver: &DriverStatus| match driver.report.parts.get(part) {
        _ if driver.report.absence.is_some() => driver.report.absence.clone(),
        Some(part) => part.trouble.clone(),
        None => Some("it has not started yet".into()),
    };
    let mut all = drivers(place)?;
    for look in 0..POLLS_MAX {
        let is_final =
            |driver: &DriverStatus| look >= TROUBLE_AFTER && driver.report.parts.contains_key(part);
        if all
            .iter()
            .all(|driver| !driver.is_up || trouble(driver).is_none() || is_final(driver))
        {
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
        all = drivers(place)?;
    }

    let mut running = Vec::new();
    for driver in &all {
        match trouble(driver) {
            _ if !driver.is_up => say!(
                "{} is down, and starts the driver when it returns",
                driver.node
            ),
            Some(why) => tell!(
                "warning: the driver does not work on {}: {why}",
                driver.node
            ),
            None if driver
                .report
                .parts
                .get(part)
                .is_some_and(|part| part.is_idle) => {}
            None => running.push(&*driver.node),
        }
    }

    if running.is_empty() {
        bail!("the driver works on no node yet. Each node keeps trying; see 'pulsar status'");
    }
    say!("the driver runs on {}", in_words(&running));
    Ok(all.into_iter().map(|driver| driver.node).collect())
}

/// Fails while a container has a volume through a part of the driver.
pub(in crate::cli) fn require_unused(place: &DaemonChoice, part: &str) -> Outcome<()> {
    let volumes = open(place)?;
    let mut nodes = BTreeSet::new();
    for fs in volumes.filesystems()? {
        let all = volumes.daemon.tenancies(&fs).or_else(|error| {
            if error.kind == Kind::NotFound {
                Ok(Vec::new())
            } else {
                Err(error)
            }
        });
        nodes.extend(
            all?.into_iter()
                .filter(|tenancy| tenancy.user.starts_with(part))
                .map(|tenancy| tenancy.node),
        );
    }

    // Some binds have no tenancy. The report of the last unbind can be on its way.
    let is_used = |driver: &DriverStatus| {
        driver.is_up
            && driver
                .report
                .parts
                .get(part)
                .is_some_and(|part| part.is_used)
    };
    if nodes.is_empty() && volumes.daemon.setting(part)?.is_some() {
        for _ in 0..TROUBLE_AFTER / 2 {
            nodes = drivers(place)?
                .into_iter()
                .filter(is_used)
                .map(|driver| driver.node)
                .collect();
            if nodes.is_empty() {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    if !nodes.is_empty() {
        let nodes = in_words(&Vec::from_iter(nodes.iter().map(String::as_str)));
        bail!(
            "containers on {nodes} still use volumes; stop them first. 'pulsar volume list' names \
             the volumes"
        );
    }
    Ok(())
}

/// Stops a part of the driver on all nodes.
pub(in crate::cli) fn disable(place: &DaemonChoice, part: &str) -> Outcome<()> {
    require_unused(place, part)?;
    open(place)?.daemon.set_setting(part, None)?;
    say!("the driver for {part} stops on all nodes. The volumes remain");
    Ok(())
}
