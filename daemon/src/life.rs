//! The daemon's process from its start to its end: settings, log, signals, and the order in which the parts start and stop.

use crate::address::has_address;
use crate::commands::Commands;
use crate::consent;
use crate::control::server::Server;
use crate::disks::open::open_all;
use crate::hooks;
use crate::host::Machine;
use crate::monitor;
use crate::mounts::holder::MountHolders;
use crate::mounts::{Held, Mounts, descriptors, loss_notes, restart};
use crate::process::{Process, pid_files};
use crate::settings::Settings;
use crate::warnings;
use crate::watchdog;
use cluster::Cluster;
use cluster::raft::Quorum;
use cluster::shell::driver::ClusterNode;
use cluster::shell::{launch, state};
use node::failure::{Context, Failure, Outcome};
use node::report::events::Kind;
use node::{Node, Parts, RECORD_FILE, Upkeep};
use services::Services;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing_subscriber::EnvFilter;

/// How long this machine's address may be missing if a command starts the daemon. Its user then sees the error.
const FOR_COMMANDS: Duration = Duration::from_secs(5);
/// The polling interval.
const POLL: Duration = Duration::from_millis(250);
/// The exit code after a panic, as usual in Rust.
const EXIT_PANIC: i32 = 101;
/// The same score as in the systemd unit.
const OOM_SCORE: &str = "-900";
/// How long a clean shutdown may take after its last write. Acknowledged data is safe in any case.
const END_IDLE_MAX: Duration = Duration::from_secs(16);
/// How long it may take while its writes advance.
const END_TIME_MAX: Duration = Duration::from_secs(270);
/// How long others must wait before they kill a daemon that stops. The systemd unit has the same time.
pub const STOP_TIME_MAX: Duration = Duration::from_secs(300);
/// How long hooks and other nodes get to hear of a loss before the daemon exits.
const LAST_NEWS_MAX: Duration = Duration::from_secs(4);
/// How long closing the connections may take.
const FAREWELL_MAX: Duration = Duration::from_secs(3);

/// Runs the daemon until a signal or a command stops it. `before_threads` can move it into a namespace.
///
/// # Errors
/// If it cannot start, or the cluster's state on this machine can no longer be written.
pub fn run(config: &Path, detached: bool, commit: &'static str, before_threads: impl FnOnce() -> Outcome<()>) -> Outcome<()> {
    descriptors::close_strays();
    let inherited = restart::inherit();
    prepare_for_pressure();
    if detached {
        // This fails only if the process leads a group already. Then it is detached anyway.
        let _ = nix::unistd::setsid();
    }
    before_threads()?;
    // After a broken invariant, the daemon must not continue with half-changed state. It exits, and the other nodes continue.
    // An abort could hang, because a core dump waits for threads that wait for this process's own mounts.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if cluster::shell::integrity::is_checking() {
            return;
        }
        report(panic);
        std::process::exit(EXIT_PANIC);
    }));
    let settings = Settings::load(config)?;
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    // The logger drops a line if its file system is full. Reporting that to the same file would panic.
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false);
    log.log_internal_errors(false).init();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("pulsard")
        .build()
        .context(|| "cannot start".into())?;
    if is_started_by_systemd() {
        watchdog::start(runtime.handle()).context(|| "cannot start".into())?;
    }
    let ended = runtime.block_on(live(config, settings, commit, inherited));
    // Threads that hang in a system call must not keep the process alive.
    runtime.shutdown_timeout(Duration::from_secs(2));
    ended
}

/// Keeps the daemon running when memory is short. The kernel then writes back what programs wrote through the daemon, to free
/// memory. Must be called before any thread starts.
fn prepare_for_pressure() {
    // With this, the daemon's own allocations do not wait for such a write-back (prctl(2), PR_SET_IO_FLUSHER).
    if let Err(e) = rustix::process::configure_io_flusher_behavior(true) {
        // `eprintln!` would panic if the log's file system were full.
        let _ = writeln!(std::io::stderr(), "pulsard: cannot set PR_SET_IO_FLUSHER ({e}); pulsard may hang when memory is short");
    }
    // If the kernel killed the daemon, all programs would lose their mounts. A score that was set on purpose stays.
    let score = "/proc/self/oom_score_adj";
    if std::fs::read_to_string(score).is_ok_and(|now| now.trim() == "0") {
        let _ = std::fs::write(score, OOM_SCORE);
    }
}

