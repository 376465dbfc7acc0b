//! `pulsar-share`: the command, the reload and the check of a service with shares.
//!
//! At the start it gets the mounts from the daemon, enters a mount namespace with the server's
//! files, and becomes the server. The daemon removes the mounts when this process has ended, and
//! the files end with the namespace. So nothing is left behind, however the server ends.

use super::settings::{
    self, FILES, GRACE_S, HOME, LEASE_S, PRIVATE, SETTINGS, STATE, STATE_NUMBER, WORK,
};
use super::{CONTROL_VARIABLE, needs, nfs, smb};
use crate::name::Name;
use crate::programs::shell::errors::{failed, printed_by};
use crate::shares::ServerPlan;
use crate::spec::{Accounts, Protocol, Share};
use crate::store::SHARES_NAME;
use core::net::IpAddr;
use failure::Outcome;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, User};
use reports::borders::{Border, BorderOrder, SharedDirectory};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Lists the shares that the server has got last.
const SERVED: &str = "served.json";
/// Ganesha ends an expired grace period in a task that runs twice in each lease.
const GRACE_LAG_S: u32 = LEASE_S.div_ceil(2);
/// The pause between two attempts of a reload.
const RETRY: Duration = Duration::from_millis(250);
const NOTHING: Option<&str> = None;

/// What the helper asks of its daemon. Each answer is a text.
#[derive(Debug)]
pub enum ShareRequest {
    /// See [`crate::admin::Order::PlanServer`].
    Plan(Name),
    /// Make or change a server's mount.
    Border(BorderOrder),
}

/// Sends a request to the daemon with this control socket.
pub type AskDaemon = fn(&Path, ShareRequest) -> Outcome<String>;

struct Daemon {
    control: PathBuf,
    ask: AskDaemon,
}

fn variable(name: &str) -> io::Result<String> {
    std::env::var(name).map_err(|_| io::Error::other(format!("{name} is not set")))
}

impl Daemon {
    fn new(ask: AskDaemon) -> io::Result<Daemon> {
        let control = variable(CONTROL_VARIABLE)?.into();
        Ok(Daemon { control, ask })
    }

    fn ask(&self, request: ShareRequest) -> io::Result<String> {
        (self.ask)(&self.control, request).map_err(|error| io::Error::other(error.message))
    }

    fn plan(&self) -> io::Result<ServerPlan> {
        let name = variable("PULSAR_SERVICE")?.parse();
        let request = ShareRequest::Plan(name.map_err(io::Error::other)?);
        Ok(serde_json::from_str(&self.ask(request)?)?)
    }

    /// Returns the path of a new mount, which ends with this process.
    fn open(&self, service: String, border: Border, grace_s: u32) -> io::Result<String> {
        self.ask(ShareRequest::Border(BorderOrder::Open {
            service,
            border,
            server_pid: std::process::id(),
            grace_s,
        }))
    }
}

/// Runs the helper with the arguments after its name.
///
/// # Errors
/// If a step fails. A start returns only then.
pub fn share_helper(args: &[&str], ask: AskDaemon) -> io::Result<()> {
    let address = |text: &str| text.parse().map_err(io::Error::other);
    match args {
        ["start"] => start(&Daemon::new(ask)?),
        ["reload"] => reload(&Daemon::new(ask)?),
        ["check", "nfs", ip] => check(Protocol::Nfs, address(ip)?),
        ["check", "smb", ip] => check(Protocol::Smb, address(ip)?),
        _ => Err(io::Error::other("only a supervisor runs this")),
    }
}

fn entries(shares: &[Share]) -> Vec<SharedDirectory> {
    let entry = |share: &Share| SharedDirectory {
        number: share.number.into(),
        directory: share.directory.id,
        is_read_only: share.read_only,
    };
    shares.iter().map(entry).collect()
}

fn home(name: &str) -> PathBuf {
    Path::new(HOME).join(name)
}

