//! `mount.pulsarfs NAME DIR`: mounts in the caller's namespace and passes the descriptor of
//! /dev/fuse to the daemon. It returns when the daemon serves the root. If that fails, it leaves no
//! mount.

mod further;

use super::directories;
use super::quota::Location;
use super::{DaemonChoice, volume};
use crate::unit;
use clap::Args;
use daemon::control::Request;
use daemon::control::client::{Client, NoAnswer, QUICK};
use daemon::mounts::mount_points::{Awaited, MountPoints};
use daemon::mounts::table::{
    MountOptions, check_directory, check_possible, in_namespace, mount_kernel, mounted_at,
    take_away,
};
use daemon::mounts::{Source, utab};
use failure::{Context, EXIT_MOUNT, EXIT_USAGE, Failure, Outcome, bail};
use fuse::{Begun, Detached, kernel_lacks};
use linux::mounts::SOURCE_PREFIX;
use nix::sys::signal::{SigSet, Signal};
use reports::answer::Answer;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// `mount.pulsarfs`.
#[derive(Clone, Debug, Args)]
pub struct MountArgs {
    /// Name of the file system, as given to mkfs.pulsarfs; NAME@SNAPSHOT mounts a snapshot,
    /// read-only, and NAME:/PATH one directory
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

impl MountArgs {
    /// Prints a step, if the user has asked for that.
    fn trace(&self, step: &str) {
        if self.verbose {
            say!("mount.pulsarfs: {step}");
        }
    }
}

/// How long to wait for the daemon to serve the root. The cluster may be in the middle of a change.
const SERVED: Duration = Duration::from_secs(60);
/// How long to wait for a daemon that is starting. It may wait for its disks, and replay their
/// logs.
const STARTED: Duration = Duration::from_secs(300);
/// How often to ask such a daemon.
const POLL: Duration = Duration::from_millis(250);
/// The advice for an option that the mount of one directory cannot have.
const USE_WHOLE_MOUNT: &str = "give it to a mount of the whole file system";

/// mount(8) looks for these helpers if fstab lacks the mount. It derives their names from the types
/// that the kernel lists.
pub(super) const KERNEL_NAMES: [&str; 2] = ["mount.fuseblk.pulsarfs", "mount.fuse.pulsarfs"];

pub(super) fn is_remount(args: &[OsString]) -> bool {
    args.windows(2).any(|pair| {
        pair[0] == "-o"
            && fuse::split_options(&pair[1].to_string_lossy()).any(|option| option == "remount")
    })
}

/// Remounts what fstab lacks. The options come from the kernel's table, so most of them are none of
/// `mount.pulsarfs`.
pub(super) fn remount_unlisted(place: &DaemonChoice, args: &MountArgs) -> Outcome<u8> {
    let advice = "add it to a line for this mount in /etc/fstab, and remount again";
    refuse_dirsync(&MountOptions::parse(&args.options, true)?, advice)?;

    let options = args
        .options
        .iter()
        .flat_map(|list| fuse::split_options(list));
    let options = Vec::from_iter(
        options
            .filter(|option| volumes::is_bind_option(option))
            .map(String::from),
    );
    let parsed = MountOptions::parse(&options, true)?;
    if !args.fake
        && args.namespace.is_none()
        && remount_directory(place, &args.dir, options).map_err(|e| e.code(EXIT_MOUNT))?
    {
        return Ok(0);
    }

    if !args.fake
        && further::remount_read_only(place, &args.dir, &parsed, args.namespace.as_deref())
            .map_err(|e| e.code(EXIT_MOUNT))?
    {
        return Ok(0);
    }

    if !args.fake && args.namespace.is_none() && parsed.parsed.is_read_only() {
        // mount(8) tries only once, and fails beside an echo. It still reports a lasting failure.
        let _ = fuse::remount(&args.dir, &parsed.parsed);
    }

    // With `-i`, mount(8) calls the kernel itself.
    let error = Command::new("/bin/mount")
        .arg("-i")
        .args(std::env::args_os().skip(1))
        .exec();
    Err(Failure::new(format!("cannot run /bin/mount: {error}")).code(EXIT_MOUNT))
}

/// A read-only mount has no use for `dirsync`, and the remount at a shutdown must succeed.
fn wants_dirsync(options: &MountOptions) -> bool {
    options.parsed.is_dirsync && !options.parsed.is_read_only()
}

/// Fails if the options ask for `dirsync`, which cannot take effect.
fn refuse_dirsync(options: &MountOptions, advice: &str) -> Outcome<()> {
    if wants_dirsync(options) {
        let failure = Failure::new(format!("cannot turn on the option dirsync; {advice}"));
        return Err(failure.code(EXIT_MOUNT));
    }
    Ok(())
}

/// `pulsar mount`. No line of fstab names its mounts, so they always get the prefix.
pub(super) fn run_as_remote(place: &DaemonChoice, args: MountArgs) -> Outcome<u8> {
    // Only here is a path the user's own: mount(8) turns some names into paths.
    let mut name = args.name.clone();
    let path = Path::new(&args.name);
    // A name may also lead to its own mount point, and nobody mounts a directory on itself.
    let is_path = name.contains('/') && !directories::names_filesystem(path) && path != args.dir;
    if is_path && Location::of(path).is_ok() {
        name = directories::find(&place.client()?, path)?.source()?;
    }

    let name = name.strip_prefix(SOURCE_PREFIX).unwrap_or(&name);
    let name = format!("{SOURCE_PREFIX}{name}");
    run(place, &MountArgs { name, ..args })
}

pub(super) fn run(place: &DaemonChoice, args: &MountArgs) -> Outcome<u8> {
    // mount(8) passes `rw` unless the user says `ro`, and the last option wins.
    let forced = Source::of(&args.name).snapshot.map(|_| "ro".to_owned());
    let options = MountOptions::parse(
        &Vec::from_iter(args.options.iter().cloned().chain(forced)),
        args.sloppy,
    )?;
    mount(place, args, &options).map_err(|e| {
        if e.code == EXIT_USAGE {
            e.code(EXIT_MOUNT)
        } else {
            e
        }
    })?;
    Ok(0)
}

/// Remounts, mounts one directory, or mounts a whole file system, as the arguments say.
fn mount(place: &DaemonChoice, args: &MountArgs, options: &MountOptions) -> Outcome<()> {
    let namespace = args.namespace.as_deref();
    if options.parsed.is_remount() && !args.fake {
        return remount(place, &args.dir, options, namespace);
    }

    let (prefix, name) = args
        .name
        .strip_prefix(SOURCE_PREFIX)
        .map_or(("", &*args.name), |name| (SOURCE_PREFIX, name));
    let args = &MountArgs {
        name: name.to_owned(),
        ..args.clone()
    };
    if args.name.contains(":/") && !args.name.starts_with('/') {
        return mount_directory(place, args, options)
            .map_err(|failure| advise_on_host(place, &args.name, failure));
    }

    // The name of a snapshot can have a colon too.
    if let Some((fs, path)) = args
        .name
        .split_once(':')
        .filter(|(fs, _)| !fs.contains(['/', '@']))
    {
        let failure = Failure::new(format!(
            "no file system can have the name {:?}; to mount one directory, write a slash: \
             {fs}:/{path}",
            args.name
        ));
        return Err(advise_on_host(place, &args.name, failure));
    }

    mount_filesystem(place, args, options, prefix)
}

/// Users of NFS and GlusterFS write `HOST:/NAME`, where Pulsar expects `FS:/PATH`.
fn advise_on_host(place: &DaemonChoice, source: &str, mut failure: Failure) -> Failure {
    let answer = place
        .client()
        .and_then(|client| client.call(Request::Status, QUICK));
    if let Some((host, name)) = source.split_once(":/").or(source.split_once(':'))
        && let Ok(Answer::Status(status)) = answer
        && !host.contains('@')
        && !status.filesystems.iter().any(|fs| fs.name == host)
    {
        failure.message = format!(
            "{failure}. If {host} is a machine, write no host, as in 'mount -t pulsarfs {name} \
             DIR': each node mounts through its own daemon"
        );
    }
    failure
}

/// Mounts a whole file system, unless it is there already. `prefix` is the part of the source that
/// the user has written before the name.
fn mount_filesystem(
    place: &DaemonChoice,
    args: &MountArgs,
    options: &MountOptions,
    prefix: &str,
) -> Outcome<()> {
    let namespace = args.namespace.as_deref();
    let is_there = || in_namespace(namespace, || mounted_at(&mount_point(&args.dir)?));
    // An unmount may just have uncovered a dead mount. The daemon removes that before it answers.
    if let Ok(Some(_)) = is_there()
        && let Ok(client) = place.client()
    {
        let _ = client.try_call(Request::KnowsHiddenRoots, QUICK);
    }

    if is_for_all() && is_there()?.is_some_and(|there| there.name() == args.name) {
        return Ok(());
    }

    let client = place.client()?;
    wait_for_daemon(place, &client)?;
    check_possible()?;
    let is_path = args.name.starts_with('/');
    let args = &MountArgs {
        name: if is_path {
            name_behind(&args.name, &client)?
        } else {
            args.name.clone()
        },
        ..args.clone()
    };

    let (dir, there) = in_namespace(namespace, || {
        let dir = mount_point(&args.dir)?;
        let there = mounted_at(&dir)?;
        Ok((dir, there))
    })?;
    if args.fake {
        args.trace(&format!("would mount {} on {}", args.name, dir.display()));
        return Ok(());
    }

    if let Some(there) = there.filter(|there| there.name() == args.name) {
        if is_path {
            // `mount -a` looks for the path among the mounts, so it cannot tell that it has nothing
            // to do.
            return Ok(());
        }
        let name = there.name();
        let dir = dir.display();
        bail!(
            "{name} is already mounted on {dir}. If it keeps returning errors, stop the programs \
             that use it, run 'umount {dir}', and mount it again"
        );
    }

    // The daemon forgets the mounts that a user has unmounted, before their numbers return.
    client.try_call(Request::KnowsHiddenRoots, SERVED)?;

    // Scripts find their mount by the source that they gave.
    let source = format!("{prefix}{}", args.name);
    share_or_mount(place, &client, args, &source, &dir, options)?;

    let note =
        || utab::note(&dir, &options.kept).context(|| "cannot note the option _netdev".into());
    if let Err(e) = in_namespace(namespace, note) {
        tell!("mount.pulsarfs: {e}");
    }

    args.trace("pulsard serves it");
    tell_limits(namespace, &dir)
}

/// Shares the connection of an earlier mount, or else makes a new one.
fn share_or_mount(
    place: &DaemonChoice,
    client: &Client,
    args: &MountArgs,
    source: &str,
    dir: &Path,
    options: &MountOptions,
) -> Outcome<()> {
    // A wrong directory should fail before any wait.
    in_namespace(args.namespace.as_deref(), || check_directory(source, dir))?;
    args.trace(&format!("waiting for pulsard to serve {}", dir.display()));

    let awaited = await_mount(place, args, dir);
    let _turn = further::take_turn(place, &args.name);
    if further::mount(client, args, source, dir, options)? {
        return Ok(());
    }
    mount_and_wait(client, args, source, dir, options, awaited)?;

    if options.parsed.is_read_only()
        && let Err(e) = allow_events(client, args, dir)
    {
        tell!("mount.pulsarfs: warning: this mount may get no events of other nodes: {e}");
    }
    Ok(())
}

/// Keeps programs from writing into the directory until the result is dropped.
fn await_mount(place: &DaemonChoice, args: &MountArgs, dir: &Path) -> Option<Awaited> {
    let settings = daemon::settings::Settings::load(&place.config_file()).ok()?;
    if args.fake || args.namespace.is_some() {
        return None;
    }
    MountPoints::of(&settings.state_dir).await_mount(dir)
}

/// The option `ro` also marks the superblock, and the kernel refuses each echo there. So with
/// `events=on`, only the mount keeps that mark. The mount must be new, because an older superblock
/// may protect a writable bind.
fn allow_events(client: &Client, args: &MountArgs, dir: &Path) -> Outcome<()> {
    if Source::of(&args.name).snapshot.is_some() {
        return Ok(());
    }

    let status =
        expect_answer!(client.call(Request::Status, QUICK)?, Answer::Status(status) => status);
    if status
        .filesystems
        .iter()
        .any(|fs| fs.name == args.name && fs.events)
    {
        let allow = || fuse::allow_writes(dir).context(|| "the kernel refuses".into());
        in_namespace(args.namespace.as_deref(), allow)?;
    }
    Ok(())
}

/// Tells the user of the daemon's first report of a wait.
fn tell_once() -> impl FnMut(Answer) {
    let mut told = false;
    move |answer| {
        if let Answer::Progress { text, .. } = answer
            && !told
        {
            told = true;
            say!(
                "mount.pulsarfs: {text}, which needs a majority of its nodes (see 'pulsar status')"
            );
        }
    }
}

/// Makes the mount, and waits until the daemon serves it. After a failure, no mount is left.
fn mount_and_wait(
    client: &Client,
    args: &MountArgs,
    source: &str,
    dir: &Path,
    options: &MountOptions,
    awaited: Option<Awaited>,
) -> Outcome<()> {
    // The threads below inherit this mask, so only `give_up_at` gets these signals.
    let signals = Signal::SIGINT | Signal::SIGTERM | Signal::SIGHUP;
    signals
        .thread_block()
        .context(|| "cannot set up signal handling".into())?;

    let namespace = args.namespace.as_deref();
    let Begun { fuse, detached } = in_namespace(namespace, || mount_kernel(source, dir, options))?;
    let hidden_root = detached.is_some();
    let stage = Mutex::new(if hidden_root {
        Stage::Detached
    } else {
        Stage::Attached
    });
    let attempt = Arc::new(Attempt {
        name: args.name.clone(),
        dir: dir.into(),
        namespace: args.namespace.clone(),
        stage,
        awaited: Mutex::new(awaited),
    });
    // The thread for signals keeps the attempt until the end of the process.
    let _release = EndsWait(&attempt);

    let started = attempt.clone().give_up_at(signals).and_then(|()| {
        let attaching = detached.map(|detached| attempt.clone().attach(detached));
        attaching.transpose()
    });
    if started.is_err() {
        attempt.give_up();
    }
    let attaching = started.context(|| "cannot start a thread".into())?;

    let request = Request::Mount {
        fs: args.name.clone(),
        dir: dir.into(),
        options: options.kept.clone(),
        hidden_root,
    };
    let served = client
        .call_with(request, Some(fuse), SERVED, tell_once())
        .and_then(|answer| {
            expect_answer!(answer, Answer::Done { .. } => ());
            // The daemon answers once it has the root. This checks that the kernel can read it as
            // well.
            let what = || format!("cannot read the root directory of {}", args.name);
            in_namespace(namespace, || std::fs::metadata(dir).context(what))
        });
    if let Err(e) = served {
        return Err(attempt.give_up().unwrap_or(e));
    }

    // The thread keeps the mount busy.
    if let Some(thread) = attaching {
        let _ = thread.join();
    }
    Ok(())
}

/// Tells the user what the new mount cannot do on this machine.
fn tell_limits(namespace: Option<&Path>, dir: &Path) -> Outcome<()> {
    for lack in &kernel_lacks() {
        say!("mount.pulsarfs: on this kernel, {lack}");
    }

    // These kernels let `sync` wait only for a mount of a block device.
    let mount = in_namespace(namespace, || mounted_at(dir))?;
    if kernel_lacks().is_empty() && mount.is_some_and(|mount| !mount.fs_type.starts_with("fuseblk"))
    {
        say!(
            "mount.pulsarfs: in a container or without loop devices, plain 'sync' may return \
             before its flush has ended; 'sync -f PATH' and syncfs(2) wait for it"
        );
    }
    Ok(())
}

/// The options that a bind mount can have. All others belong to the node's mount of the whole file
/// system.
fn bind_options(options: &MountOptions) -> Outcome<Vec<String>> {
    if let Some(label) = options
        .kept
        .iter()
        .find(|option| option.contains("context="))
    {
        bail!("the mount of a directory cannot have the option {label}; {USE_WHOLE_MOUNT}");
    }
    Ok(options
        .kept
        .iter()
        .filter(|option| volumes::is_bind_option(option))
        .cloned()
        .collect())
}

/// Mounts `FS:/PATH`, as a bind mount. So all such mounts of a node share one cache.
fn mount_directory(place: &DaemonChoice, args: &MountArgs, options: &MountOptions) -> Outcome<()> {
    let handle = args.name.parse::<volumes::Handle>()?;
    if !args.sloppy {
        refuse_dirsync(options, USE_WHOLE_MOUNT)?;
    }
    let options = bind_options(options)?;
    if args.namespace.is_some() {
        bail!("cannot mount {handle} in another namespace; mount the whole file system there");
    }

    wait_for_daemon(place, &place.client()?)?;
    let dir = mount_point(&args.dir)?;
    let dir = if dir.is_symlink() {
        dir.canonicalize().unwrap_or(dir)
    } else {
        dir
    };
    let _awaited = await_mount(place, args, &dir);
    if !args.fake && !volume::open(place)?.mount_directory(&handle, &dir, options)? && !is_for_all()
    {
        bail!("{handle} is already mounted on {}", dir.display());
    }

    Ok(())
}

/// Remounts a mount of `FS:/PATH`, or returns false. A remount of its file system would change all
/// other directories too.
fn remount_directory(place: &DaemonChoice, dir: &Path, options: Vec<String>) -> Outcome<bool> {
    let Ok(volumes) = volume::open(place) else {
        return Ok(false);
    };
    let Ok(dir) = mount_point(dir) else {
        return Ok(false);
    };
    volumes
        .remount_directory(&dir, options)
        .map_err(Failure::from)
}

fn mount_point(dir: &Path) -> Outcome<PathBuf> {
    linux::mounts::mount_point(dir).context(|| format!("cannot find {}", dir.display()))
}

/// Whether `mount -a` runs this helper. It looks for the root `/` among the mounts, and the kernel
/// shows another one for Pulsar. So it cannot tell that it has nothing to do.
fn is_for_all() -> bool {
    let parent = std::os::unix::process::parent_id();
    std::fs::read(format!("/proc/{parent}/cmdline"))
        .is_ok_and(|line| asks_for_all(&String::from_utf8_lossy(&line)))
}

fn asks_for_all(command_line: &str) -> bool {
    let mut words = command_line.split('\0');
    // The rest of a word is a value after any of these letters.
    let flags = |word: &str| {
        word.split(['o', 'O', 't', 'T', 'L', 'U', 'N', 'm'])
            .next()
            .is_some_and(|flags| flags.contains('a'))
    };
    words
        .next()
        .is_some_and(|program| Path::new(program).ends_with("mount"))
        && words.any(|word| {
            word == "--all" || word.starts_with('-') && !word.starts_with("--") && flags(word)
        })
}

/// Waits for a daemon that is starting, or that systemd is about to start. systemd never repeats a
/// mount that has failed, and the daemon of a booting machine can be slow to answer.
fn wait_for_daemon(place: &DaemonChoice, client: &Client) -> Outcome<()> {
    let mut waited = Duration::ZERO;
    while waited < STARTED {
        match client.try_call(Request::Ping, SERVED) {
            Ok(_) => return Ok(()),
            Err(NoAnswer::Starting) => {}
            Err(NoAnswer::NotRunning(..) | NoAnswer::Broken(_))
                if unit::is_starting(&place.config_file()) => {}
            // The daemon may have become ready just now.
            Err(NoAnswer::NotRunning(..)) => break,
            Err(other) => return Err(other.into()),
        }

        if waited.is_zero() {
            say!(
                "mount.pulsarfs: waiting for pulsard, which is starting (see 'journalctl -u \
                 pulsard')"
            );
        }

        std::thread::sleep(POLL);
        waited += POLL;
    }

    client.call(Request::Ping, SERVED).map(drop)
}

/// The file system that the user has named. mount(8) passes a path instead if its working directory
/// has an entry of that name.
fn name_behind(path: &str, client: &Client) -> Outcome<String> {
    let status =
        expect_answer!(client.call(Request::Status, SERVED)?, Answer::Status(status) => status);
    let here = std::env::current_dir().context(|| "cannot find the working directory".into())?;
    choose_name(
        Path::new(path),
        &here,
        status.filesystems.iter().map(|fs| &*fs.name),
    )
}

/// The name in `here` that leads to a path.
fn choose_name<'a>(
    path: &'a Path,
    here: &Path,
    known: impl Iterator<Item = &'a str>,
) -> Outcome<String> {
    // An entry may be a dead mount, so it is touched only if nothing else decides.
    let leads_there = |name: &&str| {
        let entry = here.join(name);
        entry == path
            || entry.read_link().is_ok() && entry.canonicalize().is_ok_and(|target| target == path)
    };
    let mut names: Vec<&str> = known.filter(leads_there).collect();
    if names.is_empty() && path.parent() == Some(here) {
        // A node that is still joining knows no file system yet.
        names.extend(path.file_name().and_then(|name| name.to_str()));
    }

    let path = path.display();
    match names[..] {
        [name] => Ok(name.to_owned()),
        [] => Err(Failure::new(format!(
            "{path} is not the name of a file system; 'pulsar status' lists the names"
        ))),
        _ => Err(Failure::new(format!(
            "mount has turned the name into the path {path}, which fits {}; run 'mount \
             --no-canonicalize', or remove the symbolic link in {}",
            names.join(" and "),
            here.display()
        ))),
    }
}

