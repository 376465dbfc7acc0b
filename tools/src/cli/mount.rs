//! `mount.pulsarfs NAME DIR`: mounts in the caller's namespace and passes the descriptor of /dev/fuse to the daemon. It returns
//! when the daemon serves the root. If that fails, it unmounts again.

use super::Place;
use super::cluster::unexpected;
use crate::control::client::QUICK;
use crate::control::{Answer, Request};
use crate::failure::{Context, EXIT_MOUNT, EXIT_USAGE, Failure, Outcome};
use crate::mount::{MountOptions, check_possible, in_namespace, kernel_lacks, mount_kernel, mount_point, mounted_at, take_away};
use clap::Args;
use nix::sys::signal::{SigSet, Signal};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// `mount.pulsarfs`.
#[derive(Clone, Debug, Args)]
pub struct MountArgs {
    /// Name of the file system, as given to mkfs.pulsarfs
    pub name: String,
    /// Directory on which to mount it
    pub dir: PathBuf,
    /// Mount options; those for other programs (_netdev, x-*, nofail …) are ignored
    #[arg(short = 'o', value_name = "OPTIONS")]
    pub options: Vec<String>,
    /// Ignore unknown mount options
    #[arg(short = 's')]
    pub sloppy: bool,
    /// Do everything except mount
    #[arg(short = 'f')]
    pub fake: bool,
    /// Do not write to /etc/mtab (always on)
    #[arg(short = 'n')]
    pub no_mtab: bool,
    /// Mount in this mount namespace, a file like /proc/PID/ns/mnt
    #[arg(short = 'N', value_name = "FILE")]
    pub namespace: Option<PathBuf>,
    /// Print each step
    #[arg(short = 'v')]
    pub verbose: bool,
    /// Type of the file system, as mount(8) passes it
    #[arg(short = 't', hide = true)]
    pub fs_type: Option<String>,
}

/// How long to wait for the daemon to serve the root. The cluster may be in the middle of a change.
const SERVED: Duration = Duration::from_secs(60);

pub(super) fn run(place: &Place, args: &MountArgs) -> Outcome<u8> {
    let options = MountOptions::parse(&args.options, args.sloppy)?;
    mount(place, args, &options).map_err(|e| if e.code == EXIT_USAGE { e.code(EXIT_MOUNT) } else { e })?;
    Ok(0)
}

fn mount(place: &Place, args: &MountArgs, options: &MountOptions) -> Outcome<()> {
    let say = |text: String| {
        if args.verbose {
            say!("mount.pulsarfs: {text}");
        }
    };
    let namespace = args.namespace.as_deref();
    if options.parsed.is_remount() && !args.fake {
        return remount(place, &args.dir, options, namespace);
    }
    let client = place.client()?;
    client.call(Request::Ping, QUICK)?;
    check_possible()?;
    let (dir, there) = in_namespace(namespace, || {
        let dir = mount_point(&args.dir)?;
        let there = mounted_at(&dir)?;
        Ok((dir, there))
    })?;
    if args.fake {
        say(format!("would mount {} on {}", args.name, dir.display()));
        return Ok(());
    }
    if let Some(there) = there.filter(|there| there.source == args.name) {
        let (name, dir) = (there.source, dir.display());
        let text = format!(
            "{name} is already mounted on {dir}. If it returns errors, pulsard has just started and will soon serve it again; if the errors persist, run 'umount {dir}' and mount it again"
        );
        return Err(Failure::new(text));
    }
    let signals = Signal::SIGINT | Signal::SIGTERM;
    signals.thread_block().context(|| "cannot set up signal handling".into())?;
    let fd = in_namespace(namespace, || mount_kernel(&args.name, &dir, options))?;
    unmount_at(signals, dir.clone(), args.namespace.clone());
    say(format!("mounted on {}, waiting for pulsard to serve it", dir.display()));
    let request = Request::Mount { fs: args.name.clone(), dir: dir.clone(), options: options.kept.clone() };
    let mut told = false;
    let wait = |answer| {
        if let Answer::Progress { text, .. } = answer
            && !std::mem::replace(&mut told, true)
        {
            say!("mount.pulsarfs: {text}, which needs a majority of its nodes (see 'pulsar status')");
        }
    };
    let served = client.call_with(request, Some(fd), SERVED, wait).and_then(|answer| match answer {
        Answer::Done { .. } => Ok(()),
        other => Err(unexpected(&other)),
    });
    // The daemon answers once it has the root. This checks that the kernel can read it as well.
    let served = served.and_then(|()| {
        in_namespace(namespace, || {
            std::fs::metadata(&dir).map(drop).context(|| format!("cannot read the root directory of {}", args.name))
        })
    });
    if let Err(e) = served {
        let _ = in_namespace(namespace, || take_away(&dir));
        return Err(e);
    }
    say("pulsard serves it".into());
    kernel_lacks().iter().for_each(|lack| say!("mount.pulsarfs: on this kernel, {lack}"));
    // The kernel passes these calls on only for a mount of a block device.
    let mount = in_namespace(namespace, || mounted_at(&dir))?;
    if kernel_lacks().is_empty() && mount.is_some_and(|mount| !mount.fs_type.starts_with("fuseblk")) {
        say!("mount.pulsarfs: in a container or without loop devices, plain 'sync' and syncfs(2) do nothing; run 'sync -f PATH'");
    }
    Ok(())
}

/// Unmounts and exits when one of the blocked signals arrives. Otherwise an interrupted command would leave a mount that hangs.
fn unmount_at(signals: SigSet, dir: PathBuf, namespace: Option<PathBuf>) {
    std::thread::spawn(move || {
        let Ok(signal) = signals.wait() else { return };
        if let Err(e) = in_namespace(namespace.as_deref(), || take_away(&dir)) {
            eprintln!("mount.pulsarfs: {e}");
        }
        std::process::exit(128 + signal as i32);
    });
}

/// Changes the options of a mount. Making a mount read-only must work even without the daemon, because a machine does that when
/// it shuts down.
fn remount(place: &Place, dir: &Path, options: &MountOptions, namespace: Option<&Path>) -> Outcome<()> {
    let dir = in_namespace(namespace, || {
        fs::shell::remount(dir, &options.parsed).context(|| format!("cannot remount {}", dir.display()))?;
        mount_point(dir)
    })?;
    let Ok(client) = place.client() else { return Ok(()) };
    if client.call(Request::Ping, QUICK).is_err() {
        return Ok(());
    }
    let kept = options.kept.iter().filter(|option| *option != "remount").cloned().collect();
    client.call(Request::Remount { dir, options: kept }, QUICK).map(drop)
}
