//! `pulsar-holder`, the *descriptor keeper*: a small process for each mount, which keeps the
//! kernel's connection open if the daemon crashes or stops.
//!
//! The keeper gets the `MountFds` from the daemon: the descriptor of /dev/fuse, the mount state,
//! and a label. It then sleeps until the daemon's end of their socket closes. The next daemon finds
//! the keeper's socket in a directory, connects, and gets the same descriptors. It sends `TAKE`
//! when it can serve the mount, and the keeper sleeps again.
//!
//! In a planned restart the next daemon inherits the daemon's end of the socket, so the keeper
//! continues to sleep. If that daemon fails to start, the socket closes as in a crash. Otherwise
//! the daemon replaces the keeper before it takes the mount's first request.
//!
//! systemd's descriptor store cannot replace the keeper. Threads of a crashed daemon may wait for
//! their own mount, and the process ends only when they get an answer.
//!
//! Invariants:
//! - Either the keeper or a daemon reads the mount's requests, never both.
//! - After a crash, programs wait for a limited time. Then, or after a stop, the mount is
//!   *unserved*: the keeper answers with `ENOTCONN` until a daemon comes, or the mount is gone.
//! - A keeper shares the daemon's descriptor, so a crash fails no request by itself. If programs
//!   cannot wait, the keeper lists the inner mounts (`covers`), and then closes that descriptor.
//! - A keeper kills a file server before it answers any request of that server's mount.
//! - The keeper of an unserved mount leaves a note of the changes that are lost.
//! - A keeper leaves a list of the units that have got `EIO` from it. They may have failed before
//!   the next daemon could see them.
//! - A keeper may be older than the daemon, so the messages between it and the next daemon never
//!   change.
//!
//! Excludes: the mount state, and which requests wait (`fuse`).

use super::covers;
use super::loss_notes::Note;
use super::state_files::StateFiles;
use crate::mounts::{Remembered, borders};
use crate::process::Process;
use crate::settings::Settings;
use crate::units::{self, BlockedUnits};
use cluster::shell::clock::{BootClock, Clock};
use fuse::{HeldRequests, MountState};
use linux::look::{self, IfKnown, patiently};
use linux::socket::{self, short_path};
use nix::sys::signal::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The name of the process. It must not contain "pulsard", or `pkill pulsard` would end the
/// descriptor keepers as well.
pub const NAME: &str = "pulsar-holder";

const TAKE: u8 = b'T';
/// A keeper's answer. One from before 1.0.0-rc.2 sends another byte.
const DONE: u8 = b'U';
/// The daemon needs the descriptor keeper no more.
const RELEASE: u8 = b'R';
/// How often the descriptor keeper looks at its sockets and at the waiting threads while the mount
/// has no daemon.
const TICK: Duration = Duration::from_millis(20);
/// How long a crashed daemon may take to end before the descriptor keeper fails the requests that
/// may keep it alive.
const EXIT_MAX: Duration = Duration::from_secs(5);
/// How long a daemon waits for a descriptor keeper's answer.
const ANSWER_MAX: Duration = Duration::from_secs(20);

/// Everything that the next daemon needs of a mount.
pub(crate) struct MountFds {
    pub fuse: OwnedFd,
    pub mount_state: OwnedFd,
    /// Describes the mount. The descriptor keeper does not interpret it.
    pub label: Vec<u8>,
}

impl MountFds {
    fn send(&self, mut socket: &UnixStream) -> io::Result<()> {
        socket::send(socket, b"F", Some(self.fuse.as_fd()))?;
        socket::send(socket, b"L", Some(self.mount_state.as_fd()))?;
        socket.write_all(&[&(self.label.len() as u32).to_le_bytes(), &self.label[..]].concat())
    }

    fn receive(mut socket: &UnixStream) -> io::Result<MountFds> {
        let descriptor = || {
            match socket::receive(socket, &mut [0])? {
                (0, _) => Err(io::Error::from(ErrorKind::UnexpectedEof)),
                // The kernel delivers the byte alone if this process may have no more descriptors.
                (_, mut fds) => fds.pop().ok_or(nix::errno::Errno::EMFILE.into()),
            }
        };
        let fuse = descriptor()?;
        let mount_state = descriptor()?;
        let mut length = [0; 4];

        socket.read_exact(&mut length)?;
        let mut label = vec![0; u32::from_le_bytes(length) as usize];
        socket.read_exact(&mut label)?;
        Ok(MountFds {
            fuse,
            mount_state,
            label,
        })
    }
}