/// How far a new mount has come.
enum Stage {
    Detached,
    Attached,
    /// It will never be attached, perhaps for a reason that the daemon does not know.
    Over(Option<Failure>),
}

/// A new mount that the daemon has yet to confirm.
struct Attempt {
    name: String,
    dir: PathBuf,
    namespace: Option<PathBuf>,
    stage: Mutex<Stage>,
    awaited: Mutex<Option<Awaited>>,
}

/// Its drop ends the protection of the directory.
struct EndsWait<'a>(&'a Attempt);

impl Drop for EndsWait<'_> {
    fn drop(&mut self) {
        *self
            .0
            .awaited
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl Attempt {
    /// Starts a thread that puts the mount on its directory as soon as the daemon serves it.
    fn attach(
        self: Arc<Self>,
        detached: Detached,
    ) -> std::io::Result<std::thread::JoinHandle<Outcome<()>>> {
        std::thread::Builder::new().spawn(move || {
            in_namespace(self.namespace.as_deref(), || {
                self.attach_here(detached);
                Ok(())
            })
        })
    }

    fn attach_here(&self, detached: Detached) {
        let what = || format!("cannot mount {} on {}", self.name, self.dir.display());
        let child = detached.wait(&self.dir);
        let mut stage = self.stage.lock().unwrap_or_else(PoisonError::into_inner);

        // If the daemon has refused the mount, its answer says why.
        let is_refused = |e: &std::io::Error| {
            matches!(
                e.kind(),
                ErrorKind::NotConnected
                    | ErrorKind::ConnectionAborted
                    | ErrorKind::ConnectionRefused
            )
        };
        if !matches!(*stage, Stage::Detached) || child.as_ref().is_err_and(is_refused) {
            return;
        }

        let attached = child.context(what).and_then(|child| {
            if mounted_at(&self.dir)?.is_some_and(|there| there.name() == self.name) {
                bail!("{}: another command has mounted it meanwhile", what());
            }
            child.attach(&self.dir).context(what).map(|()| child)
        });
        match attached {
            Ok(child) => {
                *stage = Stage::Attached;
                drop(stage);
                child.announce();
            }
            Err(e) => *stage = Stage::Over(Some(e)),
        }
    }

    /// Leaves no mount. Returns the reason if this process could not attach it.
    fn give_up(&self) -> Option<Failure> {
        let mut stage = self.stage.lock().unwrap_or_else(PoisonError::into_inner);
        match std::mem::replace(&mut *stage, Stage::Over(None)) {
            Stage::Detached => None,
            Stage::Attached => {
                if let Err(e) = in_namespace(self.namespace.as_deref(), || take_away(&self.dir)) {
                    tell!("mount.pulsarfs: {e}");
                }
                None
            }
            Stage::Over(why) => why,
        }
    }

    /// Gives up and exits when one of the blocked signals arrives. Otherwise an interrupted command
    /// could leave a mount that hangs.
    fn give_up_at(self: Arc<Self>, signals: SigSet) -> std::io::Result<()> {
        std::thread::Builder::new().spawn(move || {
            let Ok(signal) = signals.wait() else { return };
            self.give_up();
            drop(EndsWait(&self));
            std::process::exit(128 + signal as i32);
        })?;
        Ok(())
    }
}

/// Changes the options of a mount. Making a mount read-only must work even without the daemon,
/// because a machine does that when it shuts down.
fn remount(
    place: &DaemonChoice,
    dir: &Path,
    options: &MountOptions,
    namespace: Option<&Path>,
) -> Outcome<()> {
    if namespace.is_none()
        && let Ok(flags) = bind_options(options)
        && remount_directory(place, dir, flags)?
    {
        return refuse_dirsync(options, USE_WHOLE_MOUNT);
    }

    let is_done = further::remount_read_only(place, dir, options, namespace)?;
    let dir = in_namespace(namespace, || {
        if !is_done {
            fuse::remount(dir, &options.parsed)
                .context(|| format!("cannot remount {}", dir.display()))?;
        }
        mount_point(dir)
    })?;
    let Some(client) = place
        .client()
        .ok()
        .filter(|client| client.call(Request::Ping, QUICK).is_ok())
    else {
        return refuse_dirsync(options, "run 'pulsar start', and remount again");
    };

    let kept = options
        .kept
        .iter()
        .filter(|option| *option != "remount")
        .cloned()
        .collect();
    client.call(Request::Remount { dir, options: kept }, QUICK)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_option_asks_for_all() {
        let asks = |line: &str| asks_for_all(&line.replace(' ', "\0"));
        assert!(
            [
                "mount -a",
                "/bin/mount -va -O _netdev",
                "mount --all",
                "mount -at pulsarfs"
            ]
            .into_iter()
            .all(asks)
        );

        assert!(
            ![
                "mount data /a",
                "mount -tpulsarfs -onoatime data /a",
                "mount --fake /a",
                "sh -a"
            ]
            .into_iter()
            .any(asks)
        );
    }

    #[test]
    fn a_path_turns_back_into_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let here = dir.path().canonicalize().unwrap();
        std::fs::create_dir_all(here.join("srv/files")).unwrap();
        std::os::unix::fs::symlink("srv/files", here.join("data")).unwrap();
        std::os::unix::fs::symlink("srv", here.join("home")).unwrap();

        let name = |path: &str, known: &[&str]| {
            choose_name(&here.join(path), &here, known.iter().copied()).map_err(|e| e.message)
        };
        assert_eq!(name("srv/files", &["files", "data"]).unwrap(), "data");
        assert_eq!(name("srv", &["home"]).unwrap(), "home");
        assert_eq!(name("srv", &[]).unwrap(), "srv");
        assert!(
            name("srv", &["home", "srv"])
                .unwrap_err()
                .contains("home and srv")
        );
        assert!(
            name("srv/files", &["files"])
                .unwrap_err()
                .contains("not the name")
        );
    }
}
