//! Starts the parts of the daemon in their order: the state directory, the disks, the cluster, the
//! node, and then the mounts.

use super::{Daemon, POLL, Signals, log};
use crate::address::has_address;
use crate::cold_start::RunNoteFile;
use crate::commands::{Commands, Shutdown, Volumes, consent};
use crate::control::server::Server;
use crate::disks::open::{Opened, open_all};
use crate::disks::ssds::Ssds;
use crate::disks::{backing, labels};
use crate::fullness::SnapshotSpace;
use crate::host::Machine;
use crate::monitoring::alerts::Alerts;
use crate::monitoring::charts::Charts;
use crate::monitoring::history::History;
use crate::monitoring::hooks;
use crate::monitoring::hooks::HookTroubles;
use crate::monitoring::problem_events::ProblemEvents;
use crate::mounts::keep::descriptors::Named;
use crate::mounts::keep::fd_keeper::FdKeepers;
use crate::mounts::keep::restart::{Handed, Inherited};
use crate::mounts::keep::state_files::StateFiles;
use crate::mounts::keep::{killed, loss_notes};
use crate::mounts::{Held, Mounts};
use crate::process::{Process, daemon_of, is_started_by_systemd, pid_files};
use crate::programs::Viewers;
use crate::quotas::Quotas;
use crate::settings::Settings;
use crate::small_files::SmallFiles;
use crate::{crashes, status_server, system_disk, units, warnings};
use cluster::Cluster;
use cluster::shell::tally;
use consensus::shell::WriteFailure;
use consensus::shell::launch::{self, Running};
use consensus::shell::state::{self, StateDir};
use failure::{Context, Outcome, bail};
use fs::ops::Opens;
use node::{Node, Parts, ProbeIntervals, Upkeep};
use reports::events::Kind;
use services::Services;
use services::shell::Linux;
use sld::{ObjectId, SavedLocks};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// How long this machine's address may be missing if a command starts the daemon. Its user then
/// sees the error.
const FOR_COMMANDS: Duration = Duration::from_secs(5);
/// How long the daemon waits for the last threads of its killed predecessor.
const PREDECESSOR_TIME_MAX: Duration = Duration::from_secs(1);

/// The mounts and services that the previous daemon has left.
struct Left {
    handed: Vec<Handed>,
    held: Vec<Held>,
    opens: BTreeMap<String, Opens>,
    had_resource_groups: bool,
}

impl Left {
    /// The files that programs keep open through these mounts.
    fn open_files(&self) -> Vec<ObjectId> {
        let opens = self.opens.values().flat_map(Opens::objects);
        let handed = self.handed.iter().flat_map(Handed::kept_files);
        let held = self.held.iter().flat_map(Held::open_files);
        opens.chain(handed).chain(held).collect()
    }
}

