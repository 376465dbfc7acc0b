//! `pulsar-cell`: the parent of a program that can be checkpointed (see [`crate::messages::shim`]).
//!
//! The first process only makes a namespace of processes, and waits. Its child is process 1 there,
//! and does the work in one thread. The program's ids begin at 1,000. So CRIU's own processes never
//! take one of them during a restore.
//!
//! Standard output is a socket to the supervisor. The supervisor shuts it down to ask for the end,
//! and reads the shim's last message from it.

use crate::checkpoints::shell::{keep, last_words, trial};
use crate::programs::shell::shim::{NAME, Role, command, plan};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use std::io;

pub(super) fn main() -> io::Result<()> {
    let mut plan = plan()?;
    nix::sys::prctl::set_name(c"pulsar-cell")?;
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    if std::process::id() != 1 {
        close_inherited()?;
        let entered = unshare(CloneFlags::CLONE_NEWPID)
            .map_err(io::Error::from)
            .and_then(|()| command(NAME, &plan)?.status());
        return entered.map(drop).or_else(|error| {
            last_words(&format!("cannot have a namespace of processes: {error}"))
        });
    }

    let ended = match plan.shim.take() {
        Some(Role::Keep(address, every, rules)) => {
            keep::run(&address, &plan, every, rules.as_ref())
        }
        Some(Role::Member(address)) => crate::troupes::shell::run(&address, plan),
        Some(Role::Trial) | None => trial::run(plan),
    };
    ended.or_else(|error| last_words(&error.to_string()))
}

/// Closes what the daemon's own parent has left open, because CRIU would find that in the program.
/// Call this before any `open`.
fn close_inherited() -> io::Result<()> {
    for fd in linux::procfs::descriptors()?
        .into_iter()
        .filter(|fd| *fd > 2)
    {
        let _ = nix::unistd::close(fd);
    }
    Ok(())
}
