//! `init`, `join`, `token`, `stop`, `disk add`: creating and growing a cluster.

use super::DaemonChoice;
use super::consent::Consent;
use crate::setup::Making;
use crate::show::progress::Bar;
use crate::{daemons, setup, unit};
use clap::Args;
use cluster::config::{Class, Priority};
use consensus::shell::identity::JoinToken;
use daemon::control::Request;
use daemon::control::client::{Client, QUICK};
use daemon::control::disks::{FrontOrder, Wanted};
use daemon::disks::labels;
use daemon::settings::{STATE_DIR, Settings, Timings};
use daemon::{mounts, process};
use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use reports::answer::{Answer, ProbeScope};
use reports::size::Size;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

/// How long a change of the cluster's configuration may take.
pub(super) const CHANGE: Duration = Duration::from_secs(40);
/// How long the cluster may take to accept a new node's disks.
const DISKS_TIME_MAX: Duration = Duration::from_secs(10);
/// How often the command polls for the new disks.
const DISKS_POLL: Duration = Duration::from_millis(50);

/// A disk on the command line: `PATH`, or `PATH:SIZE` for a file to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DiskArg {
    /// The device or file.
    pub path: PathBuf,
    /// The size of the file, if the command must create it.
    pub size: Option<Size>,
}

impl FromStr for DiskArg {
    type Err = String;

    fn from_str(text: &str) -> Result<DiskArg, String> {
        // Device names may end like a size: pci-0000:00:10.
        if !Path::new(text).exists()
            && let Some((path, size)) = text.rsplit_once(':')
            && Size::ignoring_plus(size).is_ok()
        {
            return Ok(DiskArg {
                path: path.into(),
                size: Some(size.parse()?),
            });
        }
        Ok(DiskArg {
            path: text.into(),
            size: None,
        })
    }
}

/// Options for adding a disk.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(super) struct DiskOptions {
    /// Use the disk even if it holds data, and erase that data
    #[arg(long)]
    pub overwrite: bool,
    /// Do not reserve space for a new file. The disk drops out if its file system fills up
    #[arg(long)]
    pub sparse: bool,
}

impl DiskOptions {
    pub(super) fn want(self, disk: &DiskArg) -> Outcome<Wanted> {
        let path = std::path::absolute(&disk.path)
            .context(|| format!("cannot resolve the path {}", disk.path.display()))?;
        let size = disk
            .size
            .map(Size::of_storage)
            .transpose()
            .context(|| format!("disk {}", path.display()))?;
        Ok(Wanted {
            path,
            size,
            overwrite: self.overwrite,
            sparse: self.sparse,
        })
    }
}

#[derive(Debug, Args)]
pub(super) struct NewDisk {
    /// The device or file; PATH:SIZE creates a file
    #[arg(value_name = "PATH[:SIZE]")]
    path: DiskArg,
    /// Create a file of this size
    #[arg(long)]
    size: Option<Size>,
    /// ssd or hdd [default: what the kernel says, which is often wrong for virtual disks]
    #[arg(long)]
    class: Option<Class>,
    /// Keep the disk's front (its log and checksums) on this SSD, partition or file. Several disks
    /// can share one. Also called --fast
    #[arg(long = "front", alias = "fast", value_name = "SSD[:SIZE]")]
    fast: Option<DiskArg>,
    #[command(flatten)]
    options: DiskOptions,
}

/// Options for creating a node.
#[derive(Clone, Debug, Args)]
pub(super) struct NodeArgs {
    /// Name of this node [default: the hostname]
    #[arg(long)]
    pub name: Option<String>,
    /// Host name or address, with an optional :port (UDP and TCP), at which the other nodes reach
    /// this one [default: this machine's address, port 7440]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,
    /// Directory for the keys and the replicated configuration
    #[arg(long, value_name = "DIR", default_value = STATE_DIR)]
    pub state_dir: PathBuf,
    /// Socket on which the daemon listens for commands [default: /run/pulsar/control.sock]
    #[arg(long, value_name = "PATH")]
    pub control: Option<PathBuf>,
    /// Add a device or file to the cluster; PATH:SIZE creates a file. May be repeated
    #[arg(long = "disk", value_name = "PATH[:SIZE]")]
    pub disks: Vec<DiskArg>,
    #[command(flatten)]
    pub options: DiskOptions,
    /// A fixed size for each file system's block cache, which otherwise follows the idle memory
    #[arg(long, value_name = "MIB")]
    pub cache_mib: Option<u32>,
    /// Run services as this user, like 'pulsar allow'. May be repeated
    #[arg(long, value_name = "USER", value_parser = super::ha::user, value_delimiter = ',')]
    pub allow: Vec<String>,
    /// Start the daemon at once, in the background
    #[arg(long)]
    pub start: bool,
}