/// Returns `None` if a signal has ended the wait for the address or the disks.
pub(super) async fn start(
    config: &Path,
    settings: Settings,
    commit: &'static str,
    inherited: io::Result<Inherited>,
    signals: &mut Signals,
) -> Outcome<Option<Daemon>> {
    let failed_handover = inherited
        .as_ref()
        .err()
        .map(|e| format!("cannot take over the previous daemon's mounts: {e}"));
    let Inherited {
        locks,
        opens,
        mounts: handed,
        sockets,
        is_restart,
    } = inherited.unwrap_or_default();

    // The lock of the state directory keeps a second daemon out.
    let mut state =
        state::open(&settings.state_dir).context(|| "cannot use the state directory".into())?;
    if handed.is_empty() {
        tokio::task::block_in_place(|| release_predecessor(&settings));
    }
    // A clean stop removes these files.
    let has_crashed = !is_restart && pid_files(&settings).iter().any(|file| file.exists());
    write_pid(&settings);
    let fd_keepers = FdKeepers::of(&settings);
    let found = find_mounts_and_disks(config, &settings, &state, &fd_keepers, &handed);
    let (listen, held, opened) = tokio::select! {
        biased;
        _ = signals.terminate.recv() => return Ok(None),
        _ = signals.interrupt.recv() => return Ok(None),
        found = found => found?,
    };

    let left = Left {
        handed,
        held,
        opens,
        had_resource_groups: services::has_resource_groups(&locks),
    };
    let note_file = RunNoteFile::of(&settings, &state.identity)
        .context(|| "cannot read the id of this boot in /proc".into())?;
    state.run_note = note_file.load();
    let running = join_cluster(state, &settings, listen, &opened).await?;
    tokio::spawn(log::follow_names(running.cluster.view()));
    let ssds = opened.ssds.clone();
    let (node, files) = start_node(
        config,
        &settings,
        commit,
        &running,
        opened,
        (locks, left.open_files()),
        &left,
    )
    .await?;

    node.spawn(note_file.keep(running.cluster.clone()));
    keep_up(&node, &settings, &running, ssds.clone(), files.clone());
    let cluster = running.identity.cluster;
    tokio::task::block_in_place(|| crashes::follow(&node, &settings, cluster, has_crashed));
    let identity = &running.identity;
    let mounts = Mounts::new(node.clone(), &settings, identity, fd_keepers, files);
    let machine = machine(&node, &mounts, &settings, listen.ip(), sockets);
    let commands = commands(&node, mounts, config, &settings, &running, machine, ssds);
    run_hooks(&commands, &running);

    let server = Server::bind(&settings.control)?;
    let stopped = commands.stop.subscribe();
    commands.answer_for_shutdowns();
    start_monitoring(&commands, &settings);
    announce_start(&node, commit);
    if let Some(text) = failed_handover {
        commands.mounts.note_failed_handover(text);
    }

    let restore = restore(&commands, &settings, left);
    start_followers(&commands);
    watch_problems(&commands);
    Ok(Some(Daemon {
        server,
        commands,
        running,
        settings,
        stopped,
        restore,
    }))
}

/// Waits for the address, finds the mounts in the descriptor keepers, and opens the disks.
async fn find_mounts_and_disks(
    config: &Path,
    settings: &Settings,
    state: &StateDir,
    fd_keepers: &FdKeepers,
    handed: &[Handed],
) -> Outcome<(SocketAddr, Vec<Held>, Opened)> {
    // This wait can be endless, and `hold_s` counts only until the daemon has found the descriptor
    // keepers.
    let listen = wait_for_address(config, settings, fd_keepers.have_waiting_programs()).await?;
    refuse_older_cluster(state, listen).await?;
    let held = tokio::task::block_in_place(|| Held::find(fd_keepers, handed))
        .context(|| "cannot look for the mounts of the previous daemon".into())?;
    let has_mounts = !handed.is_empty() || held.iter().any(Held::has_waiting_programs);
    let opened = open_all(settings, state.identity.cluster, has_mounts).await;
    Ok((listen, held, opened))
}

/// Fails while a release before the last one runs on another node. The disks, the mounts and the
/// store are still as that release has left them, so this node can return to it.
async fn refuse_older_cluster(state: &StateDir, listen: SocketAddr) -> Outcome<()> {
    let visit = state.visit_below_floor();
    let Some(visit) = visit.context(|| "cannot use the state directory".into())? else {
        return Ok(());
    };

    let transport = visit.begin(listen).await;
    let transport = transport.context(|| format!("cannot listen on {listen} (UDP and TCP)"))?;
    let checked = node::upgrade::check_programs(&*transport, &visit.config).await;
    transport.shutdown().await;
    checked
}

fn start_monitoring(commands: &Arc<Commands>, settings: &Settings) {
    commands.node.spawn(commands.history.clone().keep());
    commands.node.spawn(commands.charts.clone().keep());
    status_server::start(commands, settings);
}

/// Starts the tasks that follow the cluster's configuration.
fn start_followers(commands: &Arc<Commands>) {
    let node = &commands.node;
    node.spawn(commands.clone().follow_leavers());
    node.spawn(commands.clone().follow_replicas());
    node.spawn(commands.clone().follow_volumes());
    node.spawn(commands.clone().keep_driver());
}

/// Starts to tell the events, the alerts and the history of the problems.
fn watch_problems(commands: &Arc<Commands>) {
    let node = &commands.node;
    node.spawn(commands.alerts.clone().keep());
    let commands = commands.clone();
    node.spawn(async move {
        let report = || async {
            tally::REPORT_STEPS.count();
            let status = Box::pin(commands.status_in_background()).await;
            commands.history.note_problems(&status);
            tally::REPORT_STEPS.count();
            status
        };
        commands.problem_events.follow(report).await;
    });
}

