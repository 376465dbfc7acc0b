//! The file servers on Linux.
//!
//! - `helper` starts, reloads and checks a server, and `settings` has the text of its files.
//! - `needs` finds out whether this machine could run one.
//! - `nfs` and `smb` ask a server for its shares.

pub(crate) mod helper;
pub(crate) mod needs;
mod nfs;
mod settings;
mod smb;

use crate::machine::FileServer;
use crate::messages::Member;
use crate::name::Name;
use crate::programs::shell::launch::OWN_PROGRAM;
use crate::spec::Protocol;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::timeout;

/// The first argument of the helper.
pub const SHARE_HELPER: &str = "pulsar-share";
/// The variable that gives the helper its daemon's socket.
const CONTROL_VARIABLE: &str = "PULSAR_SHARE_CONTROL";
/// This program in a line for the shell, whose parent is the supervisor.
const PROGRAM_IN_LINE: &str = "/proc/$PPID/exe";
/// The pause between two checks. Each one starts some processes.
const CHECK_PAUSE: Duration = Duration::from_secs(5);
/// How long a server may take to answer for all its shares.
const PROBE_TIME_MAX: Duration = Duration::from_secs(5);

/// Turns a service with shares into an ordinary command. `control` is the daemon's socket.
pub(crate) fn describe(member: &mut Member, control: &str) {
    let Some(FileServer { protocol, ip, .. }) = FileServer::of(&member.name, &member.spec) else {
        return;
    };

    let helper = format!("exec {PROGRAM_IN_LINE} {SHARE_HELPER}");
    let spec = &mut member.spec;
    spec.shares.clear();
    spec.command = [OWN_PROGRAM, SHARE_HELPER, "start"].map(Into::into).into();
    spec.env.insert(CONTROL_VARIABLE.into(), control.into());
    spec.care.reload = Some(format!("{helper} reload"));
    if spec.check.is_none() {
        spec.check = Some(format!("{helper} check {protocol} {ip}"));
        spec.care.check_every = Some(CHECK_PAUSE);
    }
}

/// Says why a server does not serve some of its shares.
pub(crate) async fn probe(server: FileServer) -> BTreeMap<Name, String> {
    let names = Vec::from_iter(server.shares.iter().map(|share| &share.name));
    let mut answers = Vec::new();
    let ask = async {
        match server.protocol {
            Protocol::Nfs => {
                let mut stream = nfs::connect(server.ip).await?;
                for name in &names {
                    answers.push(nfs::refusal(&mut stream, name).await?);
                }
            }
            Protocol::Smb => {
                let mut session = smb::Session::open(server.ip).await?;
                for name in &names {
                    answers.push(session.refusal(name).await?);
                }
            }
        }
        io::Result::Ok(())
    };

    let asked = timeout(PROBE_TIME_MAX, ask).await;
    if let Err(error) = asked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        let why = format!("its server does not answer: {error}");
        answers.resize(names.len(), Some(why));
    }
    let answers = names.into_iter().zip(answers);
    answers
        .filter_map(|(name, refusal)| Some((name.clone(), refusal?)))
        .collect()
}