fn start(daemon: &Daemon) -> io::Result<()> {
    let plan = daemon.plan()?;
    let server = &plan.server;
    if let Some(lack) = needs::lack(server.protocol, server.ip) {
        return Err(io::Error::other(format!("this node {lack}")));
    }

    let mut mounts = Vec::new();
    let mut grace_s = 0;
    if let Some(directory) = plan.state_root {
        // Ganesha syncs no record of a client. This kind of mount does that for it.
        let border = Border {
            fs: SHARES_NAME.into(),
            protocol: Protocol::Smb,
            shares: vec![SharedDirectory {
                number: STATE_NUMBER.into(),
                directory,
                is_read_only: false,
            }],
        };
        let state = daemon.open(server.name.part(1).to_string(), border, 0)?;
        let records = PathBuf::from(format!("{state}/{STATE_NUMBER}/{}", server.name));
        fs::create_dir_all(&records).map_err(failed(format!("cannot write to {SHARES_NAME}")))?;
        if has_client(&records)? {
            grace_s = GRACE_S + GRACE_LAG_S;
        }
        mounts.push((state, STATE));
    }

    let border = Border {
        fs: plan.fs.clone(),
        protocol: server.protocol,
        shares: entries(&server.shares),
    };
    let files = daemon.open(server.name.to_string(), border, grace_s)?;
    mounts.push((files, FILES));
    enter_home(&mounts).map_err(failed(format!("cannot prepare {HOME}")))?;

    if server.protocol == Protocol::Smb {
        let path = home(PRIVATE).join("MACHINE.SID");
        replace(&path, &settings::machine_sid(server))?;
    }
    write_settings(&plan)?;
    replace(&home(SERVED), &serde_json::to_string(&server.shares)?)?;

    let (program, args) = settings::command(server.protocol);
    // The name of Ganesha on the system's bus belongs to the distribution's unit.
    let error = Command::new(program)
        .args(args.split(' '))
        .env("DBUS_SYSTEM_BUS_ADDRESS", format!("unix:path={HOME}/none"))
        .exec();
    Err(failed(format!("cannot run {program}"))(error))
}

/// Whether Ganesha has the record of a client. Its versions differ in the levels above those.
fn has_client(dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let is_level = ["v4recov", "v4old"].contains(&&*name) || name.starts_with("node");
        if !is_level || has_client(&entry.path())? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Gives this process a directory of its own in memory, with these mounts below it. Samba works
/// under the ids of its users, who cannot reach the daemon's place of a mount.
fn enter_home(mounts: &[(String, &str)]) -> io::Result<()> {
    fs::create_dir_all(HOME)?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    let follow_only = MsFlags::MS_REC | MsFlags::MS_SLAVE;
    mount(NOTHING, "/", NOTHING, follow_only, NOTHING)?;
    let harmless = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(
        Some("tmpfs"),
        HOME,
        Some("tmpfs"),
        harmless,
        Some("mode=755"),
    )?;

    fs::create_dir(home(WORK))?;
    DirBuilder::new().mode(0o700).create(home(PRIVATE))?;
    for (source, name) in mounts {
        let place = home(name);
        fs::create_dir(&place)?;
        mount(Some(&**source), &place, NOTHING, MsFlags::MS_BIND, NOTHING)?;
    }
    drop_other_mounts()
}

/// Unless the machine's mounts are shared, as systemd makes them, no unmount would reach the copies
/// in this namespace. They would keep their file systems in use for as long as the server runs.
fn drop_other_mounts() -> io::Result<()> {
    let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
    for copy in linux::mounts::of_pulsar()? {
        if !copy.dir.starts_with(HOME) {
            // It fails for a mount that has gone with the one above it.
            let _ = umount2(&copy.dir, flags);
        }
    }
    Ok(())
}

/// A server that reads the file meanwhile finds the old text or the new one.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let draft = path.with_extension("new");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let written = options
        .open(&draft)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .and_then(|()| fs::rename(&draft, path));
    written.map_err(failed(format!("cannot write {}", path.display())))
}