fn announce_start(node: &Node, commit: &str) {
    node.events().inform(
        Kind::Daemon,
        format!(
            "pulsard started, version {} (commit {commit})",
            env!("CARGO_PKG_VERSION")
        ),
    );

    // From now on the daemon accepts mount requests. If systemd started the daemon, it waits for
    // this message.
    if let Err(e) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!("cannot tell systemd that pulsard is ready: {e}");
    }
}

/// Lets a killed daemon end that still waits for its own mounts. Its programs would otherwise hang
/// until this daemon has joined the cluster, and has replaced these mounts.
fn release_predecessor(settings: &Settings) {
    let released = daemon_of(settings).and_then(|found| match found {
        Some(other) if other.pid.cast_unsigned() != std::process::id() => {
            killed::wait_gone(settings, other, PREDECESSOR_TIME_MAX)
        }
        _ => Ok(true),
    });
    if let Err(failure) = released {
        tracing::warn!("{failure}");
    }
}

fn write_pid(settings: &Settings) {
    for file in pid_files(settings) {
        if let Err(e) = linux::look::patiently(|| Process::this()?.write(&file)) {
            tracing::warn!("cannot write the process ID to {}: {e}", file.display());
        }
    }
}

/// Waits until this machine has the address to listen on. After a power failure, machines start
/// before the network switches between them, and have no address until the switches run. With
/// `has_fd_keepers`, the daemon gives up in any case. The descriptor keepers then limit the time
/// that programs wait, and systemd starts the next daemon, which reads the settings again.
async fn wait_for_address(
    config: &Path,
    settings: &Settings,
    has_fd_keepers: bool,
) -> Outcome<SocketAddr> {
    let mut listen = settings.address()?;
    let patience = if is_started_by_systemd() && !has_fd_keepers {
        None
    } else {
        Some(FOR_COMMANDS)
    };
    let mut waited = Duration::ZERO;
    while !has_address(listen.ip()) {
        if waited.is_zero() {
            tracing::warn!(
                "this machine does not have the address {} yet: waiting for it",
                listen.ip()
            );
        }

        if patience.is_some_and(|patience| waited >= patience) {
            bail!(
                "listen = \"{listen}\": this machine has no such address; 'ip address' lists its \
                 addresses, and 'pulsar address NEW' moves the node to one"
            );
        }

        tokio::time::sleep(POLL).await;
        waited += POLL;

        // `pulsar address` must not end this daemon, because systemd would then fail the units that
        // wait for it.
        if let Ok(new) = Settings::load(config)
            && new.listen != settings.listen
        {
            listen = new.address()?;
        }
    }

    Ok(listen)
}

/// This comes after the disks are open and their logs replayed, so that no node waits for this
/// node's copies before it has them.
async fn join_cluster(
    state: StateDir,
    settings: &Settings,
    listen: SocketAddr,
    opened: &Opened,
) -> Outcome<Arc<Running>> {
    let state = state
        .check_memory(&settings.state_dir, opened.on_disks.clone())
        .context(|| "cannot use the state directory".into())?;
    let running = launch::launch(state, listen, Some(listen.to_string()))
        .await
        .context(|| "cannot start".into())?;
    Ok(Arc::new(running))
}

