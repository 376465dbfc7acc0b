//! Generates `commands.md`, `problems.md` and `settings.md` in `docs/reference`. The tests fail if
//! a page is stale, and rewrite it with `PULSAR_BLESS=1`.

use super::{help, other_programs};
use clap::{Arg, Command};
use daemon::settings::{self, Settings};
use reports::status::ProblemCode;
use std::path::Path;

const BLESS: &str = "PULSAR_BLESS=1 cargo test -p pulsar-tools reference";
/// The end of the page of commands: what holds for all of them, and so is in no command's help.
const CONVENTIONS: &str = "
## Conventions

### Arguments

| argument | how to write it |
|---|---|
| a node | Its name, or its number from `pulsar node list`, as `4` or `n4`. If any node has a name of that form, the form counts only as a name. A reinstalled node gets a new number. |
| a user, a group, a removed volume | Its name, or else its number or ID. |
| a size | `512M`, `8G` or `1.5T`, in powers of 1024. A size is always the new total, so commands refuse `+5G`. Only `fs grow --by` adds. In a file for `pulsar apply` or an option of Docker, `+5G` means `5G`. |
| a rate | Bytes per second, as in `12M`. Commands refuse `Kb`, `Mb` and `Gb`, because these look like bits. |
| a time | `30s`, `30min`, `12h` or `7d`. `M` means minutes, but `volume retention` refuses it, because it looks like months. |

### Terminals and pipes

A pipe or a file gets the full text. A terminal gets the same sentences, but fewer details. Add
`| cat` to a command to see the full text. Sentences may change between versions, so let scripts use
`--json` and the exit codes.

| output | on a terminal |
|---|---|
| `pulsar --help` | It describes the daily commands, and only names the others. |
| `status`, `events` | They omit epochs and mirrors. `status` ends with `all is well`, or with the codes of its problems. |
| a list that is too wide | It omits UUIDs, the dates of snapshots, and empty columns. A long name gets its own line, and wide columns move below their rows. |
";

/// Escapes the characters that Markdown would take for markup.
fn plain(text: &str) -> String {
    text.chars()
        .flat_map(|c| "\\|<*_$".contains(c).then_some('\\').into_iter().chain([c]))
        .collect()
}

fn about(command: &Command) -> String {
    plain(&command.get_about().unwrap_or_default().to_string())
}

fn argument_row(arg: &Arg) -> String {
    let short = arg
        .get_long()
        .and(arg.get_short())
        .map(|short| format!("-{short}, "))
        .unwrap_or_default();
    let mut meaning = arg.get_help().unwrap_or_default().to_string();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<&str> = values
            .iter()
            .filter(|value| !value.is_hide_set())
            .map(|value| value.get_name())
            .collect();
        if !values.is_empty() {
            meaning += &format!(": {}", values.join(", "));
        }

        if let Some(default) = arg
            .get_default_values()
            .first()
            .filter(|_| !arg.is_hide_default_value_set())
        {
            meaning += &format!(" [default: {}]", default.display());
        }
    }

    format!("| `{short}{arg}` | {} |\n", plain(&meaning))
}

/// Describes a command and those below it. `inherited` names the options that the page has
/// described above.
fn section(command: &Command, level: usize, inherited: &[&str]) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let usage = command
        .clone()
        .render_usage()
        .to_string()
        .replace("Usage: ", "")
        .replace("\n       ", "\n");
    let mut text = format!(
        "\n{} {name}\n\n{}.\n\n```text\n{usage}\n```\n",
        "#".repeat(level),
        about(command)
    );
    let own = || {
        command
            .get_arguments()
            .filter(|arg| !arg.is_hide_set() && !inherited.contains(&arg.get_id().as_str()))
    };
    let rows: String = own().map(argument_row).collect();
    if !rows.is_empty() {
        text += &format!("\n| argument | meaning |\n|---|---|\n{rows}");
    }

    // The examples of a subcommand stand in its own section.
    let examples = command.get_after_help().unwrap_or_default().to_string();
    let is_own = |line: &&str| {
        let rest = line
            .strip_prefix(name)
            .map(|rest| rest.split_whitespace().next().unwrap_or_default());
        rest.is_some_and(|word| command.find_subcommand(word).is_none())
    };
    let examples: Vec<&str> = examples.lines().map(str::trim).filter(is_own).collect();
    if !examples.is_empty() {
        text += &format!("\n```sh\n{}\n```\n", examples.join("\n"));
    }

    let global = own()
        .filter(|arg| arg.is_global_set())
        .map(|arg| arg.get_id().as_str());
    let inherited: Vec<&str> = global.chain(inherited.iter().copied()).collect();
    let below = command
        .get_subcommands()
        .filter(|below| !below.is_hide_set() && below.get_name() != "help");
    text.extend(below.map(|below| section(below, level + 1, &inherited)));
    text
}