/// The descriptor keepers of one node. The name of each socket identifies its process.
#[derive(Clone, Debug)]
pub struct FdKeepers {
    directory: PathBuf,
    patience_s: u32,
    state_dir: PathBuf,
    state_files: StateFiles,
}

/// A daemon's connection to a descriptor keeper. When it closes, the keeper assumes a crash.
pub(crate) struct FdKeeper {
    socket: UnixStream,
    process: Process,
}

/// The name of a descriptor keeper's socket.
fn name_of(Process { pid, started }: Process) -> String {
    format!("{pid}-{started}")
}

/// The file beside a descriptor keeper's socket that lists the units which have got `EIO`.
fn list_of(socket: &Path) -> PathBuf {
    socket.with_extension("units")
}

/// The file beside a descriptor keeper's socket that exists while its mount is unserved.
fn unserved_mark_of(socket: &Path) -> PathBuf {
    socket.with_extension("unserved")
}

/// The file beside a descriptor keeper's socket that lists the inner mounts at its daemon's end.
fn covers_of(socket: &Path) -> PathBuf {
    socket.with_extension("covers")
}

/// Whether programs wait for the next daemon after a crash, and keep their open files.
fn waits(patience_s: u32, mount_state: &MountState) -> bool {
    patience_s > 0 && mount_state.can_resend()
}

fn named(name: &str) -> Option<Process> {
    let (pid, started) = name.split_once('-')?;
    Some(Process {
        pid: pid.parse().ok()?,
        started: started.parse().ok()?,
    })
}

fn process_of(socket: &UnixStream) -> Option<Process> {
    Process::with_pid(
        nix::sys::socket::getsockopt(socket, nix::sys::socket::sockopt::PeerCredentials)
            .ok()?
            .pid(),
    )
    .if_known()
}

impl FdKeepers {
    /// The descriptor keepers of the node with these settings.
    pub fn of(settings: &Settings) -> FdKeepers {
        let directory = settings.control.with_extension("holders");
        FdKeepers {
            directory,
            patience_s: settings.hold_s,
            state_dir: settings.state_dir.clone(),
            state_files: StateFiles::of(settings),
        }
    }

    /// Whether the programs of a mount wait for the next daemon after a crash.
    pub(crate) fn let_programs_wait(&self, mount_state: &MountState) -> bool {
        waits(self.patience_s, mount_state)
    }

    /// Starts a descriptor keeper, which has no mount until [`FdKeeper::give`].
    pub(crate) fn start(&self) -> io::Result<FdKeeper> {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;

        let (socket, theirs) = UnixStream::pair()?;
        // This path leads to the running program, even if an upgrade has replaced its file.
        Command::new("/proc/self/exe")
            .arg0(NAME)
            .arg(std::path::absolute(&self.directory)?)
            .arg(self.patience_s.to_string())
            .arg(std::path::absolute(&self.state_dir)?)
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .status()?;

        let mut pid = [0; 4];
        socket.set_read_timeout(Some(ANSWER_MAX))?;
        (&socket).read_exact(&mut pid).map_err(silent)?;
        let process = patiently(|| Process::with_pid(i32::from_ne_bytes(pid)))?
            .ok_or_else(|| silent(ErrorKind::NotFound.into()))?;
        Ok(FdKeeper { socket, process })
    }

    fn sockets(&self) -> io::Result<Vec<(PathBuf, Process)>> {
        let entries = patiently(|| look::list(&self.directory))?.into_iter();
        let sockets =
            entries.filter_map(|entry| Some((entry.path(), named(entry.file_name().to_str()?)?)));
        Ok(sockets.collect())
    }

    /// The processes of the descriptor keepers. Some may have ended.
    pub(super) fn processes(&self) -> io::Result<impl Iterator<Item = Process>> {
        Ok(self.sockets()?.into_iter().map(|(_, process)| process))
    }

    /// Connects to the descriptor keepers that a crashed daemon has left. Their mounts wait until
    /// this process takes them, or ends. This process is connected to the `inherited` ones already.
    pub(crate) fn find(&self, inherited: &[Process]) -> io::Result<Vec<(FdKeeper, MountFds)>> {
        let connect = |path: &Path, process| {
            let (short, _directory) = short_path(path)?;
            let socket = UnixStream::connect(short)?;
            socket.set_read_timeout(Some(ANSWER_MAX))?;
            MountFds::receive(&socket).map(|mount_fds| (FdKeeper { socket, process }, mount_fds))
        };

        let mut found = Vec::new();
        for (path, process) in self.sockets()? {
            if inherited.contains(&process) {
                continue;
            }
            match patiently(|| connect(&path, process)) {
                Ok(connected) => found.push(connected),
                // That is no fault of the keeper.
                Err(error) if look::is_shortage(&error) => return Err(error),
                Err(_) => end(&path, process),
            }
        }
        Ok(found)
    }

