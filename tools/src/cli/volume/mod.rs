//! `pulsar volume` and `pulsar docker`. The crate `volumes` does the work, in this process.

mod driver;
mod gone;
mod hold;
mod link;
mod removed;

pub(super) use driver::{disable, enable, unmount_unused};

use super::leave::confirm_deletion;
use super::{DaemonChoice, directories};
use crate::show::{json, table};
use clap::{Args, Subcommand};
use daemon::settings::Settings;
use daemon::volumes::Driver;
use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use gone::Gone;
use link::Link;
use removed::WhichRemoved;
use reports::answer::Answer;
use reports::size::{Size, human};
use reports::status::SCHEMA_VERSION;
use reports::volumes::{VolumeAnswer, VolumeOrder};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use volumes::{
    Access, Announcement, Error, FS_NAME, Handle, Kind, Name, Site, Spec, Tenancy, Usage, Volumes,
};

/// The place at which Docker looks for the plugin `pulsar`.
const DOCKER_SOCKET: &str = "/run/docker/plugins/pulsar.sock";
/// The most volumes that a refusal names.
const TENANTS_SHOWN: usize = 10;

#[derive(Debug, Subcommand)]
pub(super) enum VolumeCommand {
    /// Create a volume: a directory with a quota, for containers
    Create {
        #[command(flatten)]
        new: NewVolume,
        /// Copy the files of this volume; NAME@SNAPSHOT copies an earlier state, and /PATH or
        /// FS:/PATH any directory
        #[arg(long, value_name = "SOURCE")]
        from: Option<String>,
    },
    /// Create a volume as a copy of another one, which may be in use
    Clone {
        /// The volume to copy; NAME@SNAPSHOT copies an earlier state, and /PATH or FS:/PATH any
        /// directory
        source: String,
        #[command(flatten)]
        new: NewVolume,
    },
    /// List the volumes, with their space and the nodes that use them
    #[command(alias = "ls")]
    List(super::Format),
    /// Change the size of a volume, also while it is in use
    Resize {
        #[command(flatten)]
        volume: Which,
        /// The new limit on its space, such as 20G, or 'none'
        #[arg(value_parser = limit)]
        size: Limit,
    },
    /// Change the options of a volume. No container may use it meanwhile
    Set {
        #[command(flatten)]
        volume: Which,
        /// exclusive=true lets only one node use it at a time, and restart=false keeps the driver
        /// from killing its containers
        #[arg(required = true, value_name = "OPTION=VALUE", value_parser = option)]
        options: Vec<VolumeOption>,
    },
    /// Restore the files of a volume from a snapshot, also after its removal. No container may use
    /// it meanwhile
    ///
    /// If Docker or Kubernetes has removed it, 'pulsar volume undelete' brings back its last state.
    Restore {
        #[command(flatten)]
        volume: Which,
        /// A snapshot of its file system, as 'pulsar snapshot list pulsar.volumes' shows them
        snapshot: String,
        /// Take no snapshot of the present first. The restore then cannot be undone
        #[arg(long)]
        no_save: bool,
        /// Do not ask. The command asks only on a terminal
        #[arg(long, short)]
        yes: bool,
        /// Restore even while programs or services outside containers use the files. That can ruin
        /// their data
        #[arg(long)]
        force: bool,
        /// Restore even without space for new change times. A backup by date then misses the files
        #[arg(long)]
        allow_old_times: bool,
    },
    /// Delete a volume with all its data, at once. No container may use it
    Remove {
        #[command(flatten)]
        volume: Which,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Bring back a volume that Docker or Kubernetes has removed
    Undelete {
        #[command(flatten)]
        volume: WhichRemoved,
        /// Give it another name
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<String>,
    },
    /// Delete a removed volume now, so that it can no longer come back
    Purge {
        #[command(flatten)]
        volume: WhichRemoved,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Show or set how long a volume that Docker or Kubernetes removes can come back
    Retention {
        /// The time for all nodes, such as 12h or 7d; 0 deletes at once. A cluster begins with 3d
        #[arg(value_parser = removed::parse_retention)]
        time: Option<Duration>,
        /// Do not ask if that deletes volumes. The command asks only on a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Print the directory with a volume's files on this node
    Path(Which),
    /// Run the driver for Docker and Kubernetes. pulsard starts it when the cluster needs it
    Serve {
        /// Run in the background
        #[arg(long, hide = true)]
        detach: bool,
    },
    /// Stop the containers that use volumes, if the machine shuts down. The driver's unit runs this
    #[command(hide = true)]
    BeforeShutdown,
}

#[derive(Debug, Subcommand)]
pub(super) enum DockerCommand {
    /// Offer the volume driver 'pulsar' to Docker on all nodes, also on those that join later
    Enable,
    /// Stop offering the volume driver to Docker. This refuses while a container uses a volume, and
    /// deletes no data
    Disable,
}

#[derive(Debug, Args)]
pub(super) struct NewVolume {
    /// Name of the new volume; FS:NAME puts it into another file system than pulsar.volumes
    name: Name,
    /// The limit on its space, such as 10G [default: that of its source, or none]
    #[arg(long, value_parser = size)]
    size: Option<u64>,
    /// Let only one node use it at a time, as a database needs. This is the default
    #[arg(long)]
    exclusive: bool,
    /// Let containers on several nodes use it at once
    #[arg(long, conflicts_with = "exclusive")]
    shared: bool,
    /// Never kill its containers, even if they get errors until their restart
    #[arg(long)]
    no_restart: bool,
}

#[derive(Debug, Args)]
pub(super) struct Which {
    /// Name of the volume, or NAMESPACE/CLAIM in Kubernetes
    #[arg(value_name = "VOLUME")]
    text: String,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Limit(Option<u64>);

#[derive(Clone, Copy, Debug)]
pub(super) enum VolumeOption {
    Exclusive(bool),
    Restart(bool),
}

fn option(text: &str) -> Result<VolumeOption, String> {
    let (key, value) = text.split_once('=').unwrap_or_default();
    match (key, value.parse()) {
        ("exclusive", Ok(flag)) => Ok(VolumeOption::Exclusive(flag)),
        ("restart", Ok(flag)) => Ok(VolumeOption::Restart(flag)),
        ("size", _) => Err("'pulsar volume resize' changes the size".into()),
        _ => Err("write exclusive=true, exclusive=false, restart=true or restart=false".into()),
    }
}

fn size(text: &str) -> Result<u64, String> {
    text.parse().and_then(Size::of_storage)
}

fn limit(text: &str) -> Result<Limit, String> {
    (!text.eq_ignore_ascii_case("none"))
        .then(|| size(text))
        .transpose()
        .map(Limit)
}

fn link(place: &DaemonChoice) -> Outcome<(Link, Settings)> {
    let client = place.client()?;
    let config = place.config_file();
    if !nix::unistd::geteuid().is_root() {
        bail!("this command needs root; try with sudo");
    }

    let settings = Settings::load(&config)?;
    // The table of mounts has no links in its paths.
    let run_dir = Driver::of(&settings).run_dir;
    let mounts = linux::mounts::mount_point(&run_dir)
        .unwrap_or(run_dir)
        .join("mounts");
    Ok((
        Link {
            client,
            config,
            mounts,
        },
        settings,
    ))
}

/// The volumes of the selected node.
pub(super) fn open(place: &DaemonChoice) -> Outcome<Volumes> {
    let (link, settings) = link(place)?;
    let Driver {
        run_dir,
        settings: copy,
        owns_machine,
        ..
    } = Driver::of(&settings);

    // The nodes of a local cluster would take the machine's socket from each other.
    let usual = || {
        if owns_machine {
            DOCKER_SOCKET.into()
        } else {
            run_dir.join("docker.sock")
        }
    };
    let docker_socket = settings.docker_socket.unwrap_or_else(usual);
    let site = Site {
        node: settings.name,
        run_dir,
        settings: copy,
        docker_socket,
        kubelet_dir: settings.kubelet_dir,
        owns_machine,
    };
    Ok(Volumes::new(Arc::new(link), site))
}

/// Reads a handle, in which a claim may stand for its volume.
fn resolve(volumes: &Volumes, text: &str) -> Outcome<Handle> {
    if !text.contains('/') || text.contains(":/") {
        return text.parse().map_err(Failure::from);
    }

    if text.starts_with(['/', '.']) {
        bail!("{text:?} is a path; name a volume, or a directory of Pulsar as FS:/PATH");
    }

    let Some((claim, snapshot)) = text.split_once('@') else {
        return only_volume(text, &of_claim(volumes, text)?).map(Handle::Volume);
    };

    // The claim may be gone, or have another volume now.
    let mut names = Vec::new();
    for fs in volumes.filesystems()? {
        names.extend(volumes.of_claim_at(&fs, claim, snapshot)?);
    }
    if names.is_empty() {
        bail!(
            "no snapshot {snapshot:?} has a volume of the claim {claim:?}; see 'pulsar snapshot \
             list {FS_NAME}'"
        );
    }
    if let [present] = &of_claim(volumes, claim)?[..]
        && names.contains(present)
    {
        names = vec![present.clone()];
    }
    let name = only_volume(claim, &names)?;
    Ok(format!("{name}@{snapshot}").parse()?)
}

fn of_claim(volumes: &Volumes, claim: &str) -> Outcome<Vec<Name>> {
    let mut names = Vec::new();
    for fs in volumes.filesystems()? {
        for (name, spec) in volumes.list(&fs)? {
            if spec.owner == claim {
                names.push(name);
            }
        }
    }
    Ok(names)
}

fn only_volume(claim: &str, names: &[Name]) -> Outcome<Name> {
    match names {
        [name] => Ok(name.clone()),
        [] => bail!("no volume belongs to the claim {claim:?}; see 'pulsar volume list'"),
        _ => bail!(
            "several volumes have belonged to the claim {claim:?}; name one of {}",
            Vec::from_iter(names.iter().map(Name::to_string)).join(", ")
        ),
    }
}

impl Which {
    /// Takes `NAME`, or `FS@NAME` as 'pulsar snapshot list' shows it.
    fn snapshot_name(&self, volumes: &Volumes, text: &str) -> Outcome<String> {
        let Some((fs, snapshot)) = text.split_once('@') else {
            return Ok(text.into());
        };
        match resolve(volumes, &format!("{}@{snapshot}", self.text))? {
            Handle::Past(name, _) if name.fs() != fs => bail!(
                "the volume {name} lies in {0}, not in {fs:?}; see 'pulsar snapshot list {0}'",
                name.fs()
            ),
            _ => Ok(snapshot.into()),
        }
    }

    fn name(&self, volumes: &Volumes) -> Outcome<Name> {
        match resolve(volumes, &self.text)? {
            Handle::Volume(name) => Ok(name),
            other => Err(
                Failure::new(format!("{other} is no volume; see 'pulsar volume list'"))
                    .code(EXIT_USAGE),
            ),
        }
    }
}

/// The calls of a mount wait for the majority, without a limit and without a word.
/// The node can also lose it in the middle of a command, so a thread keeps asking.
fn warn_if_cut_off(place: &DaemonChoice) {
    const WARNING: &str = "warning: this node has no majority, so the command waits. You can \
                           interrupt it, and repeat it on another node";
    const CHECK_PAUSE: Duration = Duration::from_secs(5);

    let Ok(client) = place.client() else {
        return;
    };
    if client.is_cut_off() {
        tell!("{WARNING}");
        return;
    }

    // Without this thread, the command only lacks its warning.
    let _ = std::thread::Builder::new().spawn(move || {
        loop {
            std::thread::sleep(CHECK_PAUSE);
            if client.is_cut_off() {
                tell!("{WARNING}");
                return;
            }
        }
    });
}

pub(super) fn run(place: &DaemonChoice, command: VolumeCommand) -> Outcome<u8> {
    let volumes = &open(place)?;
    let _ = std::ffi::CString::new(fuse::DRIVER_NAME).map(|name| nix::sys::prctl::set_name(&name));
    if !matches!(
        command,
        VolumeCommand::Serve { .. } | VolumeCommand::BeforeShutdown
    ) {
        warn_if_cut_off(place);
    }

    match command {
        VolumeCommand::Create { new, from } => create(place, volumes, &new, from.as_deref())?,
        VolumeCommand::Clone { source, new } => create(place, volumes, &new, Some(&source))?,
        VolumeCommand::List(format) => list(volumes, format.json)?,
        VolumeCommand::Resize { volume, size } => resize(volumes, &volume.name(volumes)?, size)?,
        VolumeCommand::Restore {
            volume,
            snapshot,
            no_save,
            yes,
            force,
            allow_old_times,
        } => {
            let snapshot = volume.snapshot_name(volumes, &snapshot)?;
            removed::suggest_undelete(volumes, &volume.text);
            if let Some(gone) = Gone::find(volumes, &volume, &snapshot)? {
                return gone
                    .restore(place, volumes, no_save, yes, force)
                    .map(|()| 0);
            }

            let name = volume.name(volumes)?;
            volumes.path(&format!("{name}@{snapshot}").parse()?)?;
            let path = volumes.path(&Handle::Volume(name.clone()))?;
            require_unmounted(place, &name)?;
            let manner = super::restore::Manner::of(no_save, force, allow_old_times);
            if !yes {
                refuse_before_asking(volumes, &name)?;
                super::restore::confirm_directory(place, name.fs(), &snapshot, &path, manner)?;
                // The question may have waited for long.
                require_unmounted(place, &name)?;
            }

            let mut code = Ok(0);
            let mut restore = || {
                code = super::restore::directory(place, name.fs(), &snapshot, &path, manner);
                Ok(())
            };
            volumes.alone(&name, &mut restore)?;
            return code;
        }
        VolumeCommand::Set { volume, options } => set(volumes, &volume.name(volumes)?, &options)?,
        VolumeCommand::Remove { volume, yes } => {
            let name = volume.name(volumes)?;
            require_unmounted(place, &name)?;
            remove(volumes, &name, yes)?
        }
        VolumeCommand::Undelete { volume, new_name } => {
            removed::undelete(volumes, &volume, new_name.as_deref())?
        }
        VolumeCommand::Purge { volume, yes } => removed::purge(volumes, &volume, yes)?,
        VolumeCommand::Retention { time, yes } => removed::retention(volumes, time, yes)?,
        VolumeCommand::Path(volume) => say_verbatim!(
            "{}",
            volumes.path(&resolve(volumes, &volume.text)?)?.display()
        ),
        VolumeCommand::Serve { detach } => return driver::serve(place, detach),
        VolumeCommand::BeforeShutdown => driver::before_shutdown(volumes)?,
    }

    Ok(0)
}

pub(super) fn docker(place: &DaemonChoice, command: &DockerCommand) -> Outcome<u8> {
    warn_if_cut_off(place);
    if matches!(command, DockerCommand::Disable) {
        return disable(place, "docker").map(|()| 0);
    }

    enable(place, "docker", "")?;
    let socket = open(place)?.site.docker_socket;
    if socket.as_os_str() != DOCKER_SOCKET {
        say_verbatim!(
            "Docker finds this node's driver after:  mkdir -p /run/docker/plugins; ln -s {} \
             {DOCKER_SOCKET}",
            socket.display()
        );
    }

    say_verbatim!("Next:  docker volume create -d pulsar -o size=10G NAME");
    Ok(0)
}

/// Reads the source of a copy, which may also be a path below a mount.
fn source_of(place: &DaemonChoice, volumes: &Volumes, text: &str) -> Outcome<Handle> {
    if !text.starts_with(['/', '.']) {
        return resolve(volumes, text);
    }
    let directory = directories::find(&place.client()?, Path::new(text))?;
    resolve(volumes, &directory.source()?)
}

fn create(
    place: &DaemonChoice,
    volumes: &Volumes,
    new: &NewVolume,
    from: Option<&str>,
) -> Outcome<()> {
    let name = &new.name;
    let from = from
        .map(|from| source_of(place, volumes, from))
        .transpose()?;
    let spec = Spec {
        size_bytes: new.size,
        is_exclusive: !new.shared,
        never_restarts: new.no_restart,
        ..Spec::default()
    };

    // An earlier attempt may have left files, and no driver may run.
    if let Err(
        error @ Error {
            kind: Kind::Unavailable,
            ..
        },
    ) = volumes.tidy_unfinished(name.fs())
    {
        return Err(error.into());
    }

    // Another command may remove the new volume at once, so no later look may fail this one.
    if volumes.create(name, &spec, from.as_ref())? {
        say!("created the volume {name}");
        return Ok(());
    }

    let size_bytes = volumes.size(&Handle::Volume(name.clone()))?;
    let found = Spec {
        size_bytes,
        ..volumes.spec(name)?
    };

    // An existing volume need not have today's default.
    let is_exclusive = spec.is_exclusive && (new.exclusive || found.is_exclusive);
    let wanted = Spec {
        is_exclusive,
        ..spec
    };

    // A script that wants a copy must not continue with other files.
    if from.is_some() || found != wanted {
        bail!("the volume {name} exists already, and stays as it is; see 'pulsar volume list'");
    }
    say!("the volume {name} exists already");
    Ok(())
}

fn resize(volumes: &Volumes, name: &Name, Limit(size): Limit) -> Outcome<()> {
    let path = volumes.path(&Handle::Volume(name.clone()))?;
    let dir = path
        .metadata()
        .context(|| format!("cannot open {}", path.display()))?
        .ino();
    let used = volumes
        .daemon
        .usage(name.fs(), Some(dir))?
        .first()
        .map_or(0, |usage| usage.used_bytes);

    if size.is_some_and(|size| size < used) {
        bail!(
            "the volume {name} holds {} already; choose a larger size, or remove files",
            human(used)
        );
    }

    volumes.resize(name, size)?;
    say!(
        "the volume {name} has {}",
        size.map_or_else(
            || "no limit".into(),
            |size| format!("the size {}", human(size))
        )
    );
    Ok(())
}

fn set(volumes: &Volumes, name: &Name, options: &[VolumeOption]) -> Outcome<()> {
    let change = |spec: &mut Spec| {
        for option in options {
            match *option {
                VolumeOption::Exclusive(flag) => spec.is_exclusive = flag,
                VolumeOption::Restart(flag) => spec.never_restarts = !flag,
            }
        }
    };
    // A running container would keep the options of its start.
    let mut spec = Spec::default();
    volumes.alone(name, &mut || {
        volumes.update(name, &change)?;
        spec = volumes.spec(name)?;
        Ok(())
    })?;

    say!(
        "the volume {name} has exclusive={} and restart={}",
        spec.is_exclusive,
        !spec.never_restarts
    );
    Ok(())
}

/// Fails if a node has mounted a volume by its path. Such a mount has no tenancy.
fn require_unmounted(place: &DaemonChoice, name: &Name) -> Outcome<()> {
    let order = VolumeOrder::Mounts(name.fs().into(), name.name().into());
    if let Answer::Volumes(VolumeAnswer::Mounts(mounts)) = link(place)?.0.order(order)?
        && !mounts.is_empty()
    {
        bail!(
            "the volume {name} is mounted on {}; stop its programs, and unmount it first",
            mounts.join(", ")
        );
    }
    Ok(())
}

/// Fails if a volume is in use, so that nobody answers a question in vain. The work itself checks
/// again, and reports all other failures.
fn refuse_before_asking(volumes: &Volumes, name: &Name) -> Outcome<()> {
    if !std::io::stdin().is_terminal() {
        return Ok(());
    }
    let Ok(path) = volumes.path(&Handle::Volume(name.clone())) else {
        return Ok(());
    };
    let dir = path.metadata().ok().map(|found| found.ino());
    let mut tenancies = volumes.daemon.tenancies(name.fs()).unwrap_or_default();
    tenancies.retain(|tenancy| tenancy.is_held && Some(tenancy.dir) == dir);

    // Without a live tenant, the attempt would take the volume from a node that is merely away.
    if tenancies.iter().any(|tenancy| tenancy.is_up) {
        volumes.alone(name, &mut || Ok(()))?;
    }
    Ok(())
}

fn remove(volumes: &Volumes, name: &Name, yes: bool) -> Outcome<()> {
    let found = volumes.spec(name);
    if let Err(
        error @ Error {
            kind: Kind::NotFound,
            ..
        },
    ) = found
    {
        // An earlier attempt may have ended after its rename.
        return volumes
            .tidy(name.fs())
            .and(Err(error))
            .map_err(Failure::from);
    }

    if let Ok(Spec {
        kubernetes: Some(_),
        owner,
        ..
    }) = &found
    {
        tell!(
            "warning: the volume {name} was made for the claim {owner:?}, and Kubernetes does not \
             hear of its removal"
        );
    }

    if !yes {
        refuse_before_asking(volumes, name)?;
        confirm_deletion("volume", &name.to_string())?;
    }
    volumes.remove(name)?;
    say!("removed the volume {name}");
    let covers_it = |snapshot: &volumes::Snapshot| snapshot.covers(&name.data());
    let snapshots = volumes.daemon.snapshots(name.fs());
    if snapshots.is_ok_and(|all| all.iter().any(covers_it)) {
        say!(
            "snapshots keep the space of the files that they have; see 'pulsar snapshot list {}'",
            name.fs()
        );
    }

    volumes.tidy(name.fs()).map_err(Failure::from)
}

/// A line of `pulsar volume list`.
#[derive(Serialize)]
struct Listed {
    name: String,
    fs: String,
    owner: String,
    used_bytes: Option<u64>,
    size_bytes: Option<u64>,
    is_exclusive: bool,
    nodes: BTreeSet<String>,
    /// The space that its own snapshots hold, if it has any.
    snapshot_bytes: Option<u64>,
}

fn listed(volumes: &Volumes, fs: &str) -> volumes::Result<Vec<Listed>> {
    let all = volumes.list(fs)?;
    if all.is_empty() {
        return Ok(Vec::new());
    }

    let usage = BTreeMap::from_iter(
        volumes
            .daemon
            .usage(fs, None)?
            .into_iter()
            .map(|usage| (usage.path.clone(), usage)),
    );
    let tenancies = volumes.daemon.tenancies(fs)?;
    Ok(describe(all, &usage, &tenancies))
}

fn describe(
    all: Vec<(Name, Spec)>,
    usage: &BTreeMap<String, Usage>,
    tenancies: &[Tenancy],
) -> Vec<Listed> {
    let describe = |(name, spec): (Name, Spec)| {
        let usage = usage.get(&format!("/{}", name.data().display()));
        if usage.is_none()
            && let Some(size) = spec.size_bytes.map(human)
        {
            tell!(
                "warning: the volume {name} has no quota now; its next container, or 'pulsar \
                 volume resize {name} \"{size}\"', sets one"
            );
        }

        let tenants = tenancies.iter().filter(|tenancy| {
            tenancy.is_held && usage.is_some_and(|usage| usage.dir == tenancy.dir)
        });
        Listed {
            name: name.to_string(),
            fs: name.fs().into(),
            owner: spec.owner,
            used_bytes: usage.map(|usage| usage.used_bytes),
            size_bytes: usage.and_then(|usage| usage.size_bytes),
            is_exclusive: spec.is_exclusive
                || tenants
                    .clone()
                    .any(|tenancy| tenancy.access > Access::Shared),
            nodes: tenants.map(|tenancy| tenancy.node.clone()).collect(),
            snapshot_bytes: None,
        }
    };
    all.into_iter().map(describe).collect()
}

/// Adds the space that their own snapshots hold to the volumes of a file system. That takes time,
/// so only such a snapshot makes the daemon count.
fn add_snapshot_bytes(volumes: &Volumes, fs: &str, lines: &mut [Listed]) -> volumes::Result<()> {
    let is_scoped = |snapshot: &volumes::Snapshot| !snapshot.paths.is_empty();
    if lines.is_empty() || !volumes.daemon.snapshots(fs)?.iter().any(is_scoped) {
        return Ok(());
    }

    let held = volumes.daemon.held_bytes(fs)?;
    for line in lines {
        let name: Name = line.name.parse()?;
        line.snapshot_bytes = held.get(&format!("/{}", name.data().display())).copied();
    }
    Ok(())
}

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".into() } else { text }
}

fn list(volumes: &Volumes, as_json: bool) -> Outcome<()> {
    let mut all = Vec::new();
    for fs in volumes.filesystems()? {
        let mut lines = listed(volumes, &fs)?;
        if let Err(error) = add_snapshot_bytes(volumes, &fs, &mut lines) {
            tell!("warning: the space of the snapshots of {fs} is unknown: {error}");
        }
        all.extend(lines);
    }

    let removed = removed::listed(volumes)?;
    if as_json {
        return json(&serde_json::json!({
            "schema_version": SCHEMA_VERSION,
            "volumes": all,
            "removed": removed,
        }));
    }

    // Scripts read the table, so it gets the last column only if a volume needs it.
    let mut header = vec!["NAME", "FOR", "USED", "SIZE", "IN USE ON"];
    let has_snapshots = all.iter().any(|own| own.snapshot_bytes.is_some());
    header.extend(has_snapshots.then_some("SNAPSHOTS HOLD"));
    let row = |own: &Listed| {
        let nodes = or_dash(Vec::from_iter(own.nodes.iter().cloned()).join(", "))
            + if own.is_exclusive { " (exclusive)" } else { "" };
        let used = own.used_bytes.map(human).unwrap_or_default();
        let size = own.size_bytes.map_or_else(|| "none".into(), human);
        let mut row = vec![
            own.name.clone(),
            or_dash(own.owner.escape_debug().to_string()),
            or_dash(used),
            size,
            nodes,
        ];
        if has_snapshots {
            row.push(or_dash(own.snapshot_bytes.map(human).unwrap_or_default()));
        }
        row
    };

    if all.is_empty() {
        say!("no volumes");
    } else {
        table(&header, all.iter().map(row));
    }
    removed::show(&removed);

    Ok(())
}

/// The directories at or below a path that have tenants, each with its nodes.
fn tenants(path: &str, usage: &[Usage], tenancies: &[Tenancy]) -> Vec<String> {
    let describe = |usage: &Usage| {
        let nodes = BTreeSet::from_iter(
            tenancies
                .iter()
                .filter(|tenancy| tenancy.is_held && tenancy.dir == usage.dir)
                .map(|tenancy| &*tenancy.node),
        );
        let name = usage
            .path
            .strip_prefix("/volumes/")
            .and_then(|rest| rest.strip_suffix("/data"))
            .unwrap_or(&usage.path);
        (!nodes.is_empty()).then(|| {
            format!(
                "{} on {}",
                name.escape_debug(),
                driver::in_words(&Vec::from_iter(nodes))
            )
        })
    };
    usage
        .iter()
        .filter(|usage| Path::new(&usage.path).starts_with(path))
        .filter_map(describe)
        .collect()
}

/// Warns of the volumes at or below a path that are in use. A search that fails finds none.
pub(super) fn warning_of_tenants(place: &DaemonChoice, fs: &str, path: &str) -> Option<String> {
    let daemon = open(place).ok()?.daemon.clone();
    let tenancies = daemon.tenancies(fs).ok().filter(|all| !all.is_empty())?;
    let tenants = tenants(path, &daemon.usage(fs, None).ok()?, &tenancies);
    let first = tenants.first()?;
    Some(format!(
        "Containers use {} volume(s) there, such as {first}. Stop them first, because their files \
         change under them.",
        tenants.len()
    ))
}

/// Fails if the restore of a path would return a whole volume that is in use. With `is_forced`,
/// only other commands count.
pub(super) fn require_no_tenant(
    place: &DaemonChoice,
    fs: &str,
    path: &str,
    is_forced: bool,
) -> Outcome<()> {
    let daemon = open(place)?.daemon.clone();
    let mut tenancies = daemon.tenancies(fs)?;

    tenancies.retain(|tenancy| tenancy.dir != 0 && (!is_forced || tenancy.is_of_other_command()));
    if tenancies.is_empty() {
        return Ok(());
    }

    let mut tenants = tenants(path, &daemon.usage(fs, None)?, &tenancies);
    if tenants.len() > TENANTS_SHOWN {
        let more = tenants.split_off(TENANTS_SHOWN).len();
        tenants.push(format!("and {more} more"));
    }

    match tenants.join("; ") {
        tenants if tenants.is_empty() => Ok(()),
        tenants if is_forced => bail!(
            "another command removes or restores volumes: {tenants}. Try again when it has ended"
        ),
        tenants => bail!(
            "the restore would change the files of volumes that are in use: {tenants}. Stop their \
             containers, restore another volume with 'pulsar volume restore', or add --force"
        ),
    }
}

/// Keeps new tenants and removals away from a path during its restore. A restore must work even if
/// this fails.
pub(super) fn announce_restore(
    place: &DaemonChoice,
    fs: &str,
    path: &Path,
) -> Option<Announcement> {
    let volumes = open(place)
        .ok()
        .filter(|volumes| volumes.daemon.tenancies(fs).is_ok())?;
    let warn =
        |error: &Error| tell!("warning: start and remove no volume during the restore: {error}");
    volumes.announce_restore(fs, path).inspect_err(warn).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(dir: u64, name: &str) -> Usage {
        Usage {
            dir,
            path: format!("/volumes/{name}/data"),
            used_bytes: 0,
            size_bytes: Some(7),
        }
    }

    #[test]
    fn the_daemon_knows_the_same_name() {
        assert_eq!(volumes::FS_NAME, reports::volumes::FS_NAME);
    }

    #[test]
    fn the_list_shows_only_true_limits() {
        let all = ["a", "b"].map(|name| {
            (
                name.parse().unwrap(),
                Spec {
                    size_bytes: Some(5),
                    ..Spec::default()
                },
            )
        });
        let listed = describe(
            all.into(),
            &[usage(1, "a")]
                .map(|usage| (usage.path.clone(), usage))
                .into(),
            &[],
        );
        assert_eq!(
            Vec::from_iter(listed.iter().map(|own| own.size_bytes)),
            [Some(7), None]
        );
    }

    #[test]
    fn a_restore_meets_the_tenants_below() {
        let tenancy = |(dir, node, is_held): (u64, &str, bool)| Tenancy {
            dir,
            node: node.into(),
            is_here: false,
            is_up: true,
            user: String::new(),
            access: Access::Shared,
            is_held,
        };
        let tenancies = [
            (1, "n1", true),
            (1, "n2", true),
            (2, "n3", true),
            (3, "n3", false),
        ]
        .map(tenancy);
        let below = |path| {
            tenants(
                path,
                &[usage(1, "db"), usage(2, "db2"), usage(3, "lost")],
                &tenancies,
            )
            .join("; ")
        };

        assert_eq!(
            ["/", "/volumes"].map(below),
            ["db on n1 and n2; db2 on n3"; 2]
        );
        assert_eq!(
            ["/volumes/db", "/volumes/db/data"].map(below),
            ["db on n1 and n2"; 2]
        );
        assert_eq!(["/volumes/db/data/file", "/other"].map(below), [""; 2]);
    }
}