fn commands_page() -> String {
    const COMMON: [&str; 3] = ["config", "help", "version"];
    let mut pulsar = help::command();
    pulsar.build();
    let mut page = format!(
        "# Commands\n\n<!-- Generated from the program: {BLESS} -->\n\n\
         This page has the help of all commands. Each one takes `--help`, and `--config FILE` to name the node's\n\
         [settings](settings.md). The last section has [the rules for sizes, times and output](#conventions).\n\n\
         | task | commands |\n|---|---|\n"
    );
    for (group, names) in help::GROUPS {
        let links: Vec<String> = names
            .iter()
            .map(|name| format!("[{name}](#pulsar-{name})"))
            .collect();
        page += &format!("| {group} | {} |\n", links.join(", "));
    }

    for (group, names) in help::GROUPS {
        page += &format!("\n## {group}\n");
        page.extend(
            names
                .iter()
                .map(|name| section(pulsar.find_subcommand(name).unwrap(), 3, &COMMON)),
        );
    }

    page += "\n## Other programs\n\n`pulsar install` creates them as links to `pulsar`.\n";
    for mut program in other_programs() {
        program.build();
        page += &section(&program, 3, &COMMON);
    }
    page + CONVENTIONS
}

/// Each key with its default and its meaning, in the order of [`Settings`].
fn setting_rows() -> [(&'static str, String, &'static str); 22] {
    let default: Settings = toml::from_str("name = ''\nlisten = ''").unwrap();
    let value = |value: &dyn std::fmt::Debug| format!("`{value:?}`");
    let ports = settings::HTTP_PORTS;
    [
        (
            "name",
            "required".into(),
            "The node's name, unique in the cluster. To change it, remove the node and let it \
             join again.",
        ),
        (
            "listen",
            format!("required; port {}", settings::PORT),
            "The host name or address at which the other nodes reach this one, with an optional \
             `:port` for UDP and TCP.",
        ),
        (
            "state_dir",
            value(&default.state_dir),
            "The directory for the keys, and for this node's copy of the cluster's configuration.",
        ),
        (
            "control",
            value(&default.control),
            "The socket on which the daemon listens for commands.",
        ),
        (
            "cache_mib",
            "automatic".into(),
            "A fixed size for the cache of each file system, in MiB. Without it, the caches \
             [follow the idle memory](limits.md#the-block-cache).",
        ),
        (
            "disk_timeout_s",
            value(&default.disk_timeout_s),
            "Seconds that a disk may take for a request. After that, the cluster continues without \
             the disk until it answers. You cannot turn this timeout off: 0 means 1.",
        ),
        (
            "discard",
            value(&true),
            "Whether this node's disks discard (TRIM) their free space. Turn it off for virtual \
             disks that must stay fully allocated, or for faulty firmware.",
        ),
        (
            "probe_ssd_s",
            value(&default.probe_ssd_s),
            "Seconds that a disk of the class `ssd`, or an SSD with fronts, may be idle before the \
             daemon [tests it](../operate/disks.md); 0 for never.",
        ),
        (
            "probe_hdd_s",
            value(&default.probe_hdd_s),
            "The same for the class `hdd`. The daemon does not wake a drive that reports \
             standby.",
        ),
        (
            "scrub_days",
            value(&default.scrub_days),
            "Days between automatic scrubs of this node's disks; 0 for none.",
        ),
        (
            "gc_after_s",
            value(&default.gc_after_s),
            "Seconds from the last death or start of a node until garbage collection starts by \
             itself; 0 for never. Unless it is 0, it also starts after a stale copy has caught up.",
        ),
        (
            "hold_s",
            value(&default.hold_s),
            "Seconds that programs wait for the next daemon after a crash, before they lose their \
             open files; 0 for not at all.",
        ),
        (
            "shutdown_wait_s",
            value(&default.shutdown_wait_s),
            "Seconds that this machine, when it shuts down, [waits for other \
             nodes](limits.md#shutdowns) that need it and do not shut down themselves; 0 for no \
             wait at all.",
        ),
        (
            "locks_per_user",
            value(&settings::LOCKS_PER_USER),
            "File locks that each user may hold through one mount; at least 1.",
        ),
        (
            "http",
            format!(
                "127.0.0.1, the first free port from {} to {}",
                ports.start,
                ports.end - 1
            ),
            "The host name or address of the status page and the metrics, with an optional \
             `:port`; `\"off\"` for none.",
        ),
        (
            "public_quotas",
            "`false`".into(),
            "Whether the status page and the metrics show the usage and the limits of single \
             users, groups and directories. Each reader of that port then sees them.",
        ),
        (
            "allow",
            "none".into(),
            "The users that this node may run [services](../workloads/services.md) as; `\"root\"` \
             includes all. `pulsar allow` writes it, and needs no restart.",
        ),
        (
            "restart_units",
            "none".into(),
            "The systemd services that the daemon [kills and starts \
             again](../operate/troubleshooting.md) when their programs are barred after a loss of \
             data. A `*` in a name stands for any text.",
        ),
        (
            "docker_socket",
            "`\"/run/docker/plugins/pulsar.sock\"`".into(),
            "The socket of the [plugin for Docker](../workloads/docker.md). If you change \
             `control`, the default is `volumes/docker.sock` beside that socket.",
        ),
        (
            "kubelet_dir",
            "that of kubeadm, k3s, k0s or MicroK8s".into(),
            "The kubelet's directory. If you change `control`, there is no default.",
        ),
        (
            "timings",
            "none".into(),
            "Has no effect, and is only accepted so that older files stay valid. `pulsar timings` \
             sets the timings of the whole cluster.",
        ),
        (
            "disk",
            "none".into(),
            "One section `[[disk]]` for each disk, with the `path` of its device or file. `pulsar \
             disk add` writes it.",
        ),
    ]
}