/// Starts the node with the store of its small files, and tells it what the start has found.
async fn start_node(
    config: &Path,
    settings: &Settings,
    commit: &'static str,
    running: &Running,
    opened: Opened,
    inherited: (SavedLocks, Vec<ObjectId>),
    left: &Left,
) -> Outcome<(Arc<Node>, Arc<SmallFiles>)> {
    let cluster = Arc::downgrade(&running.cluster);
    let deciders = Arc::new(move || {
        cluster
            .upgrade()
            .map(|cluster| (cluster.leader(), cluster.quorums()))
            .unwrap_or_default()
    });
    sld::shell::hold::obey(settings.control.with_extension("hold"));
    node::planted::obey(settings.control.clone());
    let state_files = StateFiles::of(settings);
    let unreadable = || "cannot read what the previous daemon has left".to_owned();
    let boot_dir = state_files.this_boot().context(unreadable)?;
    let boot_id = linux::boot_id().context(unreadable)?;
    let files = SmallFiles::new(settings);
    let node = Node::start(Parts {
        cluster: running.cluster.clone(),
        deciders,
        devices: opened.devices,
        host: Arc::new(Machine {
            state_dir: settings.state_dir.clone(),
            files: files.clone(),
            boot_dir,
            boot_id,
            commit,
        }),
        mirror_options: settings.mirror_options(),
        sld_options: sld::Options {
            doubts_rotation: backing::is_in_virtual_machine(),
            ..node::cache_of(settings.cache_bytes())
        },
        between: Box::new(()),
        inherited,
    })
    .await?;

    files.report_to(&node);
    let _ = node.base.name.set(running.identity.name.clone());
    let losses = Held::all_losses(&left.held, &left.handed, &state_files).context(unreadable)?;
    loss_notes::hand_to(&node, settings, &running.identity.name, losses).await;
    for (path, why) in opened.unusable {
        node.disks.disk_failed(path, why);
    }
    crate::disks::late::open_in_background(opened.late, &node, settings, &opened.ssds);

    if let Some(unsaved) = opened.unsaved_labels {
        let state_dir = settings.state_dir.clone();
        node.spawn(files.clone().save_with(labels::FILE, move |file| {
            unsaved.save(&state_dir, |json| file.write(json))
        }));
    }

    for text in opened.moved {
        node.events().inform(Kind::Daemon, text);
    }
    for text in warnings::find(config, settings)
        .into_iter()
        .chain(crate::memory::warning(config, settings.cache_mib))
        .chain(opened.warnings)
    {
        node.events().warn(Kind::Daemon, text);
    }
    Ok((node, files))
}

/// Starts the node's tasks in the background.
fn keep_up(
    node: &Arc<Node>,
    settings: &Settings,
    running: &Running,
    ssds: Arc<Ssds>,
    files: Arc<SmallFiles>,
) {
    node.keep_up(Upkeep {
        scrub_days: settings.scrub_days,
        collect_after: Duration::from_secs(settings.gc_after_s.into()),
        probes: ProbeIntervals {
            ssd: Duration::from_secs(settings.probe_ssd_s.into()),
            hdd: Duration::from_secs(settings.probe_hdd_s.into()),
        },
    });
    // A daemon that is stopping admits no machine.
    let weak = Arc::downgrade(node);
    running.follow_date(move || weak.upgrade().map_or(u64::MAX, |node| node.base.date_s()));
    node.spawn(crate::disks::inventory::follow(Arc::downgrade(node)));
    let hardware = crate::hardware::follow(Arc::downgrade(node), settings.state_dir.clone(), ssds);
    node.spawn(async {
        hardware.await;
    });
    node.spawn(system_disk::follow(
        Arc::downgrade(node),
        settings.state_dir.clone(),
        move || Box::pin(files.clone().repeat_failed()),
    ));
    let mount_points = crate::mounts::mount_points::MountPoints::of(&settings.state_dir);
    node.spawn(mount_points.follow_fstab(Arc::downgrade(node)));
    let adapts_caches = settings.cache_mib.is_none();
    node.spawn(crate::memory::follow(Arc::downgrade(node), adapts_caches));
    node.spawn(follow_store(
        Arc::downgrade(node),
        running.store_failure.clone(),
    ));
}

fn run_hooks(commands: &Commands, running: &Running) {
    let log = commands.node.events().clone();
    let directory = hooks::directory(&commands.config);
    let cluster = running.identity.cluster_name.clone();
    let name = running.identity.name.clone();
    let services = Arc::downgrade(&commands.services);
    let troubles = Arc::new(HookTroubles::default());
    let notes = troubles
        .clone()
        .report(commands.node.clone(), directory.clone());
    commands.node.spawn(notes);
    commands.node.spawn(async move {
        hooks::follow(&log, &directory, &cluster, &name, &troubles, |event| {
            if let Kind::ServiceStarted = event.kind
                && let Some(service) = &event.service
                && let Some(services) = services.upgrade()
            {
                services.hooks_ended(service);
            }
        })
        .await;
    });
}