pub(super) fn priority(text: &str) -> Result<Priority, String> {
    match text {
        "programs" => Ok(Priority::Programs),
        "balanced" => Ok(Priority::Balanced),
        "background" => Ok(Priority::Background),
        _ => Err("expected programs, balanced or background".into()),
    }
}

pub(super) fn timings(text: &str) -> Result<Timings, String> {
    match Timings::NAMES.iter().find(|(name, _)| *name == text) {
        Some((_, timings)) => Ok(*timings),
        None => Err("expected normal, quick or patient".into()),
    }
}

#[derive(Clone, Debug, Args)]
pub(super) struct InitArgs {
    /// Name of the cluster
    #[arg(long, default_value = "pulsar")]
    pub cluster: String,
    /// How soon the cluster declares a silent node dead: normal (3 s), quick (1 s) or patient (10
    /// s). Applies to the whole cluster; 'pulsar timings' changes it later
    #[arg(long, value_parser = timings, default_value = "normal", hide_short_help = true)]
    pub timings: Timings,
    #[command(flatten)]
    pub node: NodeArgs,
}

#[derive(Clone, Debug, Args)]
pub(super) struct JoinArgs {
    /// The token that 'pulsar init' or 'pulsar token' printed on a node of the cluster. Without
    /// it, the command asks for the token, or reads it from standard input
    pub token: Option<String>,
    /// Read the token from this file
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The settings of a new node, without its disks. `member` is the address of a node in the cluster
/// that it joins.
fn settings(args: &NodeArgs, member: Option<SocketAddr>) -> Outcome<Settings> {
    let absolute = |path: &Path| {
        std::path::absolute(path).context(|| format!("cannot resolve the path {}", path.display()))
    };
    let name = match &args.name {
        Some(name) => name.clone(),
        None => {
            let text = std::fs::read_to_string("/proc/sys/kernel/hostname");
            text.context(|| "cannot read the hostname (name the node with --name)".into())?
                .trim()
                .to_string()
        }
    };

    let listen = setup::listen_address(args.listen.as_deref(), member)?;
    if args.start
        && listen
            .parse()
            .is_ok_and(|at: SocketAddr| !daemon::address::has_address(at.ip()))
    {
        let text = format!(
            "--listen {listen}: this machine has no such address; 'ip address' lists its addresses"
        );
        return Err(Failure::new(text).code(EXIT_USAGE));
    }

    Ok(Settings {
        name,
        listen,
        state_dir: absolute(&args.state_dir)?,
        control: absolute(
            args.control
                .as_deref()
                .unwrap_or(Path::new(daemon::settings::CONTROL_SOCKET)),
        )?,
        cache_mib: args.cache_mib,
        disk_timeout_s: daemon::settings::DISK_TIMEOUT_S,
        discard: None,
        probe_ssd_s: daemon::settings::PROBE_SSD_S,
        probe_hdd_s: daemon::settings::PROBE_HDD_S,
        scrub_days: daemon::settings::SCRUB_DAYS,
        gc_after_s: daemon::settings::GC_AFTER_S,
        hold_s: daemon::settings::HOLD_S,
        shutdown_wait_s: daemon::settings::SHUTDOWN_WAIT_S,
        locks_per_user: None,
        http: None,
        public_quotas: false,
        allow: args.allow.clone(),
        restart_units: Vec::new(),
        docker_socket: None,
        kubelet_dir: None,
        timings: None,
        disks: Vec::new(),
    })
}

/// Creates a node. Checks its disks first, then calls `found` to create or join a cluster.
fn make<T>(
    place: &DaemonChoice,
    args: &NodeArgs,
    token: Option<&JoinToken>,
    found: impl AsyncFnOnce(&mut Making) -> Outcome<T>,
) -> Outcome<(PathBuf, Settings, T)> {
    let file = place.config_file();
    let file = std::path::absolute(&file)
        .context(|| format!("cannot resolve the path {}", file.display()))?;
    let mut members = token.into_iter().flat_map(|token| &token.members);
    let member = members.find_map(|member| member.addr.parse().ok());

    let bar = Bar::default();
    let made = setup::small_runtime()?.block_on(async {
        let mut making = Making::begin(&file, settings(args, member)?, token)?;
        for disk in &args.disks {
            making
                .check_disk(&args.options.want(disk)?, &bar.tell())
                .await?;
        }
        let found = found(&mut making).await?;
        Ok((making.finish(&bar.tell()).await?, found))
    });
    bar.clear();
    made.map(|(settings, found)| (file, settings, found))
}

/// Waits until the cluster has the disks of a new node, because the next command may need them.
fn wait_for_disks(settings: &Settings) {
    let disks = labels::places(&settings.state_dir);
    let client = Client::new(&settings.control);
    let has_all = || match client.try_call(Request::Status, QUICK) {
        Ok(Answer::Status(status)) => disks.iter().all(|(uuid, path)| {
            let ssd = Some(path.display().to_string());
            status
                .disks
                .iter()
                .any(|disk| disk.uuid == *uuid || disk.facts.front == ssd)
        }),
        _ => false,
    };
    let mut waited = Duration::ZERO;
    while !disks.is_empty() && !has_all() {
        if waited >= DISKS_TIME_MAX {
            say!("the cluster has not accepted this node's disks yet; 'pulsar status' shows why");
            return;
        }
        std::thread::sleep(DISKS_POLL);
        waited += DISKS_POLL;
    }
}

fn start_or_tell(
    place: &DaemonChoice,
    args: &NodeArgs,
    file: &Path,
    settings: &Settings,
) -> Outcome<()> {
    if args.start {
        let advice = |e| {
            Failure::new(format!(
                "{e}\nThe node has been created. Fix the problem, then run 'pulsar start'"
            ))
        };
        unit::start(file, place.in_netns.as_deref(), true).map_err(advice)?;
        wait_for_disks(settings);
        say!("pulsard has started");
    } else {
        say_verbatim!("start the daemon:  systemctl enable --now pulsard   (or: pulsar start)");
    }
    Ok(())
}

pub(super) fn init(place: &DaemonChoice, args: &InitArgs) -> Outcome<u8> {
    let (file, settings, token) = make(place, &args.node, None, async |making| {
        making.init(&args.cluster, args.timings)
    })?;
    let Settings { name, listen, .. } = &settings;
    say!(
        "created cluster {}; this node is {name} at {listen}; its settings are in {}",
        args.cluster,
        file.display()
    );

    let started = start_or_tell(place, &args.node, &file, &settings);
    say!("\nRun this on each other machine:\n");
    say_verbatim!("  pulsar join --disk PATH --start");
    say!("\nIt asks for this token (keep it secret; 'pulsar token' prints a new one):\n");
    say_verbatim!("  {token}");
    started.map(|()| 0)
}

pub(super) fn join(place: &DaemonChoice, args: &JoinArgs) -> Outcome<u8> {
    let text = match args.token.as_deref() {
        Some(text) if text != "-" => text.to_owned(),
        _ => super::token::read(
            args.token_file
                .as_deref()
                .filter(|file| *file != Path::new("-")),
        )?,
    };
    let token = JoinToken::parse(&text).context(|| "cannot join".into())?;
    let (file, settings, ()) = make(place, &args.node, Some(&token), async |making| {
        if let Some(disk) = making.disk_ahead().await {
            super::leave::confirm_resync(&disk)?;
        }
        making.join(&token, args.node.name.is_some()).await
    })?;

    say!(
        "this node is {} at {}; its settings are in {}",
        settings.name,
        settings.listen,
        file.display()
    );
    start_or_tell(place, &args.node, &file, &settings)?;
    Ok(0)
}

/// Prints the mistakes in this node's setup. The daemon reports them as events, but the user who
/// has just made one looks here.
pub(super) fn warn_of_setup(place: &DaemonChoice) {
    let file = place.config_file();
    let Ok(settings) = Settings::load(&file) else {
        return;
    };
    for warning in &daemon::warnings::find(&file, &settings) {
        tell!("warning: {warning}");
    }
}

/// Asks on a terminal before a stop discards changes that a running daemon would keep.
fn confirm_unwritten(client: &Client, consent: Consent) -> Outcome<()> {
    if consent.yes || !std::io::stdin().is_terminal() {
        return Ok(());
    }

    if let Some(Answer::Error { .. }) = super::umount::flush(client) {
        let text = "The cluster cannot write now, so a stop loses the unwritten changes of this \
                    node's programs. pulsard keeps them while it runs.";
        consent.obtain(&[text.into()])?;
    }
    Ok(())
}

pub(super) fn stop(place: &DaemonChoice, unmount: bool, consent: Consent) -> Outcome<u8> {
    let settings = Settings::load(&place.config_file())?;
    // An ordinary user cannot see the daemon, and would hear that it is not running.
    let is_hidden = |file| {
        std::fs::File::open(file)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
    };
    if process::pid_files(&settings).into_iter().any(is_hidden) {
        bail!("this command needs root; try with sudo");
    }

    let client = Client::of(&settings);
    super::probes::check(&client, ProbeScope::Stop, consent)?;
    confirm_unwritten(&client, consent)?;

    let losses = || daemon::mounts::keep::loss_notes::stored(&settings);
    let earlier: Vec<u64> = losses().iter().map(|loss| loss.time_ms).collect();
    let stopped = daemons::stop_daemon(&settings, daemon::STOP_TIME_MAX)?;
    say!(
        "{}",
        if stopped {
            "pulsard has stopped"
        } else {
            "pulsard was not running"
        }
    );

    if !unmount && mounts::are_left(&settings.state_dir) {
        say!(
            "its mounts remain, and return errors until it runs again; 'pulsar stop --unmount' \
             removes them"
        );
    }

    let binds = if unmount {
        mounts::restore::binds::doomed(&settings)
            .context(|| "cannot list the mounts of all processes".into())?
    } else {
        Vec::new()
    };
    if !binds.is_empty() {
        tell!(
            "warning: these bind mounts still return errors after the next start; restart their \
             containers then, or bind again:"
        );
        for bind in &binds {
            tell!("  {bind}");
        }
    }

    if unmount {
        for dir in &mounts::take_away(&settings.state_dir)? {
            say!("{} is unmounted", dir.display());
        }
        mounts::keep::fd_keeper::FdKeepers::of(&settings).dismiss();
    }

    let lost: Vec<String> = losses()
        .iter()
        .filter(|loss| !earlier.contains(&loss.time_ms))
        .map(super::losses::describe)
        .collect();
    if !lost.is_empty() {
        bail!(
            "{}\nAfter the next start, 'pulsar losses' lists this loss",
            lost.join("\n")
        );
    }
    Ok(0)
}

/// Asks the daemon to add a disk, perhaps in place of the disk `old`, and shows the progress.
pub(super) fn disk_add(
    place: &DaemonChoice,
    old: Option<u32>,
    NewDisk {
        path: disk,
        size,
        class,
        fast,
        options,
    }: NewDisk,
) -> Outcome<u8> {
    if disk.size.is_some() && size.is_some() {
        return Err(
            Failure::new("the size is given twice: use either PATH:SIZE or --size")
                .code(EXIT_USAGE),
        );
    }

    let disk = options.want(&DiskArg {
        size: disk.size.or(size),
        ..disk
    })?;
    if let Some(fast) = fast {
        let ssd = options.want(&fast)?;
        return super::front::order(
            place,
            FrontOrder::Add {
                old,
                disk,
                ssd,
                class,
            },
        );
    }

    let Wanted {
        path,
        size: size_bytes,
        overwrite,
        sparse,
    } = disk;
    if class.is_some() {
        place.client()?.call(Request::KnowsClasses, CHANGE)?;
    }

    let request = match old {
        None => Request::DiskAdd {
            path,
            size_bytes,
            overwrite,
            sparse,
            class,
        },
        Some(old) => Request::DiskReplace {
            old,
            path,
            size_bytes,
            overwrite,
            sparse,
            class,
        },
    };

    say_done(place.call_with_bar(request, CHANGE, |bar, answer| {
        if let Answer::Progress { text, done, total } = answer {
            bar.show(&text, done, total);
        }
    })?)
}

/// A disk's number, with or without the d before it.
pub(super) fn disk_number(text: &str) -> Result<u32, String> {
    let number = text.strip_prefix(['d', 'D']).unwrap_or(text).parse();
    number.map_err(|_| format!("{text} is not a disk number such as d2; see 'pulsar disk list'"))
}

/// Prints the summary of a request that has succeeded.
pub(super) fn say_done(answer: Answer) -> Outcome<u8> {
    say!("{}", expect_answer!(answer, Answer::Done { text } => text));
    Ok(0)
}

/// The error for an answer that does not match the request. The daemon probably has another
/// version.
pub(crate) fn unexpected(answer: &Answer) -> Failure {
    Failure::new(format!(
        "pulsard sent an unexpected reply ({answer:?}); check that it has the same version as \
         this command"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_numbers_are_parsed() {
        assert_eq!((disk_number("d2"), disk_number("17")), (Ok(2), Ok(17)));
        assert!(disk_number("dd").is_err() && disk_number("/dev/sdb").is_err());
    }

    #[test]
    fn disk_arguments_are_parsed() {
        assert_eq!(
            "/d/a.img:8G".parse(),
            Ok(DiskArg {
                path: "/d/a.img".into(),
                size: Some(Size(8 << 30))
            })
        );
        assert_eq!(
            "/dev/disk/by-path/pci-0000:00:1f".parse(),
            Ok(DiskArg {
                path: "/dev/disk/by-path/pci-0000:00:1f".into(),
                size: None
            })
        );
    }
}
