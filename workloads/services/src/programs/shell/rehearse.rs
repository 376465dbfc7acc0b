//! Tries the steps of a start without their effects: the addresses, the user, the directory, the
//! programs, and what a unit needs.
//!
//! The steps use the supervisor's own code. A shell takes the place of the program, so it sees what
//! the program would see.
//!
//! Invariant: the daemon itself never touches a mount here, because it would wait for itself.

use super::launch::{self, OWN_PROGRAM, Plan};
use super::program::judge;
use super::setup::Site;
use super::systemctl::ask_systemd;
use super::unit::Properties;
use super::{addresses, log};
use crate::machine::{Findings, Rehearsal};
use crate::spec::Spec;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, Uid, User};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// How long the search for the files may take.
const TIME_MAX: Duration = Duration::from_secs(10);
/// The limit of the output that the daemon reads.
const BYTES_MAX: u64 = 4096;
/// Takes pairs of a test and a path. Prints the number of the first pair that fails, or else the
/// owner of the directory.
const SEARCH: &str = r#"
has() {
    case $1$2 in
        -e*) test -e "$2" ;;
        */*) test -f "$2" && test -x "$2" ;;
        -c*) command -v "$2" >/dev/null ;;
        *) (set -f; IFS=:; for dir in $PATH; do has -x "${dir:-.}/$2" && exit; done; exit 1) ;;
    esac
}
at=0
while [ $# -gt 0 ]; do has "$1" "$2" || { echo "lacks $at"; exit; }; at=$((at + 1)); shift 2; done
echo "owner $(command -p stat -c %u .)"
"#;

/// A file that a start needs.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Need {
    Program(String),
    /// The first word of a line, which the shell may know by itself.
    Word(String),
    Path(String),
}

/// The results of the steps outside the mounts.
#[derive(Default)]
struct Outline {
    found: Findings,
    needs: Vec<Need>,
    user: Option<User>,
}

pub(crate) async fn run(site: &Site, rehearsal: Rehearsal) -> Option<Findings> {
    let Rehearsal {
        name,
        spec,
        lines,
        mount,
        more_mounts,
        is_fit,
        ..
    } = rehearsal;

    let own = site.address;
    let copy = spec.clone();
    let Outline {
        mut found,
        mut needs,
        user,
    } = spawn_blocking(move || outline(&copy, own, is_fit))
        .await
        .ok()?;
    if !is_fit || found.fault.is_some() {
        return Some(found);
    }

    needs.extend(
        lines
            .iter()
            .filter_map(|line| first_word(line))
            .map(|word| Need::Word(word.into())),
    );

    let names = [
        ("PULSAR_SERVICE", name.as_str()),
        ("PULSAR_NODE", &site.node),
        ("PULSAR_TERM", "0"),
    ];
    let env = names
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .chain(spec.env.clone())
        .collect();
    let plan = Plan {
        user: spec.user().into(),
        env,
        dir: spec.dir.clone(),
        mount,
        more_mounts,
        ..Plan::default()
    };

    if !needs.is_empty() || spec.dir.is_some() {
        match search(&plan, &needs).await? {
            Searched::Fault(fault) => found.fault = Some(fault),
            Searched::Owner(id) if spec.dir.is_some() => {
                found.users = spawn_blocking(move || ids(user, id)).await.ok()?;
            }
            Searched::Owner(_) | Searched::Unclear => {}
        }
    }

    if found.fault.is_none()
        && let Some(line) = &spec.check
    {
        let limit = spec.check_timeout();
        let ended = launch(&in_shell(&plan, line, Vec::new()), Stdio::null(), limit).await;
        let status = ended.map(|ended| ended.map(|(status, _)| status));
        found.check = Some(judge(status, limit));
    }

    Some(found)
}

/// The plan with a shell in the place of its program.
fn in_shell(plan: &Plan, line: &str, args: Vec<String>) -> Plan {
    Plan {
        command: [vec!["/bin/sh".into(), "-c".into(), line.into()], args].concat(),
        ..plan.clone()
    }
}

/// The result of [`SEARCH`].
enum Searched {
    /// A start would fail. The text ends a sentence about the node.
    Fault(String),
    /// All files are there, and this user owns the directory.
    Owner(u32),
    Unclear,
}

/// Looks for the files that a start needs, as the service's user. `None` if that takes too long.
async fn search(plan: &Plan, needs: &[Need]) -> Option<Searched> {
    let mut args = vec!["sh".to_owned()];
    for need in needs {
        args.extend(match need {
            Need::Program(path) => ["-x".into(), path.clone()],
            Need::Word(word) => ["-c".into(), word.clone()],
            Need::Path(path) => ["-e".into(), path.clone()],
        });
    }

    let said = match launch(&in_shell(plan, SEARCH, args), Stdio::piped(), TIME_MAX).await? {
        Ok((_, said)) => said,
        Err(error) => {
            let why = log::printable(&error.to_string());
            return Some(Searched::Fault(format!("could not start it: {why}")));
        }
    };

    let answer = said
        .trim()
        .split_once(' ')
        .and_then(|(word, number)| Some((word, number.parse::<u32>().ok()?)));
    Some(match answer {
        Some(("lacks", at)) => match needs.get(at as usize) {
            Some(Need::Program(path) | Need::Word(path)) => Searched::Fault(format!(
                "has no program {path:?} that {} can run",
                plan.user
            )),
            Some(Need::Path(path)) => Searched::Fault(format!("has no {path:?}, which it needs")),
            None => Searched::Unclear,
        },
        Some(("owner", id)) => Searched::Owner(id),
        _ => Searched::Unclear,
    })
}

/// The program of a line for the shell, if that is plain to see. Files in `/run` appear only with
/// the start.
fn first_word(line: &str) -> Option<&str> {
    let is_plain = |word: &&str| {
        word.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte))
    };
    line.split_whitespace()
        .next()
        .filter(is_plain)
        .filter(|word| !word.starts_with("/run/"))
}

/// See [`Findings::users`]. A unit that runs as root often becomes the owner of its directory. This
/// blocks.
fn ids(user: Option<User>, owner: u32) -> Option<BTreeMap<String, u32>> {
    let all = user
        .into_iter()
        .chain(User::from_uid(Uid::from_raw(owner)).ok()?);
    Some(
        all.filter(|user| !user.uid.is_root())
            .map(|user| (user.name, user.uid.as_raw()))
            .collect(),
    )
}

/// This blocks.
fn outline(spec: &Spec, own: IpAddr, is_fit: bool) -> Outline {
    let mut outline = Outline::default();
    for address in &spec.ip {
        if let Err(error) = addresses::place(std::slice::from_ref(address), own) {
            if error.kind() == io::ErrorKind::AddrInUse {
                outline.found.taken.push(address.ip);
            }
            outline
                .found
                .fault
                .get_or_insert_with(|| log::printable(&error.to_string()));
        }
    }

    if !is_fit {
        return Outline {
            found: Findings {
                fault: None,
                ..outline.found
            },
            ..Outline::default()
        };
    }

    let tools = spec.ip.iter().filter(|_| spec.hold).map(|address| {
        if address.ip.is_ipv4() {
            "iptables"
        } else {
            "ip6tables"
        }
    });
    let is_installed = |tool: &&str| {
        launch::PATH
            .split(':')
            .any(|dir| std::path::Path::new(dir).join(tool).exists())
    };

    if let Some(tool) = tools.into_iter().find(|tool| !is_installed(tool)) {
        outline
            .found
            .fault
            .get_or_insert(format!("has no {tool}, which --hold needs"));
    }

    outline
        .needs
        .extend(spec.care.more_dirs.iter().cloned().map(Need::Path));
    outline
        .needs
        .extend(spec.command.first().cloned().map(Need::Program));

    let mut user = Some(spec.user().to_owned());
    // systemd does not answer while it reloads itself, and that proves nothing.
    if let Some(Ok(unit)) = spec
        .unit
        .as_deref()
        .map(|unit| outline_unit(unit, &mut outline))
    {
        user = unit;
    }

    match user.map(|name| (User::from_name(&name), name)) {
        Some((Ok(None), name)) => {
            outline
                .found
                .fault
                .get_or_insert(format!("has no user {}", log::printable(&name)));
        }
        Some((Ok(user), _)) => outline.user = user,
        _ => {}
    }

    outline
}

/// Adds what a unit needs. Returns the name of its user, if the machine must know that.
fn outline_unit(unit: &str, outline: &mut Outline) -> io::Result<Option<String>> {
    let found = Properties::of(
        unit,
        "Id,User,DynamicUser,ExecStart,RootDirectory,RootImage,Requires,Requisite,BindsTo",
    )?;
    let required = Vec::from_iter(
        ["Requires", "Requisite", "BindsTo"]
            .into_iter()
            .flat_map(|key| found.get(key).split_whitespace()),
    );
    if !required.is_empty() {
        let text =
            ask_systemd(&[&["show", "--property", "Id,LoadState", "--"], &required[..]].concat())?;
        if let Some(other) = text
            .split("\n\n")
            .map(|part| Properties(part.into()))
            .find(|other| other.get("LoadState") != "loaded")
        {
            outline.found.fault.get_or_insert(format!(
                "has no unit {}, which {unit} requires",
                other.get("Id")
            ));
        }
    }

    if found.get("RootDirectory").is_empty() && found.get("RootImage").is_empty() {
        let program = found
            .get("ExecStart")
            .strip_prefix("{ path=")
            .and_then(|rest| rest.split(" ; ").next());
        outline
            .needs
            .extend(program.map(|path| Need::Program(path.into())));
    }

    outline.needs.extend(
        asserted_paths(found.get("Id"), &ask_systemd(&["cat", "--", unit])?)
            .into_iter()
            .map(Need::Path),
    );

    let user = found.get("User");
    Ok(
        (found.get("DynamicUser") != "yes" && user.parse::<u32>().is_err() && !user.is_empty())
            .then(|| user.into()),
    )
}

/// The paths without which a unit does not start. Those in `/run` appear only with the start.
fn asserted_paths(unit: &str, text: &str) -> Vec<String> {
    let instance = unit
        .trim_end_matches(".service")
        .split_once('@')
        .map_or("", |(_, instance)| instance);
    let mut paths = Vec::new();
    for (key, value) in text
        .lines()
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key.trim(), value.trim()))
    {
        if !["AssertPathExists", "ConditionPathExists"].contains(&key) {
            continue;
        }
        let path = value
            .replace("%i", instance)
            .replace("%I", &instance.replace('-', "/"));
        if value.is_empty() {
            paths.clear();
        } else if path.starts_with('/') && !path.starts_with("/run/") && !path.contains(['%', '\\'])
        {
            paths.push(path);
        }
    }

    paths
}

/// Runs a plan to its end, and returns its output. `None` if it takes too long. Nothing of its
/// process group survives.
async fn launch(
    plan: &Plan,
    output: Stdio,
    limit: Duration,
) -> Option<io::Result<(ExitStatus, String)>> {
    let (mut socket, theirs) = UnixStream::pair().ok()?;
    let theirs = theirs.into_std().ok()?;
    theirs.set_nonblocking(false).ok()?;
    let mut child = {
        let mut command = Command::new(OWN_PROGRAM);
        command
            .arg(launch::NAME)
            .env_remove("NOTIFY_SOCKET")
            .stdin(OwnedFd::from(theirs))
            .stdout(output)
            .stderr(Stdio::null());
        command.kill_on_drop(true).spawn().ok()?
    };

    let group = Pid::from_raw(child.id()?.cast_signed());
    let run = async {
        let mut refusal = String::new();
        let mut said = String::new();
        socket.write_all(&serde_json::to_vec(plan)?).await?;
        socket.shutdown().await?;
        (&mut socket)
            .take(BYTES_MAX)
            .read_to_string(&mut refusal)
            .await?;
        if let Some(output) = child.stdout.take() {
            output.take(BYTES_MAX).read_to_string(&mut said).await?;
        }

        let status = child.wait().await?;
        if refusal.is_empty() {
            Ok((status, said))
        } else {
            Err(io::Error::other(refusal))
        }
    };

    let ended = timeout(limit, run).await.ok();
    let _ = killpg(group, Signal::SIGKILL);

    // If a process hangs in a mount, later rehearsals must not add further ones.
    let _ = child.kill().await;
    ended
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_names_the_first_missing_file() {
        let search = |pairs: &str| {
            let output = std::process::Command::new("/bin/sh")
                .args(["-c", SEARCH, "sh"])
                .args(pairs.split(' '))
                .current_dir("/")
                .output();
            String::from_utf8(output.unwrap().stdout).unwrap()
        };
        assert!(search("-x sh -x bin/sh -e /etc").starts_with("owner "));
        assert_eq!(
            [
                "-x sh -x cd",
                "-e /etc -x /etc",
                "-x sh -x /etc/passwd",
                "-x sh -e /e*"
            ]
            .map(search),
            ["lacks 1\n"; 4]
        );

        assert_eq!(
            search("-c cd -c if -c sh -c /bin/sh -c no-such-program"),
            "lacks 4\n"
        );
        assert_eq!(
            ["a/b -c | d", "A=1 b", "! a", "$A"].map(first_word),
            [Some("a/b"), None, None, None]
        );
    }

    #[test]
    fn a_unit_needs_its_asserted_paths() {
        let text = "AssertPathExists=/old\nAssertPathExists=\nAssertPathExists=/etc/pg/%I/conf\n\
                    ConditionPathExists=!/no\n\
                    # AssertPathExists=/comment\nAssertPathExists=/run/guard\n\
                    ConditionPathExists=/%h";
        assert_eq!(
            asserted_paths("pg@15-main.service", text),
            ["/etc/pg/15/main/conf"]
        );
    }
}
