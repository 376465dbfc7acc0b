//! The program `pulsar-echo`, which makes the system calls of one mount's echoes.
//!
//! A call can wait for a program's lock in the kernel, and no signal ends that wait. After a crash,
//! that program waits for the next daemon. A thread would keep the crashed one from ending.
//!
//! Invariant: the process uses its mount only between an order and its answer.

use super::orders::{Answer, Failure, Order, Socket};
use super::syscalls::PrivateMount;
use crate::mount::private::Superblock;
use linux::Device;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use rustix::io::Errno;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

pub use crate::event_state::last_echo::NAME;

/// Carries out the orders on the standard input. The standard output is a descriptor of the
/// mount's connection, and the argument is its device.
///
/// # Errors
/// If the kernel refuses the set-up.
pub fn main() -> io::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    prctl::set_name(&CString::new(NAME)?)?;

    let daemon = Socket(io::stdin().as_fd().try_clone_to_owned()?);
    let fuse = io::stdout().as_fd().try_clone_to_owned()?;
    nix::unistd::dup2_stdout(File::open("/dev/null")?)?;
    let argument = std::env::args_os().nth(1).unwrap_or_default();
    let device = argument.to_str().and_then(Device::parse);
    let superblock = Superblock::of(fuse, device);

    // The first answer says that the process has its name.
    let mut result = Ok(());
    let mut mount = None;
    while daemon.send(&Answer::Done(result)).is_ok()
        && let Ok(order) = daemon.receive()
    {
        result = obey(order, &superblock, &daemon, &mut mount);
    }
    Ok(())
}

fn obey<'a>(
    order: Order,
    superblock: &Superblock,
    daemon: &'a Socket,
    mount: &mut Option<PrivateMount<'a>>,
) -> Result<(), Failure> {
    match (order, mount.as_mut()) {
        (Order::Mount(secret), None) => {
            let made = PrivateMount::new(superblock, daemon)?;
            made.ask_for(&secret);
            *mount = Some(made);
        }
        (Order::Enter, Some(mount)) => mount.enter()?,
        (Order::Make(call, numbering), Some(mount)) => mount.make(&call, numbering)?,
        (Order::Leave, _) => *mount = None,
        _ => return Err(Errno::INVAL.into()),
    }
    Ok(())
}
