//! The commands: their arguments, and the function that runs each. A single binary dispatches on
//! its program name. So an installation only needs links to `pulsar`, named `mount.pulsarfs` and so
//! on.

mod address;
mod alert;
pub(crate) mod allow;
mod cluster;
mod compact;
mod consent;
mod debug;
mod directories;
mod doctor;
mod du;
mod events;
mod explain;
mod front;
mod fsck;
mod ha;
mod heal;
mod help;
mod history;
mod inner_paths;
mod install;
mod kubernetes;
mod kv;
mod leave;
mod locks;
mod login;
mod losses;
mod mkfs;
mod mount;
mod passwords;
mod preview;
mod probes;
mod proceed;
mod quota;
mod receive;
mod recover;
#[cfg(test)]
mod reference;
mod replicate;
mod restart;
mod restore;
mod role;
mod salvage;
mod send;
mod share;
mod shutdown;
mod snapshot;
mod snapshot_names;
mod start;
mod status;
mod tasks;
mod time_of_day;
mod token;
mod top;
mod troupe;
mod umount;
mod upgrade;
mod volume;

use crate::dev;
use crate::show::progress::Bar;
use ::cluster::config::Level;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use cluster::NewDisk;
use daemon::control::Request;
use daemon::control::client::{Client, QUICK};
use daemon::mounts::keep::fd_keeper;
use daemon::mounts::restore::{attacher, rebind};
use daemon::settings::{CONFIG_FILE, CONTROL_SOCKET, Settings, Timings};
use failure::{EXIT_USAGE, Failure, Outcome, bail};
use fuse::{echo_program, helper_program};
use reports::answer::{Answer, DrainTarget, FsSetting, TaskAction};
use reports::size::Size;
use services::admin::Order;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use crate::offline::check::FsckArgs;
use crate::offline::exit;
pub use mkfs::MkfsArgs;
pub use mount::MountArgs;

/// The commit from which this program was built, or `unknown`.
const COMMIT: &str = env!("PULSAR_COMMIT");
/// The packaging reads the first word.
const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " (commit ",
    env!("PULSAR_COMMIT"),
    ")"
);
/// Why a command finds no daemon before `pulsar init`, or after `pulsar node remove`.
const NO_NODE: &str = "this machine is no node of a cluster";
/// What to do then.
const BECOME_NODE: &str = "run 'pulsar init' to create a cluster, or 'pulsar join' to join \
                           one; if its settings are not in /etc/pulsar, name them with --config";
/// Why a command finds no daemon after `pulsar dev up`.
const ONLY_DEV: &str =
    "this machine is no node of a cluster, but this directory has a local one from 'pulsar dev up'";

/// Pulsar: a coherent, mirrored, POSIX cluster file system.
#[derive(Debug, Parser)]
#[command(name = "pulsar", version = VERSION, max_term_width = 100, disable_help_subcommand = true)]
pub struct Cli {
    #[command(flatten)]
    place: DaemonChoice,
    #[command(subcommand)]
    command: Command,
}

/// Selects the daemon.
#[derive(Clone, Debug, Args)]
pub struct DaemonChoice {
    /// Configuration file of the node [default: $PULSAR_CONFIG, else /etc/pulsar/pulsar.toml]
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Run in this network namespace.
    #[arg(long = "in-netns", global = true, hide = true, value_name = "FILE")]
    in_netns: Option<PathBuf>,
}

impl DaemonChoice {
    /// The selected configuration file.
    pub fn config_file(&self) -> PathBuf {
        self.named().unwrap_or_else(|| CONFIG_FILE.into())
    }

    /// The configuration file that the user has named, if any.
    fn named(&self) -> Option<PathBuf> {
        self.config.clone().or_else(|| {
            std::env::var_os("PULSAR_CONFIG")
                .filter(|file| !file.is_empty())
                .map(PathBuf::from)
        })
    }

    /// Whether this machine has neither settings nor a daemon.
    fn is_no_node(&self) -> bool {
        let is_absent = |path| Path::new(path).try_exists().is_ok_and(|exists| !exists);
        self.named().is_none() && is_absent(CONFIG_FILE) && is_absent(CONTROL_SOCKET)
    }

    /// Whether the user can only mean the local cluster in the current directory.
    fn has_only_dev(&self) -> bool {
        self.is_no_node() && dev::is_here()
    }