    /// Whether programs may wait in a descriptor keeper for the next daemon.
    pub(crate) fn have_waiting_programs(&self) -> bool {
        let lets_wait = |(path, process): &(PathBuf, Process)| {
            !process.has_ended() && !unserved_mark_of(path).exists()
        };
        self.sockets().map_or(true, |all| all.iter().any(lets_wait))
    }

    /// False if the next daemon would surely not find this descriptor keeper.
    pub(crate) fn has(&self, fd_keeper: &FdKeeper) -> bool {
        let socket = self.directory.join(name_of(fd_keeper.process));
        !fd_keeper.process.has_ended() && !look::is_absent(&socket)
    }

    /// The units that have got `EIO` from a descriptor keeper, each with the time. Call this after
    /// [`FdKeeper::take`].
    pub(crate) fn take_refused_units(&self, fd_keeper: Process) -> BTreeMap<String, Duration> {
        let list = list_of(&self.directory.join(name_of(fd_keeper)));
        let units = patiently(|| std::fs::read(&list))
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let _ = std::fs::remove_file(list);
        units.unwrap_or_default()
    }

    /// The file of [`covers::save`], which need not exist.
    pub(in crate::mounts) fn list_of_covers(&self, fd_keeper: Process) -> PathBuf {
        covers_of(&self.directory.join(name_of(fd_keeper)))
    }

    /// Ends one descriptor keeper. Call this before its socket closes, or it would begin to read
    /// the mount's requests.
    pub(crate) fn retire(&self, fd_keeper: Process) {
        end(&self.directory.join(name_of(fd_keeper)), fd_keeper);
    }

    /// Ends the wait of programs, while no daemon runs. Leaves a note of each loss that the mount
    /// states show.
    ///
    /// # Errors
    /// If a note cannot be written. The wait ends nevertheless.
    pub fn give_up(&self) -> io::Result<()> {
        let mut alive = BTreeSet::new();
        let mut noted = Ok(());
        for (fd_keeper, mount_fds) in self.find(&[])? {
            let mount_state = MountState::open(mount_fds.mount_state.as_fd());
            alive.extend(mount_state.ok().and_then(|mount_state| mount_state.id()));
            noted = noted.and(self.end_wait(&fd_keeper, &mount_fds));
        }

        for note in self.state_files.losses(&alive)? {
            noted = noted.and(note.leave(&self.state_dir));
        }
        noted
    }

    /// Makes the mount of a descriptor keeper unserved. The keeper sees that when the connection to
    /// it closes.
    fn end_wait(&self, fd_keeper: &FdKeeper, mount_fds: &MountFds) -> io::Result<()> {
        let can_stay = fd_keeper.take().is_ok();
        let noted = Note::of(mount_fds).map_or(Ok(()), |note| note.leave(&self.state_dir));
        match MountState::open(mount_fds.mount_state.as_fd()) {
            Ok(mount_state) if can_stay => mount_state.leave_unserved(false),
            _ => self.retire(fd_keeper.process),
        }
        noted
    }

    /// The daemon stops. The descriptor keepers of its `served` mounts stay, and so do those that
    /// it has `awaited`. The mounts of all others are gone.
    pub(crate) fn leave(&self, served: &[Process], awaited: &[Process]) -> io::Result<()> {
        for (path, process) in self.sockets()? {
            if !served.contains(&process) && !awaited.contains(&process) {
                end(&path, process);
            }
        }
        for (fd_keeper, mount_fds) in self.find(served)? {
            // The descriptor keeper tries a failed note again.
            let _ = self.end_wait(&fd_keeper, &mount_fds);
        }
        Ok(())
    }

    /// Ends all descriptor keepers. The connections of mounts without a daemon end with them.
    pub fn dismiss(&self) {
        let sockets = self.sockets();
        if let Err(error) = &sockets {
            tracing::warn!("cannot list {}: {error}", self.directory.display());
        }
        for (path, process) in sockets.unwrap_or_default() {
            end(&path, process);
        }
        let _ = std::fs::remove_dir(&self.directory);
    }
}

