//! The daemon's side of the process `pulsar-echo` (`program`).
//!
//! Invariants:
//! - The mount state names the process before its first order.
//! - It makes calls only in a mount that has passed the challenge, and only with plain names.
//! - The daemon withdraws the id after the process has ended, and reaps it afterwards. So no
//!   program gets an id that counts as the echo's.

use super::Refusal;
use super::orders::{Answer, Failure, Order, Socket};
use super::program::NAME;
use super::syscalls::ATTRIBUTE;
use crate::event_state::call::{Call, Entry, random};
use crate::event_state::echoes::{Echoes, Turn};
use crate::mount_state::{LastEcho, MountState, Numbers};
use linux::Device;
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

/// The process ends with this value, or with the thread that has started it.
pub(super) struct EchoProcess<'a> {
    child: Child,
    socket: Socket,
    turn: Turn<'a>,
    numbers: Numbers,
}

/// A private mount whose requests from the process reach the `Responder`.
pub(super) struct ProvenMount<'a>(&'a EchoProcess<'a>);

impl<'a> EchoProcess<'a> {
    pub(super) fn start(
        fuse: OwnedFd,
        device: Option<Device>,
        echoes: &'a Echoes,
        mount_state: &MountState,
    ) -> Result<Self, Failure> {
        let (socket, Socket(theirs)) = Socket::pair()?;
        // This path leads to the running program, even if an upgrade has replaced its file.
        let child = Command::new("/proc/self/exe")
            .arg0(NAME)
            .args(device.map(|device| device.to_string()))
            .current_dir("/")
            .stdin(theirs)
            .stdout(fuse)
            .spawn()?;
        let process = EchoProcess {
            turn: echoes.take_turn(child.id()),
            child,
            socket,
            numbers: mount_state.numbers().clone(),
        };

        process.await_result()?;
        LastEcho::note(mount_state, process.child.id())?;
        Ok(process)
    }

    /// Each mount needs its proof, because a new connection can get the device of an old one.
    pub(super) fn mount(&self) -> Result<ProvenMount<'_>, Failure> {
        let secret = format!("{ATTRIBUTE}.{:x}", random());
        let mut mounted = Ok(());
        let ask = || mounted = self.order(&Order::Mount(secret.clone()));
        let has_passed = self.turn.challenge(secret.as_bytes(), ask);
        mounted?;
        if !has_passed {
            self.order(&Order::Leave)?;
            return Err(Failure::Refused(Refusal::Unrecognised));
        }

        let mount = ProvenMount(self);
        self.order(&Order::Enter)?;
        Ok(mount)
    }

    fn order(&self, order: &Order) -> Result<(), Failure> {
        self.socket.send(order)?;
        self.await_result()
    }

    fn await_result(&self) -> Result<(), Failure> {
        loop {
            match self.socket.receive()? {
                Answer::Done(result) => return result,
                Answer::CachedSize(size) => self.turn.note_cached_size(size),
            }
            self.socket.send(&Order::Continue)?;
        }
    }
}

impl Drop for EchoProcess<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let id = Pid::from_child(&self.child);
        let keeps_id = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let _ = retry_on_intr(|| waitid(WaitId::Pid(id), keeps_id));

        self.turn.withdraw();
        let _ = self.child.wait();
    }
}

impl ProvenMount<'_> {
    pub(super) fn run(&self, call: &Call) -> Result<(), Failure> {
        if !call.entries().iter().all(Entry::is_plain) {
            return Err(Errno::INVAL.into());
        }

        let numbering = self.0.numbers.numbering();
        let make = || self.0.order(&Order::Make(call.clone(), numbering));
        let result = self.0.turn.run(call, make);
        result.unwrap_or(Err(Errno::TXTBSY.into()))
    }
}

impl Drop for ProvenMount<'_> {
    fn drop(&mut self) {
        let _ = self.0.order(&Order::Leave);
    }
}