    fn require_node(&self) -> Outcome<()> {
        if self.has_only_dev() {
            bail!("{ONLY_DEV}; run 'pulsar dev on 1 COMMAND' to reach its first node");
        }
        // Without a named file, the daemon on the default socket may have its settings elsewhere.
        if self.named().is_some() || self.is_no_node() {
            Settings::require_not_removed(&self.config_file())?;
        }
        if self.is_no_node() {
            bail!("{NO_NODE}; {BECOME_NODE}");
        }
        Ok(())
    }

    /// A client of the selected daemon.
    ///
    /// # Errors
    /// If the configuration file was named or exists, and cannot be read.
    pub fn client(&self) -> Outcome<Client> {
        self.require_node()?;
        let file = self.config_file();
        if self.config.is_none()
            && self.named().is_some()
            && file.try_exists().is_ok_and(|exists| !exists)
        {
            bail!(
                "PULSAR_CONFIG names {}, which does not exist; correct or unset the variable",
                file.display()
            );
        }

        if self.named().is_none() && !file.exists() {
            return Ok(Client::new(CONTROL_SOCKET));
        }

        match Settings::load(&file) {
            Ok(settings) => Ok(Client::of(&settings)),
            Err(_) if !nix::unistd::geteuid().is_root() => Err(Failure::new(format!(
                "cannot read {}: this command needs root; try with sudo",
                file.display()
            ))),
            Err(e) => Err(e),
        }
    }

    /// Like [`Bar::call`], but a daemon that is frozen fails the command at once.
    fn call_with_bar(
        &self,
        request: Request,
        idle: Duration,
        interim: impl FnMut(&Bar, Answer),
    ) -> Outcome<Answer> {
        let client = self.client()?;
        client.call(Request::Ping, QUICK)?;
        Bar::call(&client, request, None, idle, interim)
    }
}

