//! `pulsar install` and `pulsar uninstall`. Neither changes a node's settings, state or disks.

mod files;
pub(super) mod updatedb;

use super::upgrade::Obstacle;
use crate::daemons;
use clap::Args;
use daemon::mounts::mount_points::MountPoints;
use daemon::process;
use daemon::settings::{CONFIG_FILE, Settings};
use daemon::volumes::{self, Driver};
use failure::{Context, Outcome, bail};
use files::Contents;
use nix::sys::stat::{Mode, umask};
use services::shell::{guards, remove_guard};
use std::path::{Path, PathBuf};
use std::process::Command;

#[derive(Clone, Debug, Args)]
pub(super) struct InstallArgs {
    /// Work below this directory instead of /
    #[arg(long, default_value = "/")]
    root: PathBuf,
    /// Only show which files would change
    #[arg(long)]
    dry_run: bool,
    /// Act for a package: install uses its layout, and uninstall leaves the files to the package
    /// manager
    #[arg(long, hide = true)]
    package: bool,
    /// Leave the daemon running, because the machine's policy forbids packages to stop it
    #[arg(long, hide = true, requires = "package")]
    no_stop: bool,
    /// Only keep updatedb out of the mounts, because the package manager has installed the files
    #[arg(long, hide = true, requires = "package")]
    only_updatedb: bool,
}

impl InstallArgs {
    /// Whether the command changes the running system.
    fn is_live(&self) -> bool {
        !self.dry_run && self.root == Path::new("/")
    }

    fn check(&self, instead: &str) -> Outcome<()> {
        if !self.package && self.root.join(files::PACKAGED_UNIT).exists() {
            bail!("a package has installed Pulsar here; use the package manager: {instead}");
        }
        if self.is_live() && !nix::unistd::geteuid().is_root() {
            bail!("this command needs root; try with sudo");
        }
        Ok(())
    }

    fn systemctl(&self, line: &str) {
        let succeeds = || {
            Command::new("systemctl")
                .args(line.split(' '))
                .status()
                .is_ok_and(|status| status.success())
        };
        if self.is_live() && Path::new("/run/systemd/system").exists() && !succeeds() {
            say!("'systemctl {line}' failed; run it again later");
        }
    }
}

pub(super) fn run(args: &InstallArgs) -> Outcome<u8> {
    args.check("apt install ./FILE.deb, or dnf install ./FILE.rpm")?;
    let node = Settings::load(Path::new(CONFIG_FILE))
        .ok()
        .filter(|_| args.is_live() && !args.only_updatedb);
    // After a crash, systemd would start the new program.
    if let Some(settings) = &node
        && let Some(obstacle) = Obstacle::find(settings)?
    {
        return Err(obstacle.refusal("nothing was installed"));
    }

    updatedb::set(&args.root, true, args.dry_run);
    if args.only_updatedb {
        return Ok(0);
    }

    // All users read the manual, whatever root's mask is.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    for (path, contents) in files::all(args.package) {
        let path = args.root.join(path);
        if matches!(contents, Contents::Rotation | Contents::Needrestart) && path.exists() {
            // The administrator may have changed it.
            continue;
        }
        if contents.is_taken(&path) {
            say!("{} exists, and stays as it is", path.display());
            continue;
        }
        if args.dry_run {
            say!("would write {}: {}", path.display(), contents.description());
            continue;
        }

        contents
            .write(&path)
            .context(|| format!("cannot write {}", path.display()))?;
        if !matches!(contents, Contents::Manual(_)) || path.ends_with("pulsar.8") {
            say!("{}: {}", path.display(), contents.description());
        }
    }

    args.systemctl("daemon-reload");
    match node.as_ref().map(process::daemon_of).transpose()? {
        Some(Some(_)) => {
            say_verbatim!("\npulsard still runs the previous program. Next:  pulsar restart")
        }
        Some(None) => say_verbatim!(
            "\nThis machine is a node already. Next:  systemctl enable --now pulsard   (or: \
             pulsar start)"
        ),
        None if args.dry_run => {}
        None => {
            say_verbatim!(
                "\nNext, on the first machine:  pulsar init --disk /dev/sdX --start   (it prints \
                 the command for the others)"
            );
        }
    }

    Ok(0)
}

