//! `pulsar install`: installs the program under all its names, with a systemd unit.

use crate::failure::{Context, Outcome};
use clap::Args;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// `pulsar install`.
#[derive(Clone, Debug, Args)]
pub(super) struct InstallArgs {
    /// Install below this directory instead of / (for packages)
    #[arg(long, default_value = "/")]
    root: PathBuf,
    /// Only show what would be written
    #[arg(long)]
    dry_run: bool,
}

/// The systemd unit of the daemon.
const UNIT: &str = include_str!("../../../packaging/pulsard.service");

pub(super) fn run(args: &InstallArgs) -> Outcome<u8> {
    let exe = std::env::current_exe().context(|| "cannot find the path of this program".into())?;
    let program = args.root.join("usr/sbin/pulsar");
    let say = |path: &Path, what: &str| say!("{}{}: {what}", if args.dry_run { "would write " } else { "" }, path.display());
    let make_dir = |path: &Path| match path.parent() {
        Some(dir) => std::fs::create_dir_all(dir).context(|| format!("cannot create {}", dir.display())),
        None => Ok(()),
    };
    say(&program, "the program");
    if !args.dry_run {
        make_dir(&program)?;
        // The program may be running from there, so the new one is written under another name first.
        let new = program.with_extension("new");
        std::fs::copy(&exe, &new).context(|| format!("cannot write {}", new.display()))?;
        std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o755))
            .context(|| format!("cannot make {} executable", new.display()))?;
        std::fs::rename(&new, &program).context(|| format!("cannot write {}", program.display()))?;
    }
    for name in ["pulsard", "mkfs.pulsarfs", "mount.pulsarfs", "fsck.pulsarfs"] {
        let link = args.root.join("usr/sbin").join(name);
        say(&link, "a link to it");
        if !args.dry_run {
            let _ = std::fs::remove_file(&link);
            std::os::unix::fs::symlink("pulsar", &link).context(|| format!("cannot create the link {}", link.display()))?;
        }
    }
    let unit = args.root.join("etc/systemd/system/pulsard.service");
    say(&unit, "the systemd unit");
    if !args.dry_run {
        make_dir(&unit)?;
        std::fs::write(&unit, UNIT).context(|| format!("cannot write {}", unit.display()))?;
        if args.root == Path::new("/") && Path::new("/run/systemd/system").exists() {
            let reloaded = Command::new("systemctl").arg("daemon-reload").status();
            if !reloaded.is_ok_and(|status| status.success()) {
                say!("systemd has not loaded the unit yet: run 'systemctl daemon-reload'");
            }
        }
        say!("\nNext, on the first machine:  pulsar init --disk /dev/sdX --start   (it prints the command for the others)");
    }
    Ok(0)
}