fn settings_page() -> String {
    let rows: String = setting_rows()
        .map(|(key, default, meaning)| format!("| `{key}` | {default} | {meaning} |\n"))
        .concat();
    format!(
        "# Settings\n\n<!-- Generated from the program: {BLESS} -->\n\n\
         Each node has its own settings file, in TOML. `pulsar init` and `pulsar join` write it.\n\
         The daemon reads it when it starts, so run `pulsar restart` after a change.\n\
         Settings of the whole cluster, such as copies, limits and labels, have [commands](commands.md) instead.\n\n\
         ## Where the file is\n\nCommands and the daemon take the first of these:\n\n\
         1. the option `--config FILE`\n2. the environment variable `PULSAR_CONFIG`, unless it is empty\n3. `{}`\n\n\
         ## Keys\n\nPut all other keys above the first `[[disk]]`. An unknown key is an error.\n\n\
         | key | default | meaning |\n|---|---|---|\n{rows}\n## Example\n\n```toml\n{}```\n",
        settings::CONFIG_FILE,
        include_str!("../../../packaging/pulsar.toml")
    )
}

/// The start of the page of problem codes.
const PROBLEMS_INTRODUCTION: &str = "
`pulsar status` gives each problem a code that never changes, so you can use it in scripts and alerts. This page explains each code, and
`pulsar explain CODE` prints the same text on a node. [Troubleshooting](../operate/troubleshooting.md) has the longer procedures.

A *note* points out a risk that may be deliberate. It does not change the exit code, `pulsar status -x` leaves it out, and JSON lists it
under `notes`.
";

fn problems_page() -> String {
    let mut page = format!("# Problem codes\n\n<!-- Generated from the program: {BLESS} -->\n");
    page += PROBLEMS_INTRODUCTION;

    let mut codes = ProblemCode::ALL.to_vec();
    codes.sort_by_key(|code| code.info().topic);
    for section in codes.chunk_by(|a, b| a.info().topic == b.info().topic) {
        let title = section[0].info().topic.title();
        page += &format!("\n## {title}\n\n| code | meaning | what to do |\n|---|---|---|\n");
        for code in section {
            let info = code.info();
            page += &format!(
                "| `{}` | {} | {} |\n",
                code.name(),
                info.meaning,
                info.remedy
            );
        }
    }
    page
}

fn compare(name: &str, page: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../docs/reference")
        .join(name);
    if std::env::var_os("PULSAR_BLESS").is_some_and(|value| value == "1") {
        std::fs::write(&path, page).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == page,
        "docs/reference/{name} is stale; run: {BLESS}"
    );
}

#[test]
fn the_page_of_commands_is_current() {
    compare("commands.md", &commands_page());
}

#[test]
fn the_page_of_settings_is_current() {
    // Serde lists all keys when it meets an unknown one.
    let error = toml::from_str::<Settings>("unknown = 1").unwrap_err();
    let keys: Vec<&str> = error.message().split('`').skip(3).step_by(2).collect();
    assert_eq!(keys, setting_rows().map(|(key, ..)| key));
    compare("settings.md", &settings_page());
}

#[test]
fn the_page_of_problems_is_current() {
    compare("problems.md", &problems_page());
}