fn end(socket: &Path, process: Process) {
    let _ = process.signal(Signal::SIGKILL);
    remove_files(socket);
}

fn remove_files(socket: &Path) {
    let _ = std::fs::remove_file(covers_of(socket));
    let _ = std::fs::remove_file(list_of(socket));
    let _ = std::fs::remove_file(unserved_mark_of(socket));
    let _ = std::fs::remove_file(socket);
}

fn silent(error: io::Error) -> io::Error {
    io::Error::other(format!("{NAME} does not answer: {error}"))
}

impl FdKeeper {
    /// The descriptor keeper's name and a copy of the connection, for the next daemon.
    pub(crate) fn share(&self) -> io::Result<(String, OwnedFd)> {
        Ok((name_of(self.process), self.socket.try_clone()?.into()))
    }

    /// The descriptor keeper that the previous daemon has shared.
    pub(crate) fn inherit(name: &str, socket: OwnedFd) -> Option<FdKeeper> {
        Some(FdKeeper {
            socket: socket.into(),
            process: named(name)?,
        })
    }

    /// Gives a new descriptor keeper a mount that this process serves. Blocks until the keeper is
    /// ready.
    pub(crate) fn give(&self, mount_fds: &MountFds) -> io::Result<()> {
        mount_fds.send(&self.socket)?;
        self.await_answer()
    }

    fn await_answer(&self) -> io::Result<()> {
        self.socket.set_read_timeout(Some(ANSWER_MAX))?;
        let mut answer = [0];
        (&self.socket).read_exact(&mut answer).map_err(silent)?;
        if answer != [DONE] {
            return Err(io::Error::other(format!(
                "its {NAME} is too old for this version"
            )));
        }
        Ok(())
    }

    /// Blocks until the descriptor keeper has stopped reading the mount's requests and writing its
    /// mount state.
    pub(crate) fn take(&self) -> io::Result<()> {
        (&self.socket).write_all(&[TAKE])?;
        self.await_answer()
    }

    /// Tells the descriptor keeper that its mount is gone, and has lost nothing.
    pub(crate) fn release(self) {
        let _ = (&self.socket).write_all(&[RELEASE]);
    }

    pub(crate) fn process(&self) -> Process {
        self.process
    }
}

/// The program `pulsar-holder DIRECTORY SECONDS STATE_DIR`. Its standard input is the socket to the
/// daemon.
pub fn main() -> io::Result<()> {
    let mut args = std::env::args_os().skip(1);
    let directory = args.next();
    let seconds = args.next().and_then(|text| text.to_str()?.parse().ok());
    let state_dir = args.next().map(PathBuf::from);
    let Some(((directory, seconds), state_dir)) = directory.zip(seconds).zip(state_dir) else {
        return Err(io::Error::other("only pulsard starts this program"));
    };

    // The daemon then has no child to wait for, and signals to its process group miss the
    // descriptor keeper.
    nix::unistd::daemon(false, true)?;
    nix::sys::prctl::set_name(&std::ffi::CString::new(NAME)?)?;
    let daemon = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let process = Process::this()?;
    (&daemon).write_all(&process.pid.to_ne_bytes())?;

    let mount_fds = MountFds::receive(&daemon)?;
    let path = Path::new(&directory).join(name_of(process));
    let listener = short_path(&path).and_then(|(short, _directory)| UnixListener::bind(short))?;
    listener.set_nonblocking(true)?;

    let mut holding = Holding {
        mount_fds,
        listener,
        path: &path,
        patience_s: seconds,
        state_dir,
    };
    let held = holding.run(daemon);

    // The socket stays until the note exists, so a daemon that starts now finds one of them.
    if held.is_err() {
        holding.leave_note();
    }

    remove_files(&path);
    match held {
        // The mount is gone.
        Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) => Ok(()),
        held => held,
    }
}

/// The state of the descriptor keeper's process.
struct Holding<'a> {
    mount_fds: MountFds,
    listener: UnixListener,
    path: &'a Path,
    patience_s: u32,
    state_dir: PathBuf,
}