pub(super) fn uninstall(args: &InstallArgs) -> Outcome<u8> {
    args.check("apt remove pulsarfs, or dnf remove pulsarfs")?;
    let files = files::all(args.package)
        .into_iter()
        .map(|(path, contents)| (args.root.join(path), contents));
    let paths = files
        .filter(|(path, contents)| !contents.is_taken(path))
        .map(|(path, _)| path);

    // The program goes last, so that the user can repeat a command that failed.
    let paths: Vec<PathBuf> = paths
        .rev()
        .filter(|path| path.symlink_metadata().is_ok())
        .collect();
    if paths.is_empty() {
        say!("Pulsar is not installed below {}", args.root.display());
        return Ok(0);
    }

    if args.dry_run {
        for path in guards(&args.root, None).iter().chain(&paths) {
            say!("would remove {}", path.display());
        }
        updatedb::set(&args.root, false, true);
        return Ok(0);
    }

    if args.is_live() && Path::new(CONFIG_FILE).exists() {
        stop_node(args)?;
        let settings = Settings::load(Path::new(CONFIG_FILE));
        let mount_points = settings.map(|settings| MountPoints::of(&settings.state_dir));
        if let Ok(Err(error)) = mount_points.map(|all| all.release_except(&[])) {
            tell!("a mount point stays immutable: {error}");
        }
    }
    updatedb::set(&args.root, false, false);
    for path in guards(&args.root, None) {
        remove_guard(&path).context(|| format!("cannot remove {}", path.display()))?;
    }

    if args
        .root
        .join("etc/systemd/system/multi-user.target.wants")
        .join(volumes::UNIT)
        .is_symlink()
    {
        args.systemctl(&format!("disable --quiet {}", volumes::UNIT));
    }

    if !args.package {
        args.systemctl("disable --quiet pulsard.service");
        for path in &paths {
            std::fs::remove_file(path).context(|| format!("cannot remove {}", path.display()))?;
            // The installation may have created these directories. Only empty ones go.
            let dirs = path
                .ancestors()
                .skip(1)
                .take_while(|dir| dir.starts_with(args.root.join("usr/share")));
            for dir in dirs {
                if std::fs::remove_dir(dir).is_err() {
                    break;
                }
            }
        }
        args.systemctl("daemon-reload");
        say!("removed the {} files of Pulsar", paths.len());
    }

    Ok(0)
}

fn stop_node(args: &InstallArgs) -> Outcome<()> {
    let driver = Settings::load(Path::new(CONFIG_FILE)).map(|settings| Driver::of(&settings));
    if let Ok(driver) = &driver {
        super::volume::unmount_unused(driver);
    }

    // After a forced unmount, programs would write into the directory below.
    if let Some(mount) = daemon::mounts::table::mounted().unwrap_or_default().first() {
        let name = mount.name();
        let dir = mount.dir.display();
        bail!("{name} is still mounted on {dir}; unmount it first, and remove it from /etc/fstab");
    }

    if args.no_stop {
        say!("policy-rc.d forbids stopping pulsard. If it runs, end it with SIGTERM.");
        return Ok(());
    }

    let settings = Settings::load(Path::new(CONFIG_FILE))?;
    args.systemctl("stop pulsard.service");
    daemons::stop_daemon(&settings, daemon::STOP_TIME_MAX)?;
    daemon::mounts::keep::fd_keeper::FdKeepers::of(&settings).dismiss();
    let driver = driver?;
    if driver.process()?.is_some() {
        args.systemctl(&format!("stop {}", volumes::UNIT));
        driver.end()?;
    }

    say!(
        "Node {} has stopped. It keeps its disks, {CONFIG_FILE} and {}.",
        settings.name,
        settings.state_dir.display()
    );
    say!(
        "If it will not come back, run 'pulsar node remove {}' on another node.",
        settings.name
    );
    Ok(())
}