/// Waits until this machine has the address to listen on. After a power failure, machines start before the network switches
/// between them, and have no address until the switches run. With `has_holders`, the daemon gives up in any case. The holders then
/// limit the time that programs wait, and systemd starts the next daemon, which reads the settings again.
async fn wait_for_address(listen: SocketAddr, has_holders: bool) -> Outcome<()> {
    let patience = if is_started_by_systemd() && !has_holders { None } else { Some(FOR_COMMANDS) };
    let mut waited = Duration::ZERO;
    while !has_address(listen.ip()) {
        if waited.is_zero() {
            tracing::warn!("this machine does not have the address {} yet: waiting for it", listen.ip());
        }
        if patience.is_some_and(|patience| waited >= patience) {
            let text = format!("listen = \"{listen}\": this machine has no such address; 'ip address' lists its addresses");
            return Err(Failure::new(text));
        }
        tokio::time::sleep(POLL).await;
        waited += POLL;
    }
    Ok(())
}

/// Returns when this node is in the majority.
async fn is_in_majority(cluster: &dyn Cluster) {
    while !cluster.lease_valid() {
        tokio::time::sleep(POLL).await;
    }
}

/// Returns when this node has left its cluster, which then needs neither its disks nor its vote.
async fn has_left(node: &Node, cluster: &ClusterNode) {
    node.has_left().await;
    let votes = |quorums: &[Quorum]| quorums.is_empty() || quorums.iter().any(|quorum| quorum.nodes.contains(&cluster.local()));
    while votes(&cluster.quorums()) {
        tokio::time::sleep(POLL).await;
    }
}

/// Whether systemd started the daemon. If so, it can wait, and no user would retry.
fn is_started_by_systemd() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Reports when the state directory runs out of space, and when it has space again.
async fn follow_room(node: Weak<Node>, mut lacks_room: cluster::watch::Receiver<Option<String>>) {
    while lacks_room.changed().await.is_ok() {
        let Some(node) = node.upgrade() else { return };
        node.state_lacks_room(lacks_room.borrow_and_update().clone());
    }
}