/// Samba finds a user's id by the name alone. Where this node has given that name another id, the
/// user would get somebody else's files. Samba itself refuses a user whom the node does not know.
fn admissible(accounts: &Accounts) -> Accounts {
    let mut admitted = accounts.clone();
    admitted.retain(|name, account| {
        let own = User::from_name(&name.to_string()).ok().flatten();
        let Some(other) = own.filter(|own| own.uid.as_raw() != account.uid) else {
            return true;
        };
        eprintln!(
            "{name} cannot log in, because this node has the id {} for that user, and not {}; \
             correct that, and run 'pulsar share passwd {name}' again",
            other.uid, account.uid
        );
        false
    });
    admitted
}

fn write_settings(plan: &ServerPlan) -> io::Result<()> {
    if plan.server.protocol == Protocol::Smb {
        let path = home(PRIVATE).join("smbpasswd");
        replace(&path, &settings::passwords(&admissible(&plan.accounts)))?;
    }
    replace(&home(SETTINGS), &settings::text(&plan.server))
}

fn reload(daemon: &Daemon) -> io::Result<()> {
    // A server that has not begun will ask for the newest plan itself.
    let Ok(pid) = variable("MAINPID") else {
        return Ok(());
    };
    let pid = Pid::from_raw(pid.parse().map_err(io::Error::other)?);

    // The supervisor ends a wait that takes too long.
    let mut told = String::new();
    let plan = loop {
        match update_mount(daemon) {
            Ok(plan) => break plan,
            Err(error) if error.to_string() == told => {}
            Err(error) => {
                told = error.to_string();
                eprintln!("the reload waits: {told}");
            }
        }
        std::thread::sleep(RETRY);
    };

    // A thread can change its namespace only if it shares its root with no other one.
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    unshare(CloneFlags::CLONE_FS)?;
    setns(namespace, CloneFlags::CLONE_NEWNS)?;
    write_settings(&plan)?;

    let server = &plan.server;
    match server.protocol {
        Protocol::Nfs => kill(pid, Signal::SIGHUP)?,
        Protocol::Smb => reload_samba(&server.shares)?,
    }
    replace(&home(SERVED), &serde_json::to_string(&server.shares)?)
}

/// Fails while the daemon restarts, and while the server starts, when a SIGHUP would kill it.
fn update_mount(daemon: &Daemon) -> io::Result<ServerPlan> {
    let plan = daemon.plan()?;
    let server = &plan.server;
    check(server.protocol, server.ip)?;
    daemon.ask(ShareRequest::Border(BorderOrder::Update {
        service: server.name.to_string(),
        shares: entries(&server.shares),
    }))?;
    Ok(plan)
}

/// A connection keeps the settings with which it has begun, so it must end with them.
fn reload_samba(shares: &[Share]) -> io::Result<()> {
    let tell = |message: &[&str]| {
        let mut command = Command::new("smbcontrol");
        command.arg("-s").arg(home(SETTINGS)).arg("smbd");
        printed_by("smbcontrol", command.args(message).output()?)
    };
    tell(&["reload-config"])?;

    let served: Vec<Share> = serde_json::from_slice(&fs::read(home(SERVED))?)?;
    for old in served.iter().filter(|old| !shares.contains(old)) {
        tell(&["close-share", old.name.as_str()])?;
    }
    Ok(())
}

/// Succeeds if the server answers. It needs no file for that, so a slow disk restarts nothing.
fn check(protocol: Protocol, ip: IpAddr) -> io::Result<()> {
    let answered = linux::runtime::single_threaded()?.block_on(async {
        match protocol {
            Protocol::Nfs => nfs::ping(&mut nfs::connect(ip).await?).await,
            Protocol::Smb => smb::Session::open(ip).await.map(drop),
        }
    });
    answered.map_err(failed("the server does not answer"))
}