/// Reports when the store cannot write, and when it can again.
async fn follow_store(
    node: Weak<Node>,
    mut failure: cluster::watch::Receiver<Option<WriteFailure>>,
) {
    while failure.changed().await.is_ok() {
        let Some(node) = node.upgrade() else { return };
        node.health
            .note_store_failure(failure.borrow_and_update().clone());
    }
}

/// Adds the services to the node and its mounts. `sockets` are those of the previous daemon's
/// stores.
fn commands(
    node: &Arc<Node>,
    mounts: Arc<Mounts>,
    config: &Path,
    settings: &Settings,
    running: &Arc<Running>,
    machine: Arc<Linux>,
    ssds: Arc<Ssds>,
) -> Arc<Commands> {
    let asked = Arc::downgrade(&mounts);
    node.mounts
        .set_has_mounts(move || asked.upgrade().is_some_and(|mounts| mounts.serves_any()));
    mounts.answer_for_users();
    let searched = Arc::downgrade(&mounts);
    node.mounts
        .set_mount_search(Box::new(move |fs| searched.upgrade()?.mount_points_of(fs)));
    let listed = Arc::downgrade(&mounts);
    node.mounts.set_mounted(move || {
        listed
            .upgrade()
            .map(|mounts| mounts.list_with_volumes())
            .unwrap_or_default()
    });

    let cluster = running.identity.cluster;
    let problem_events =
        tokio::task::block_in_place(|| ProblemEvents::load(node, settings, cluster));
    let problems = problem_events.subscribe();
    let services = Services::new(node.clone(), machine.clone(), running.identity.timing);
    mounts.services.get_or_init(|| Arc::downgrade(&services));
    Arc::new(Commands {
        node: node.clone(),
        mounts,
        services,
        machine,
        history: tokio::task::block_in_place(|| History::load(node, settings, cluster)),
        charts: tokio::task::block_in_place(|| Charts::load(node, settings, cluster)),
        problem_events,
        alerts: tokio::task::block_in_place(|| Alerts::load(node, settings, cluster, problems)),
        config: config.to_path_buf(),
        stop: watch::Sender::new(false),
        shutdown: Shutdown::default(),
        running: running.clone(),
        quotas: Quotas::default(),
        snapshot_space: SnapshotSpace::default(),
        viewers: Viewers::start(node),
        volumes: Volumes::new(settings),
        ssds,
    })
}

/// The machine for the services, with the sockets that the previous daemon has handed over.
fn machine(
    node: &Arc<Node>,
    mounts: &Arc<Mounts>,
    settings: &Settings,
    address: IpAddr,
    sockets: Named,
) -> Arc<Linux> {
    let machine = consent::machine(node, mounts, settings, address, is_started_by_systemd());
    let allowed = sockets.into_iter().filter(|_| !settings.allow.is_empty());
    machine.listeners.inherit(allowed.collect());
    machine
}

/// Resumes the services and the mounts in the background, and then restarts the blocked units.
fn restore(
    commands: &Commands,
    settings: &Settings,
    Left {
        handed,
        held,
        opens,
        had_resource_groups,
    }: Left,
) -> AbortHandle {
    let mounts = commands.mounts.clone();
    let services = commands.services.clone();
    let calls = commands.node.sld().calls().clone();
    mounts.note_fd_keepers(&handed, &held);

    let blocklist = mounts.blocklist.clone();
    let restarts = units::restart_blocked(
        settings.clone(),
        move || blocklist.take_blocked_units(),
        commands.node.events().clone(),
    );
    let task = tokio::spawn(async move {
        // Programs wait in the kernel meanwhile, where nothing else can see them.
        let restoring = Box::pin(async {
            services.resume(had_resource_groups).await;
            mounts.restore(handed, opens, held).await;
        });
        let resuming = async {
            calls.watch("resume the mounts", None, restoring).await;
            restarts.await;
        };
        tokio::join!(
            resuming,
            mounts.replace_fd_keepers(),
            mounts.follow_binds(),
            mounts.watch_unmounts()
        )
    });
    task.abort_handle()
}