async fn live(
    config: &Path,
    settings: Settings,
    commit: &'static str,
    inherited: std::io::Result<restart::Inherited>,
) -> Outcome<()> {
    let mut terminate = signal(SignalKind::terminate()).context(|| "cannot set up signal handling".into())?;
    let mut interrupt = signal(SignalKind::interrupt()).context(|| "cannot set up signal handling".into())?;
    // Closing the terminal must not stop the daemon.
    let mut hangup = signal(SignalKind::hangup()).context(|| "cannot set up signal handling".into())?;

    let failed_handover = inherited.as_ref().err().map(|e| format!("cannot take over the previous daemon's mounts: {e}"));
    let restart::Inherited { locks, opens, mounts: handed, sockets } = inherited.unwrap_or_default();
    let (had_locks, had_seats) = (locks.objects().next().is_some(), services::has_seats(&locks));

    // The lock of the state directory keeps a second daemon out.
    let state = state::open(&settings.state_dir).context(|| "cannot use the state directory".into())?;
    let pid_files = pid_files(&settings);
    for file in &pid_files {
        match Process::this().write(file) {
            Ok(()) => break,
            Err(e) => tracing::warn!("cannot write the process ID to {}: {e}", file.display()),
        }
    }
    let holders = MountHolders::of(&settings);
    let cluster_id = state.identity.cluster;
    let listen = settings.address()?;

    let (held, opened) = tokio::select! {
        biased;
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
        opened = async {
            // This wait can be endless, and `hold_s` counts only until the daemon has found the holders.
            wait_for_address(listen, holders.exist()).await?;
            let held = tokio::task::block_in_place(|| Held::find(&holders, &handed));
            let opened = open_all(&settings, cluster_id, !handed.is_empty() || !held.is_empty()).await;
            Outcome::Ok((held, opened))
        } => opened?,
    };
    let open_files = opens.values().flat_map(fs::ops::Opens::objects).chain(held.iter().flat_map(Held::open_files)).collect();
    let seen = opened.devices.iter().map(|device| device.disk.epoch()).max().unwrap_or_default();
    let state = state
        .check_memory(&settings.state_dir, seen, opened.config.as_ref())
        .context(|| "cannot use the state directory".into())?;
    // This comes after the disks are open and their logs replayed, so that no node waits for this node's copies before it has
    // them.
    let running = Arc::new(launch::launch(state, listen, Some(listen.to_string())).await.context(|| "cannot start".into())?);
    let deciders = {
        let cluster = Arc::downgrade(&running.cluster);
        Arc::new(move || cluster.upgrade().map(|cluster| (cluster.leader(), cluster.quorums())).unwrap_or_default())
    };
    let node = Node::start(Parts {
        cluster: running.cluster.clone(),
        deciders,
        devices: opened.devices,
        host: Arc::new(Machine::new(&settings.state_dir, commit)),
        mirror_options: settings.mirror_options(),
        sld_options: node::cache_of(settings.cache_bytes()),
        between: |mirrors| mirrors,
        inherited: (locks, open_files),
    })
    .await?;
    loss_notes::hand_to(&node, &settings, &running.identity.name, held.iter().filter_map(Held::loss).collect()).await;
    for (path, why) in opened.unusable {
        node.disk_failed(path, why);
    }
    for text in opened.moved {
        node.events().add(Kind::Daemon, false, text);
    }
    for text in warnings::find(config, &settings).into_iter().chain(opened.warnings) {
        node.events().add(Kind::Daemon, true, text);
    }
    node.keep_up(Upkeep { scrub_days: settings.scrub_days, collect_after: Duration::from_secs(settings.gc_after_s.into()) });
    node.spawn({
        let (log, directory) = (node.events().clone(), hooks::directory(config));
        let (cluster, name) = (running.identity.cluster_name.clone(), running.identity.name.clone());
        async move { hooks::follow(&log, &directory, &cluster, &name).await }
    });
    let lacks_room = running.lacks_room.clone();
    node.spawn(follow_room(Arc::downgrade(&node), lacks_room));
    let mounts = Mounts::new(node.clone(), &settings, holders);
    let (stop, mut stopped) = watch::channel(false);
    let join_tokens = {
        let running = running.clone();
        Arc::new(move |valid, uses| -> cluster::BoxFuture<'static, Outcome<String>> {
            let running = running.clone();
            Box::pin(async move {
                let token = running.token(valid, uses).await;
                Ok(token.context(|| "cannot create a join token".into())?.print())
            })
        })
    };
    let listed = Arc::downgrade(&mounts);
    node.set_mounted(move || listed.upgrade().map(|mounts| mounts.list()).unwrap_or_default());
    let machine = consent::machine(&node, &mounts, &settings, listen.ip(), is_started_by_systemd());
    machine.listeners.inherit(sockets.into_iter().filter(|_| !settings.allow.is_empty()).collect());
    let services = Services::new(node.clone(), machine.clone(), running.identity.timing);
    let commands = Arc::new(Commands {
        node: node.clone(),
        mounts: mounts.clone(),
        services: services.clone(),
        machine,
        config: config.to_path_buf(),
        stop,
        join_tokens,
    });
    let server = Server::bind(&settings.control)?;
    monitor::start(&commands, &settings);
    let mut failure = running.cluster.failure();
    let mut removed = running.transport.removed();
    node.events().add(Kind::Daemon, false, format!("pulsard started, version {} (commit {commit})", env!("CARGO_PKG_VERSION")));
    // From now on the daemon accepts mount requests. If systemd started the daemon, it waits for this message.
    if let Err(e) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!("cannot tell systemd that pulsard is ready: {e}");
    }

    failed_handover.into_iter().for_each(|text| mounts.note_failed_handover(text));
    mounts.note_holders(&handed, &held);
    let restore = tokio::spawn({
        let (mounts, services, calls) = (mounts.clone(), services.clone(), node.sld().calls().clone());
        async move {
            // Programs wait in the kernel meanwhile, where nothing else can see them.
            let restoring = Box::pin(async {
                services.resume(had_seats).await;
                mounts.restore(handed, opens, had_locks, held).await;
            });
            let restoring = calls.watch("resume the mounts", restoring);
            tokio::join!(restoring, mounts.replace_holders())
        }
    });
    node.spawn(commands.clone().follow_leavers());
    node.spawn(commands.clone().follow_replicas());
    let serving = server.run(commands.clone());
    tokio::pin!(serving);
    let mut left = false;
    let ended = loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => break Ok(()),
            _ = interrupt.recv() => {
                // The unit uses this signal for restarts only.
                if is_started_by_systemd() {
                    let Err(e) = commands.leave_to_systemd().await;
                    tracing::warn!("programs lose their open files in this restart: {e}");
                }
                break Ok(());
            }
            _ = stopped.wait_for(|s| *s) => break Ok(()),
            () = has_left(&node, &running.cluster) => {
                left = true;
                break Ok(());
            }
            _ = removed.wait_for(|removed| *removed) => {
                tracing::warn!("this node was removed from its cluster while it was offline ('pulsar node remove')");
                left = true;
                break Ok(());
            }
            _ = failure.wait_for(Option::is_some) => {
                let why = failure.borrow().clone().unwrap_or_default();
                break Err(Failure::new(format!("cannot use the cluster's state on this machine: {why}")));
            }
            _ = hangup.recv() => {}
            () = &mut serving => break Err(Failure::new("the control socket failed")),
        }
    };
    restore.abort();
    node.events().add(Kind::Daemon, false, "pulsard is stopping");
    let began = running.cluster.now();
    services.close().await;
    let time_left = END_TIME_MAX.saturating_sub(running.cluster.now().since(began));
    let written = node.written();
    let end = async {
        node.begin_end();
        tokio::select! {
            biased;
            () = is_in_majority(&*running.cluster) => {}
            () = written.is_stuck() => {}
        }
        mounts.stop().await;
        node.take_leave().await;
        tokio::select! {
            biased;
            () = node.flush() => {}
            () = written.is_stuck() => {}
        }
        node.close_disks().await;
    };
    let has_ended = tokio::select! {
        biased;
        () = end => true,
        _ = tokio::time::timeout(time_left, node.writes_stand_still(END_IDLE_MAX)) => false,
    };
    if !has_ended {
        tracing::warn!("the clean shutdown took too long, and pulsard stops without finishing it; acknowledged data is safe");
    }
    let told = *node.events().newest().borrow();
    let has_lost = written.tell_lost(&node).await;
    loss_notes::save_at_last(&node, &settings).await;
    // Until here, the holders would have told of a crash during the last flush.
    // After a failed start, they keep the mounts for the next daemon.
    if ended.is_ok() || mounts.leave_untouched().await.is_none() {
        mounts.holders.dismiss();
    }
    if has_lost {
        let (news, directory, identity) = (node.events().since(told), hooks::directory(config), &running.identity);
        let hooks = hooks::tell(&news, &directory, &identity.cluster_name, &identity.name);
        let others = async { running.cluster.lease_valid() && node.share_losses().await };
        let _ = tokio::time::timeout(LAST_NEWS_MAX, async { tokio::join!(hooks, others) }).await;
    }
    if left {
        // The connections close after this, and only then does the cluster consider this node gone.
        put_aside(config, &settings)?;
    }
    if tokio::time::timeout(FAREWELL_MAX, running.shutdown()).await.is_err() {
        tracing::warn!("the connections did not close in time, and pulsard stops without waiting for them");
    }
    for file in &pid_files {
        let _ = std::fs::remove_file(file);
    }
    ended
}

/// Moves the settings and the state of this node aside. It has left its cluster, and must not start again.
fn put_aside(config: &Path, settings: &Settings) -> Outcome<()> {
    let state = state::put_aside(&settings.state_dir).context(|| "cannot move this node's state aside".into())?;
    // The machine may join another cluster, where these node ids mean other nodes.
    let _ = std::fs::rename(settings.state_dir.join(RECORD_FILE), state.join(RECORD_FILE));
    let mut name = config.as_os_str().to_owned();
    name.push(".removed");
    std::fs::rename(config, &name).context(|| format!("cannot rename {}", config.display()))?;
    tracing::info!("this node has left its cluster; its settings are in {}, its state in {}", name.display(), state.display());
    Ok(())
}