impl Holding<'_> {
    fn run(&mut self, mut daemon: UnixStream) -> io::Result<()> {
        let mut shares_descriptor = true;
        let mut suspects = BTreeSet::new();
        loop {
            let process = process_of(&daemon);
            // A daemon that is gone already shows as the end of the socket.
            let _ = daemon.write_all(&[DONE]);
            let mut heard = Vec::new();
            let _ = daemon.read_to_end(&mut heard);
            if heard.ends_with(&[RELEASE]) {
                return Ok(());
            }

            self.kill_file_server();
            self.check_socket()?;

            let MountFds {
                fuse, mount_state, ..
            } = &mut self.mount_fds;
            let waits = waits(self.patience_s, &MountState::open(mount_state.as_fd())?);
            if !waits && shares_descriptor {
                covers::save(covers_of(self.path))?;
                *fuse = fuse::another_descriptor(fuse)?;
                shares_descriptor = false;
            }

            let mut held_requests = HeldRequests::open(fuse, mount_state, &suspects, waits)?;
            let mut refused = BlockedUnits::default();
            daemon = self.wait(&mut held_requests, process, &mut refused)?;
            if !refused.units.is_empty() {
                // The mount matters more than the restarts of units.
                let _ = std::fs::write(list_of(self.path), serde_json::to_vec(&refused.units)?);
            }
            let _ = std::fs::remove_file(unserved_mark_of(self.path));
            suspects = held_requests.close()?;
        }
    }

    /// A file server would pass this keeper's answers on to its clients, who should wait for the
    /// next server instead. Its supervisor kills it too, but may come too late.
    fn kill_file_server(&self) {
        if let Ok(mounted) = serde_json::from_slice::<Remembered>(&self.mount_fds.label)
            && mounted.source().has_border
            && let Err(failure) = borders::kill_server(&mounted.dir)
        {
            let _ = writeln!(io::stderr(), "{NAME}: {failure}");
        }
    }

    /// Without its socket, no daemon could find this descriptor keeper.
    fn check_socket(&self) -> io::Result<()> {
        if !look::is_absent(self.path) {
            return Ok(());
        }
        let path = self.path.display();
        Err(io::Error::other(format!(
            "{path} is gone, so the connection of its mount ends"
        )))
    }

    /// Leaves a note of the loss that has no record yet, if any. Returns whether that has worked.
    fn leave_note(&self) -> bool {
        let left = Note::of(&self.mount_fds).map_or(Ok(()), |note| note.leave(&self.state_dir));
        if let Err(error) = &left {
            let what =
                "the end of pulsard has lost data, and the state directory takes no note of it";
            let _ = writeln!(std::io::stderr(), "{NAME}: {what}: {error}");
        }
        left.is_ok()
    }

    /// Tends the requests until a daemon takes the mount. Time does not count while a daemon is
    /// connected.
    fn wait(
        &self,
        held_requests: &mut HeldRequests,
        mut crashed: Option<Process>,
        refused: &mut BlockedUnits,
    ) -> io::Result<UnixStream> {
        let clock = BootClock::default();
        let mut next = None::<UnixStream>;
        let mut waited = Duration::ZERO;

        loop {
            self.check_socket()?;
            if waited.as_secs() >= self.patience_s.into() && !held_requests.is_refusing() {
                held_requests.give_up();
            }

            // A connected daemon records the losses itself.
            if next.is_none()
                && let Some(mount_state) = held_requests.take_loss()
            {
                let _ = std::fs::write(unserved_mark_of(self.path), "");
                if self.leave_note() {
                    mount_state.note_recorded(mount_state.unsaved().into_keys());
                }
            }

            held_requests.release_signalled();
            let began = clock.now();
            while clock.waited_since(began) < TICK {
                held_requests.listen(TICK)?;
                let groups = held_requests.take_refused_groups();
                for unit in groups.iter().filter_map(|group| units::unit_of(group)) {
                    refused.add_at(unit, units::now());
                }
            }

            if next.is_none() {
                next = self.greet();
            }
            match next.take() {
                Some(mut daemon) => match daemon.read(&mut [0]) {
                    Ok(1) => return daemon.set_nonblocking(false).map(|()| daemon),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => next = Some(daemon),
                    _ => {}
                },
                None => waited += clock.waited_since(began),
            }

            if crashed
                .take_if(|_| waited >= EXIT_MAX)
                .is_some_and(|daemon| !daemon.has_ended())
            {
                held_requests.clear();
            }
        }
    }

    /// Sends the mount's descriptors to a daemon that has connected.
    fn greet(&self) -> Option<UnixStream> {
        let (daemon, _) = self.listener.accept().ok()?;
        self.mount_fds
            .send(&daemon)
            .and_then(|()| daemon.set_nonblocking(true))
            .ok()
            .map(|()| daemon)
    }
}
