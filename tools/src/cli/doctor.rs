//! `pulsar doctor`: collects facts about this node into one text file, which the user can read
//! before sending it.
//!
//! Invariants:
//! - The report holds no keys, join tokens or contents of files.
//! - The command touches no mount, and continues after a source fails. So it also works on a broken
//!   node.

use super::DaemonChoice;
use clap::Args;
use daemon::settings::Settings;
use daemon::{process, warnings};
use failure::{Context, Outcome};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

#[derive(Clone, Debug, Args)]
pub(super) struct DoctorArgs {
    /// The new file for the report, or - for standard output [default: pulsar-doctor-TIME.txt]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
}

const OWN_COMMANDS: [&str; 6] = [
    "--version",
    "status",
    "status --json",
    "events --all",
    "scrub status",
    "top -n 1",
];
const SYSTEM_COMMANDS: [&str; 9] = [
    "uname -a",
    "date --utc",
    "cat /etc/os-release /proc/loadavg /proc/meminfo",
    "grep pulsarfs /proc/self/mountinfo /etc/fstab",
    "ip -brief address",
    "lsblk --output NAME,SIZE,TYPE,ROTA,MODEL",
    "systemctl show pulsard --property ActiveState,UnitFileState,FragmentPath,NRestarts,Result",
    "journalctl --unit pulsard --lines 5000 --output short-iso",
    "journalctl --dmesg --priority err --lines 200 --output short-iso",
];
/// Every join token begins like this.
const TOKEN: &str = "pulsar-join-";

pub(super) fn run(place: &DaemonChoice, args: &DoctorArgs) -> Outcome<u8> {
    let config = place.config_file();
    let settings = Settings::load(&config);
    if place.named().is_some() && !config.exists() {
        return settings.map(|_| 0);
    }

    let mut warnings = settings.as_ref().map_or_else(
        |e| vec![e.to_string()],
        |settings| warnings::find(&config, settings),
    );
    warnings.extend(super::install::updatedb::warning());
    for warning in &warnings {
        tell!("warning: {warning}");
    }

    let report = hide_tokens(
        &(section("warnings", &warnings.join("\n")) + &collect(&config, settings.ok())?),
    );
    let default = || {
        format!(
            "pulsar-doctor-{}.txt",
            cluster::shell::clock::unix_seconds()
        )
        .into()
    };
    let path = args.output.clone().unwrap_or_else(default);
    if path == Path::new("-") {
        say_verbatim!("{report}");
        return Ok(0);
    }

    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let written = file.and_then(|mut file| file.write_all(report.as_bytes()));
    written.context(|| {
        format!(
            "cannot create {} (name another file with --output)",
            path.display()
        )
    })?;
    say!(
        "The report is in {}. It holds no keys, join tokens or contents of your files.",
        path.display()
    );
    say!("It names machines, addresses and some files, so read it before you send it.");
    Ok(0)
}

fn collect(config: &Path, settings: Option<Settings>) -> Outcome<String> {
    let program =
        std::env::current_exe().context(|| "cannot find the path of this program".into())?;
    let mut report = String::new();
    for line in OWN_COMMANDS {
        report += &capture(
            &format!("pulsar {line}"),
            limited()
                .arg(&program)
                .arg("--config")
                .arg(config)
                .args(line.split(' ')),
        );
    }

    if let Some(settings) = settings {
        // The file itself stays out, because its comments can hold anything.
        report += &section(
            "settings",
            &toml::to_string(&settings).unwrap_or_else(|e| e.to_string()),
        );

        let disks = settings.disks.iter().map(|disk| &disk.path);
        report += &capture(
            "state and disks",
            limited()
                .args(["ls", "-lsL", "--"])
                .arg(&settings.state_dir)
                .args(disks),
        );
        report += &capture(
            "free space",
            limited()
                .args(["stat", "--file-system", "--"])
                .arg(&settings.state_dir),
        );
        report += &capture(
            "pulsard.log",
            limited()
                .args(["tail", "-n", "5000", "--"])
                .arg(process::log_file(&settings)),
        );
    }

    report.extend(SYSTEM_COMMANDS.map(|line| capture(line, limited().args(line.split(' ')))));
    Ok(report)
}

/// A command that runs its arguments for at most ten seconds.
fn limited() -> Command {
    let mut command = Command::new("timeout");
    command.args(["-s", "KILL", "10"]);
    command
}

fn capture(title: &str, command: &mut Command) -> String {
    match command.output() {
        Ok(output) => {
            let title = if output.status.success() {
                title.into()
            } else {
                format!("{title} ({})", output.status)
            };
            section(
                &title,
                &String::from_utf8_lossy(&[output.stdout, output.stderr].concat()),
            )
        }
        Err(e) => section(title, &format!("cannot run timeout(1): {e}")),
    }
}

fn section(title: &str, text: &str) -> String {
    format!("==== {title}\n{}\n\n", text.trim_end())
}

/// The daemon logs no token, but a hook may print one into the log.
fn hide_tokens(text: &str) -> String {
    let mut parts = text.split(TOKEN);
    let first = parts.next();
    let rest = parts.map(|part| {
        part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_')
    });
    first
        .into_iter()
        .chain(rest)
        .collect::<Vec<_>>()
        .join("[join token]")
}