#[derive(Debug, Args)]
struct Format {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a cluster, with this machine as its first node
    Init(cluster::InitArgs),
    /// Join a cluster: make this machine one of its nodes
    ///
    /// With the disks of a node that is down, the machine takes that node's place, name and data.
    Join(cluster::JoinArgs),
    /// Print a token that lets other machines join; list or revoke tokens
    Token(token::TokenArgs),
    /// Start this node's daemon in the background (systemd does this at boot). Waits up to 10 s for
    /// its mounts
    Start,
    /// Restart this node's daemon with the installed program and settings. Programs keep their open
    /// files and locks
    Restart,
    /// Stop this node's daemon cleanly. Its mounts remain, and return errors until it runs again.
    /// Fails if data is lost
    Stop {
        /// Also unmount its file systems. Programs then see the directories underneath
        #[arg(long)]
        unmount: bool,
        /// Do not ask if the stop would lose unwritten changes, or if a disk with the other copies
        /// fails its test. The command asks only on a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Stop all programs of the cluster in order, and power off all its machines. A UPS can run
    /// this
    ///
    /// Each node keeps its vote and its disks until the changes of all nodes are durable. After the
    /// next boot, the services start by themselves. On a machine whose daemon systemd has not
    /// started, only the services and the daemon stop.
    Shutdown(consent::Consent),
    /// Show the state of the cluster: is the data safe, can a node be lost now, are writes accepted
    Status(status::StatusArgs),
    /// Show the busiest programs and files, and the latency of each layer of this node
    Top(top::TopArgs),
    /// Show which processes hold file locks and which wait for them, on all nodes
    Locks(Format),
    /// List the files that have lost data and the programs that this affects, on all nodes; or
    /// acknowledge these losses
    Losses(losses::LossesArgs),
    /// Show cluster events: membership, recovery, repairs, lost data
    Events(events::EventsArgs),
    /// Send the problems of the cluster by mail or to a webhook; list, test or mute these alerts
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// List the administrative commands and the problems of the whole cluster, with time, node and
    /// user
    ///
    /// The cluster keeps the last 10,000 entries. Values that may be secret appear as ***.
    History(history::HistoryArgs),
    /// List, label, drain or remove nodes, or put them on standby
    #[command(subcommand)]
    Node(NodeCommand),
    /// List, add, replace, drain, remove or adopt disks
    #[command(subcommand)]
    Disk(DiskCommand),
    /// List, create, change, trim, rename or delete file systems
    #[command(subcommand)]
    Fs(FsCommand),
    /// Move this node to a new address, and tell it those of other nodes. Starts or restarts its
    /// daemon
    Address(address::AddressArgs),
    /// Show or change how soon the cluster declares a silent node dead. A change needs all nodes up
    Timings {
        /// quick (1 s), normal (3 s) or patient (10 s) [default: only show them]
        #[arg(value_parser = cluster::timings)]
        timings: Option<Timings>,
    },
    /// Show or change the priority of programs against background work, such as resyncs and scrubs
    Priority {
        /// The side to favour: programs, balanced or background [default: only show it]
        #[arg(value_parser = cluster::priority)]
        side: Option<::cluster::config::Priority>,
    },
    /// Show, stop or start the healing, which restores the redundancy while disks or nodes are
    /// absent
    Heal(heal::HealArgs),
    /// Show, stop or continue the rebalancing, which evens out the use of the nodes and their disks
    Balance {
        /// What to do
        #[arg(default_value = "status")]
        verb: Verb,
    },
    /// Create, list, compare, restore, hold, schedule or delete snapshots
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Limit the space and the files of directories, users and groups
    #[command(subcommand)]
    Quota(quota::QuotaCommand),
    /// Show the space below a directory, and its largest subdirectories and owners
    Du(du::DuArgs),
    /// Create, clone, list, resize, restore or remove volumes for containers
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Give Kubernetes a storage class with volumes that all nodes reach
    #[command(subcommand)]
    Kubernetes(kubernetes::KubernetesCommand),
    /// Give Docker on all nodes volumes that they share
    #[command(subcommand)]
    Docker(volume::DockerCommand),
    /// Share directories over NFS or SMB with machines that are no nodes, with failover
    #[command(subcommand)]
    Share(share::ShareCommand),
    /// Show or set the users that this node may run services as
    Allow(allow::AllowArgs),
    /// Run programs, systemd units and IP addresses with failover to another node
    #[command(subcommand)]
    Ha(ha::HaCommand),
    /// Run key-value stores that speak the Redis protocol on every node, and lose no write
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Run a troupe: a replica set of a program, whose members get the same calls and vote on the
    /// replies
    #[command(subcommand)]
    Troupe(troupe::TroupeCommand),
    /// Add and change services so that they match a file
    Apply(ha::ApplyArgs),
    /// Create a file system (same as mkfs.pulsarfs)
    Mkfs(MkfsArgs),
    /// Mount a file system (like mount.pulsarfs, but the source is always pulsar:NAME)
    Mount(MountArgs),
    /// Check a file system in use, and repair it if asked to (if the cluster is stopped:
    /// fsck.pulsarfs)
    Fsck(tasks::OnlineFsckArgs),
    /// Run garbage collection, which frees the blocks that a crash has leaked
    Gc(tasks::GcArgs),
    /// Read all copies of all blocks and repair the damaged ones
    Scrub(tasks::ScrubArgs),
    /// Let a cluster continue that waits after a cold start, because no absent node has anything
    /// newer
    Proceed(consent::Consent),
    /// Continue with this node alone after the quorum is lost for good, end a split of the cluster,
    /// or admit a cloned machine. Stop the daemon first
    Recover(recover::RecoverArgs),
    /// Copy the files out of the disks of a stopped or lost cluster
    Salvage(crate::offline::salvage::What),
    /// Collect status, settings and logs of this node into one file for support, without secrets
    Doctor(doctor::DoctorArgs),
    /// Examine the metadata on disks
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Explain a problem that 'pulsar status' reports
    Explain {
        /// The problem's code, such as node_down [default: all codes]
        code: Option<String>,
    },
    /// Flush all writes of this node's programs to disk
    Sync,
    /// Run a whole cluster on this machine, for trials and tests
    Dev(dev::DevArgs),
    /// Install this program under all its names, with a systemd unit, manual pages and shell
    /// completions
    Install(install::InstallArgs),
    /// Stop this node, and remove what 'pulsar install' has written. Settings, state and disks
    /// remain
    Uninstall(install::InstallArgs),
    /// Keep a copy of a file system at another site
    #[command(subcommand)]
    Replicate(replicate::ReplicateCommand),
    /// Write a snapshot, or its changes since another one, to standard output
    Send(send::SendArgs),
    /// Apply a stream of 'pulsar send' to a directory. It needs no cluster
    #[command(alias = "recv")]
    Receive(receive::ReceiveArgs),
    /// Run the daemon (same as pulsard)
    #[command(hide = true)]
    Daemon(DaemonArgs),
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// List the nodes
    #[command(alias = "ls")]
    List(Format),
    /// Show or change the labels of a node, such as its rack
    Label {
        /// Name or number of the node, as 'pulsar node list' shows them
        #[arg(value_name = "NODE")]
        name: String,
        /// The labels to set; KEY= removes one [default: only show them]
        #[arg(value_name = "KEY=VALUE", value_parser = mkfs::label)]
        labels: Vec<(String, Option<String>)>,
    },
    /// Move all services off a node, and keep them away. Its copies stay
    Standby {
        /// Name or number of the node, as 'pulsar node list' shows them
        #[arg(value_name = "NODE")]
        name: String,
        /// Let the node take services again
        #[arg(long)]
        cancel: bool,
    },
    /// Move all copies off a node. It stays a member, and keeps its mounts
    Drain {
        /// Name or number of the node, as 'pulsar node list' shows them
        #[arg(value_name = "NODE")]
        name: String,
        #[command(flatten)]
        how: leave::HowToDrain,
    },
    /// Remove a node from the cluster: a lost one at once, a running one after its copies have
    /// moved to other nodes
    Remove {
        /// Name or number of the node, as 'pulsar node list' shows them
        #[arg(value_name = "NODE")]
        name: String,
        /// Accept older copies of data whose only current copy is on the removed node. Later writes
        /// to that data are lost
        #[arg(long)]
        accept_loss: bool,
        #[command(flatten)]
        consent: consent::Consent,
        #[command(flatten)]
        how: leave::How,
    },
}

#[derive(Debug, Subcommand)]
enum DiskCommand {
    /// Add a disk, or a file used as one, to the cluster
    Add(NewDisk),
    /// Replace a failed disk of this node. The new disk gets all copies that the old one held
    Replace {
        /// The failed disk, as 'pulsar disk list' shows it (d2)
        #[arg(value_parser = cluster::disk_number)]
        old: u32,
        #[command(flatten)]
        new: NewDisk,
    },
    /// Let a disk of this node use the new space of its enlarged device or file, while it is in use
    Grow {
        /// The disk, as 'pulsar disk list' shows it (d2)
        #[arg(value_parser = cluster::disk_number)]
        disk: u32,
    },
    /// Correct the class of a disk. The copies of file systems with a class then move by themselves
    Set {
        /// The disk, as 'pulsar disk list' shows it (d2)
        #[arg(value_parser = cluster::disk_number)]
        disk: u32,
        /// class=ssd or class=hdd
        #[arg(value_name = "SETTING", value_parser = mkfs::disk_setting)]
        class: ::cluster::config::Class,
        /// Only show what would move
        #[arg(long)]
        dry_run: bool,
    },
    /// Move a disk's front (its log and checksums) to an SSD, or back, while the disk is in use
    Front(front::FrontArgs),
    /// Replace a failed SSD of this node that held fronts. Its disks get all their copies again
    ReplaceSsd(front::ReplaceSsdArgs),
    /// Move all copies off a disk. It stays in the cluster, empty and unused
    Drain {
        /// The disk, as 'pulsar disk list' shows it (d2)
        #[arg(value_parser = cluster::disk_number)]
        disk: u32,
        #[command(flatten)]
        how: leave::HowToDrain,
    },
    /// Remove a disk from the cluster, after its copies have moved to other disks
    Remove {
        /// The disk, as 'pulsar disk list' shows it (d2)
        #[arg(value_parser = cluster::disk_number)]
        disk: u32,
        /// Discard the writes that only this failed disk has, and continue with older copies
        #[arg(long, conflicts_with = "cancel")]
        accept_loss: bool,
        #[command(flatten)]
        consent: consent::Consent,
        #[command(flatten)]
        how: leave::How,
    },
    /// Take over a lost node's disk with all its data. Connect it to this machine first
    Adopt {
        /// The device or file
        path: PathBuf,
        /// The SSD that has the disk's front. Also called --fast [default: the device with its
        /// label]
        #[arg(long = "front", alias = "fast", value_name = "SSD")]
        fast: Option<PathBuf>,
        /// Only show what would move, and what would be at risk
        #[arg(long)]
        dry_run: bool,
    },
    /// List the disks
    #[command(alias = "ls")]
    List(Format),
}

#[derive(Debug, Subcommand)]
enum FsCommand {
    /// List the file systems
    #[command(alias = "ls")]
    List(Format),
    /// Create a file system (same as 'pulsar mkfs')
    Create(MkfsArgs),
    /// Change a setting of a file system while it is in use, such as its size limit or its number
    /// of copies
    Set {
        /// Name of the file system
        name: String,
        /// copies=3, limit=2T, reserve=1T, spread=rack, class=ssd or structures=ssd; except for
        /// copies, these also take 'none'. structures is the class for the metadata. With
        /// events=on, inotify reports the changes of all nodes. With mappings=shared, several nodes
        /// may store into one mapped file at the same time, and mappings=exclusive forbids that
        /// again. With cache=always, all descriptors that read and write use the page cache, and
        /// with cache=auto only those of files that one node has to itself. inodes=portable gives
        /// an older file system the inode numbers of a new one, and needs it unmounted on all nodes
        #[arg(value_parser = mkfs::setting)]
        setting: FsSetting,
        /// Do not ask before keeping only one copy. The command asks only on a terminal
        #[arg(long)]
        yes: bool,
        /// Only show what would move, and what would be at risk
        #[arg(long)]
        dry_run: bool,
    },
    /// Give all empty space of a file system back to the pool now, while it is in use
    Trim {
        /// Name of the file system
        name: String,
        /// Only show how much space would return to the pool
        #[arg(long)]
        dry_run: bool,
    },
    /// Move data out of sparsely used regions, and give these back to the pool, while the file
    /// system is in use
    ///
    /// It says first what it will copy and gain. Ctrl-C stops it, and a later run continues.
    Compact(compact::CompactArgs),
    /// Choose between copies that have diverged, because a restored machine has run without the
    /// newest one
    Resolve {
        /// Name of the file system
        name: String,
        /// The node whose copies stay. 'pulsar status' names both sides
        #[arg(long, value_name = "NODE")]
        keep: String,
        /// Do not ask before the other side is overwritten
        #[arg(long)]
        yes: bool,
        /// Only show what would be lost
        #[arg(long)]
        dry_run: bool,
    },
    /// Rename a file system. Unmount it on all nodes first
    Rename {
        /// Name of the file system
        name: String,
        /// Its new name
        new: String,
    },
    /// Grow a file system of a fixed size (made with --reserve), or raise the limit of any other
    Grow {
        /// Name of the file system
        name: String,
        /// Usable space to add [default: all free space]
        #[arg(long, value_parser = Size::ignoring_plus)]
        by: Option<Size>,
        /// Only show the new size
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete a file system with all its data
    Delete {
        /// Name of the file system
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Only show what would be lost
        #[arg(long)]
        dry_run: bool,
    },
}

/// The daemon of a Pulsar node.
#[derive(Debug, Args)]
pub struct DaemonArgs {
    /// Detach from the terminal's session, to run in the background
    #[arg(long, hide = true)]
    detached: bool,
    /// Only print whether this program reads a version of the state that a restarting daemon saves
    #[arg(long, hide = true)]
    can_inherit: Option<u8>,
    /// With --can-inherit, the feature level of that daemon's cluster
    #[arg(long, hide = true, requires = "can_inherit")]
    at_level: Option<String>,
}

/// The command line of a program that is a link to `pulsar`.
#[derive(Debug, Parser)]
struct Linked<A: Args> {
    #[command(flatten)]
    place: DaemonChoice,
    #[command(flatten)]
    args: A,
}

/// The programs that are links to `pulsar`.
fn other_programs() -> [clap::Command; 4] {
    [
        Linked::<DaemonArgs>::command()
            .name("pulsard")
            .about("The daemon of a Pulsar node"),
        Linked::<MkfsArgs>::command()
            .name("mkfs.pulsarfs")
            .about("Create a Pulsar file system, through this machine's daemon"),
        Linked::<MountArgs>::command()
            .name("mount.pulsarfs")
            .about("Mount a Pulsar file system; called by 'mount -t pulsarfs NAME DIR'"),
        Linked::<FsckArgs>::command()
            .name("fsck.pulsarfs")
            .about("Check and repair the disks of a stopped Pulsar cluster"),
    ]
    .map(|program| program.version(VERSION))
}

/// Runs the command that the program name selects.
pub fn main_by_name() -> ExitCode {
    let name = std::env::args_os().next().unwrap_or_default();
    let name = Path::new(&name)
        .file_name()
        .and_then(|n| n.to_str())
        .unwrap_or_default();
    let args: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = services::shell::main_of(&args) {
        return code;
    }
    if let [_, role, rest @ ..] = &args[..]
        && role == services::shell::SHARE_HELPER
    {
        return exit_of(services::shell::SHARE_HELPER, share::run_helper(rest));
    }

    match args.first().and_then(|program| program.to_str()) {
        Some(fd_keeper::NAME) => return exit_of(fd_keeper::NAME, fd_keeper::main()),
        Some(attacher::NAME) => return exit_of(attacher::NAME, attacher::main()),
        Some(echo_program::NAME) => return exit_of(echo_program::NAME, echo_program::main()),
        Some(helper_program::NAME) => return exit_of(helper_program::NAME, helper_program::main()),
        Some(rebind::NAME) => return exit_of(rebind::NAME, rebind::main()),
        Some(history::RECORDER) => return exit_of(history::RECORDER, history::run_recorder()),
        Some(daemon::transfer::RECEIVER) => return run(help::command(), args, EXIT_USAGE, pulsar),
        _ => {}
    }

    let [pulsard, mkfs, mount, fsck] = other_programs();
    match name {
        "pulsard" => run(pulsard, args, EXIT_USAGE, |Linked { place, args }| {
            daemon(&place, &args)
        }),
        "mkfs.pulsarfs" => run(mkfs, args, EXIT_USAGE, |Linked { place, args }| {
            mkfs::run(&place, &args)
        }),
        _ if mount::KERNEL_NAMES.contains(&name) && mount::is_remount(&args) => {
            run(mount, args, EXIT_USAGE, |Linked { place, args }| {
                mount::remount_unlisted(&place, &args)
            })
        }
        _ if name == "mount.pulsarfs" || mount::KERNEL_NAMES.contains(&name) => {
            run(mount, args, EXIT_USAGE, |Linked { place, args }| {
                mount::run(&place, &args)
            })
        }
        "fsck.pulsarfs" => run(fsck, args, exit::USAGE, |Linked { place, args }| {
            fsck::run(&place, &args)
        }),
        _ if umount::NAMES.contains(&name) => umount::run(args.get(1..).unwrap_or_default()),
        _ => {
            token::hide_in_arguments(&args);
            run(help::for_reader(), args, EXIT_USAGE, pulsar)
        }
    }
}

/// Ends one of the daemon's small processes.
fn exit_of(name: &str, result: Result<(), impl std::fmt::Display>) -> ExitCode {
    result
        .inspect_err(|e| tell!("{name}: {e}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run<C: FromArgMatches>(
    mut command: clap::Command,
    args: Vec<OsString>,
    usage_code: u8,
    body: fn(C) -> Outcome<u8>,
) -> ExitCode {
    let (cli, found) = match command
        .try_get_matches_from_mut(args)
        .and_then(|found| Ok((C::from_arg_matches(&found)?, found)))
    {
        Ok(parsed) => parsed,
        Err(mut e) => {
            help::suggest_dev_on(&command, &mut e);
            help::print(&e);
            return ExitCode::from(if e.use_stderr() { usage_code } else { 0 });
        }
    };

    let record = history::CommandRecord::begin(&command, &found);
    let exit_code = body(cli).unwrap_or_else(|failure| {
        tell!("{}: {failure}", command.get_name());
        failure.code
    });
    if let Some(record) = record {
        record.end(exit_code);
    }
    ExitCode::from(exit_code)
}

fn pulsar(mut cli: Cli) -> Outcome<u8> {
    // These commands use the nodes' addresses. Outside a local cluster's own network, those may
    // belong to strangers.
    if matches!(
        cli.command,
        Command::Recover(_) | Command::Start | Command::Restart | Command::Address(_)
    ) && cli.place.in_netns.is_none()
    {
        cli.place.in_netns = dev::netns_of(&cli.place.config_file());
    }

    let place = &cli.place;
    if !matches!(
        cli.command,
        Command::Daemon(_) | Command::Dev(_) | Command::Start
    ) && let Some(netns) = &place.in_netns
    {
        dev::netns::enter(netns)?;
    }

    match cli.command {
        Command::Init(args) => cluster::init(place, &args),
        Command::Join(args) => cluster::join(place, &args),
        Command::Debug(command) => debug::run(&command),
        Command::Doctor(args) => doctor::run(place, &args),
        Command::Salvage(args) => salvage::run(&args),
        Command::Proceed(consent) => proceed::run(place, consent),
        Command::Recover(args) => recover::run(place, &args),
        Command::Token(args) => token::run(place, args),
        Command::Start => start::run(place),
        Command::Restart => restart::run(place),
        Command::Stop { unmount, yes } => cluster::stop(place, unmount, consent::Consent { yes }),
        Command::Shutdown(consent) => shutdown::run(place, consent),
        Command::Status(args) => status::run(place, &args),
        Command::Top(args) => top::run(place, &args),
        Command::Locks(Format { json }) => locks::run(place, json),
        Command::Losses(args) => losses::run(place, &args),
        Command::Events(args) => events::run(place, &args),
        Command::History(args) => history::run(place, &args),
        Command::Alert(command) => alert::run(place, command),
        Command::Node(command) => run_node(place, command),
        Command::Disk(command) => run_disk(place, command),
        Command::Fs(command) => run_fs(place, command),
        Command::Address(args) => address::run(place, &args),
        Command::Timings { timings } => leave::watch(place, Request::Timings(timings)),
        Command::Priority { side } => leave::watch(place, Request::Priority(side)),
        Command::Heal(args) => heal::run(place, &args),
        Command::Balance { verb } => leave::watch(place, Request::Balance(verb.into())),
        Command::Mkfs(args) => mkfs::run(place, &args),
        Command::Snapshot(command) => snapshot::run(place, command),
        Command::Quota(command) => quota::run(place, command),
        Command::Du(args) => du::run(place, &args),
        Command::Volume(command) => volume::run(place, command),
        Command::Kubernetes(command) => kubernetes::run(place, command),
        Command::Docker(command) => volume::docker(place, &command),
        Command::Share(command) => share::run(place, command),
        Command::Allow(args) => allow::run(place, &args),
        Command::Ha(command) => ha::run(place, command),
        Command::Kv(command) => kv::run(place, command),
        Command::Troupe(command) => troupe::run(place, command),
        Command::Apply(args) => ha::apply(place, &args),
        Command::Mount(args) => mount::run_as_remote(place, args),
        Command::Fsck(args) => tasks::fsck(place, &args),
        Command::Gc(args) => tasks::gc(place, &args),
        Command::Scrub(args) => tasks::scrub(place, &args),
        Command::Explain { code } => explain::run(code.as_deref()),
        Command::Replicate(command) => replicate::run(place, command),
        Command::Send(args) => send::run(place, args),
        Command::Receive(args) => login::receive(place, &args),
        Command::Sync => tasks::sync(place),
        Command::Dev(args) => dev::run(&args),
        Command::Install(args) => install::run(&args),
        Command::Uninstall(args) => install::uninstall(&args),
        Command::Daemon(args) => daemon(place, &args),
    }
}

fn run_node(place: &DaemonChoice, command: NodeCommand) -> Outcome<u8> {
    match command {
        NodeCommand::List(Format { json }) => status::nodes(place, json),
        NodeCommand::Label { name, labels } => {
            leave::watch(place, Request::NodeLabel { node: name, labels })
        }
        NodeCommand::Standby { name, cancel } => {
            ha::carry_out(place, Order::Standby { node: name, cancel })
        }
        NodeCommand::Remove {
            name: node,
            accept_loss,
            consent,
            how,
        } => leave::remove_node(place, &node, accept_loss, consent, how),
        NodeCommand::Drain { name, how } => leave::drain(place, DrainTarget::Node(name), how),
    }
}

fn run_disk(place: &DaemonChoice, command: DiskCommand) -> Outcome<u8> {
    match command {
        DiskCommand::Drain { disk, how } => leave::drain(place, DrainTarget::Disk(disk), how),
        DiskCommand::Remove {
            disk,
            accept_loss,
            consent,
            how,
        } => leave::remove_disk(place, disk, accept_loss, consent, how),
        DiskCommand::Grow { disk } => leave::watch(place, Request::DiskGrow { disk }),
        DiskCommand::Set {
            disk,
            class,
            dry_run,
        } => leave::watch(
            place,
            Request::DiskSetClass {
                disk,
                class,
                dry_run,
            },
        ),
        DiskCommand::Front(args) => front::move_front(place, &args),
        DiskCommand::ReplaceSsd(args) => front::replace_ssd(place, &args),
        DiskCommand::Adopt {
            path,
            fast,
            dry_run,
        } => match fast {
            Some(ssd) => front::adopt(place, &path, &ssd, dry_run),
            None => leave::adopt(place, &path, dry_run),
        },
        DiskCommand::Add(new) => cluster::disk_add(place, None, new),
        DiskCommand::Replace { old, new } => cluster::disk_add(place, Some(old), new),
        DiskCommand::List(Format { json }) => status::disks(place, json),
    }
}

fn run_fs(place: &DaemonChoice, command: FsCommand) -> Outcome<u8> {
    match command {
        FsCommand::Create(args) => mkfs::run(place, &args),
        FsCommand::List(Format { json }) => status::filesystems(place, json),
        FsCommand::Grow { name, by, dry_run } => leave::watch(
            place,
            Request::FsGrow {
                fs: name,
                size_bytes: by.map(|size| size.0),
                dry_run,
            },
        ),
        FsCommand::Delete { name, yes, dry_run } => leave::filesystem(place, name, yes, dry_run),
        FsCommand::Set {
            name,
            setting,
            yes,
            dry_run,
        } => leave::set(place, name, setting, yes, dry_run),
        FsCommand::Trim { name, dry_run } => {
            leave::watch(place, Request::FsTrim { fs: name, dry_run })
        }
        FsCommand::Compact(args) => compact::run(place, args),
        FsCommand::Resolve {
            name,
            keep,
            yes,
            dry_run,
        } => leave::resolve(place, &name, &keep, yes, dry_run),
        FsCommand::Rename { name, new } => leave::watch(
            place,
            Request::FsSet {
                fs: name,
                setting: FsSetting::Name(new),
                dry_run: false,
            },
        ),
    }
}

fn daemon(place: &DaemonChoice, args: &DaemonArgs) -> Outcome<u8> {
    if let Some(version) = args.can_inherit {
        let level = args.at_level.as_deref();
        let level = level.and_then(|text| serde_json::from_str::<Level>(text).ok());
        say!(
            "{}",
            daemon::mounts::keep::restart::can_inherit(version, level)
        );
        return Ok(0);
    }
    daemon::run(&place.config_file(), args.detached, COMMIT, || {
        place.in_netns.as_deref().map_or(Ok(()), dev::netns::enter)
    })?;
    Ok(0)
}

/// The actions on tasks, on the command line.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Verb {
    /// Start or continue
    Start,
    /// Show the progress
    Status,
    /// Stop after the current step
    Stop,
}

impl From<Verb> for TaskAction {
    fn from(verb: Verb) -> TaskAction {
        match verb {
            Verb::Start => TaskAction::Start,
            Verb::Status => TaskAction::Status,
            Verb::Stop => TaskAction::Stop,
        }
    }
}

#[cfg(test)]
mod tests {
    mod amounts;
    mod promises;

    use super::*;

    #[test]
    fn arguments_are_consistent() {
        help::command().debug_assert();
        for program in other_programs() {
            program.debug_assert();
        }
    }

    #[test]
    fn dev_up_arguments_are_parsed() {
        let cli = Cli::try_parse_from(["pulsar", "dev", "up", "--netns", "--dir", "d"]);
        assert!(cli.is_ok(), "{cli:?}");
    }

    #[test]
    fn arguments_of_mount8_are_accepted() {
        let cli = Linked::<MountArgs>::try_parse_from([
            "mount.pulsarfs",
            "data",
            "/mnt",
            "-sfnv",
            "-o",
            "rw,_netdev",
            "-t",
            "pulsarfs",
            "-N",
            "/proc/1/ns/mnt",
        ]);
        assert!(cli.is_ok(), "{cli:?}");
    }
}
