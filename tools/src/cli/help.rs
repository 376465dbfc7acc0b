//! The parts of the help that clap cannot derive: the groups of the commands, their examples, a tip
//! after `pulsar dev`, and the layout on a terminal.

use super::Cli;
use crate::show::fit::wrap;
use crate::show::terminal::Stream;
use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory};
use std::fmt::Write;

/// Each visible command is in one group.
pub(super) const GROUPS: [(&str, &[&str]); 13] = [
    ("Try it", &["dev"]),
    (
        "Set up",
        &[
            "install",
            "init",
            "token",
            "join",
            "mkfs",
            "mount",
            "uninstall",
        ],
    ),
    ("Run this node", &["start", "restart", "stop", "sync"]),
    (
        "Watch",
        &[
            "status", "explain", "alert", "events", "history", "top", "locks", "losses",
        ],
    ),
    (
        "Change the cluster",
        &[
            "node", "disk", "fs", "heal", "balance", "priority", "address", "timings", "shutdown",
        ],
    ),
    ("Take snapshots", &["snapshot"]),
    ("Limit space", &["quota", "du"]),
    ("Serve other machines", &["share"]),
    ("Serve containers", &["kubernetes", "docker", "volume"]),
    ("Copy to another site", &["replicate", "send", "receive"]),
    ("Run services", &["allow", "ha", "kv", "troupe", "apply"]),
    ("Check and repair", &["scrub", "fsck", "gc"]),
    (
        "Get out of trouble",
        &["doctor", "proceed", "recover", "salvage", "debug"],
    ),
];

/// The commands that the help on a terminal describes. It only names the others.
const DAILY: [(&str, &str); 15] = [
    (
        "dev",
        "Try a whole cluster on this machine: 'pulsar dev up'",
    ),
    (
        "init",
        "Create a cluster, with this machine as its first node",
    ),
    ("join", "Make this machine a node of a cluster"),
    ("mkfs", "Create a file system"),
    ("mount", "Mount a file system"),
    ("status", "Show whether the data is safe, and what to do"),
    ("top", "Show the busiest programs, and what they wait for"),
    ("node", "List, label, drain or remove nodes"),
    ("disk", "List, add, replace or remove disks"),
    ("fs", "List, change or delete file systems"),
    ("snapshot", "Create, schedule or restore snapshots"),
    ("quota", "Limit the space of directories, users and groups"),
    (
        "replicate",
        "Keep a copy at another site, or fail over to it",
    ),
    (
        "volume",
        "List, resize or restore the volumes of containers",
    ),
    ("ha", "Run services with failover to another node"),
];
/// A user of a file system can do without these.
const FURTHER_TOOLS: [&str; 6] = ["share", "apply", "kv", "troupe", "shutdown", "debug"];
const MORE_HELP: &str =
    "'pulsar COMMAND --help' has examples. 'pulsar --help | less' describes all.";

/// Command lines with their effects. The help of a command shows those that begin with its name.
const EXAMPLES: &[(&str, &str)] = &[
    ("dev up", "three nodes, mounted at pulsar-dev/n1 to n3"),
    (
        "dev up --nodes 5 --netns",
        "five nodes with a network that you can cut",
    ),
    ("dev on 1 events --follow", "watch the cluster from n1"),
    (
        "dev on n2 fs set dev copies=3",
        "change the cluster from n2",
    ),
    (
        "dev exec 3 -- curl 10.77.0.80",
        "reach a service from the network of n3",
    ),
    ("dev kill 2", "lose a machine"),
    ("dev start 2", "bring it back"),
    ("dev cut 3 --from 1", "break the path between two nodes"),
    ("dev heal 3", "reconnect a node"),
    ("dev down", "remove the cluster with its data"),
    ("install --dry-run", "list the files that it would write"),
    (
        "init --disk /dev/sdb --start",
        "make this machine the first node",
    ),
    (
        "token --valid 1h --uses 1",
        "admit one machine within an hour",
    ),
    ("token revoke --all", "admit no more machines"),
    (
        "join --disk /dev/sdb --start",
        "add this machine with one disk",
    ),
    (
        "mkfs data",
        "two copies, and space from the pool as it fills",
    ),
    (
        "mkfs data --copies 3 --size 2T",
        "three copies, and at most 2 TiB",
    ),
    ("mkfs data spread=rack", "copies in different racks"),
    ("mkfs db --class ssd", "only on SSDs"),
    (
        "mkfs media --class hdd --structures ssd",
        "data on HDDs, metadata on SSDs",
    ),
    (
        "alert add mailto:root",
        "mail each problem through sendmail",
    ),
    (
        "alert add https://ntfy.example.org/TOPIC",
        "post each problem to a webhook",
    ),
    (
        "alert add --ping https://watch.example.org/ID",
        "let an outside service notice a dead cluster",
    ),
    ("alert test", "check that each node can deliver"),
    (
        "alert mute fs_filling archive",
        "this file system is meant to be full",
    ),
    ("alert mute all --for 2h", "no alerts during a maintenance"),
    ("mount data /mnt/data -o ro", "mount it for reading only"),
    ("mount data:/app /srv/app", "mount only one directory"),
    ("uninstall --dry-run", "list the files that it would remove"),
    ("start", "start the daemon, which restores its mounts"),
    ("restart", "apply new settings, or run a new version"),
    ("stop --unmount", "stop the daemon, and remove its mounts"),
    (
        "shutdown --yes",
        "power off all machines, without a question",
    ),
    ("sync", "return when this node's writes are on the disks"),
    ("status", "the whole report"),
    ("status -x", "only problems, with an exit code for scripts"),
    (
        "explain node_down",
        "what the problem means, and what to do",
    ),
    ("events --follow", "print events as they happen"),
    (
        "history --since 12h",
        "what happened last night, and who did it",
    ),
    ("history -n 20", "the newest 20 entries"),
    ("top --all", "the busiest programs of the whole cluster"),
    ("top --sort flushes", "find out who calls fsync most"),
    ("top -d 10 -n 1", "one report about the next ten seconds"),
    ("locks", "find the process that others wait for"),
    ("losses", "list the files that have lost data"),
    (
        "losses ack",
        "clear the problem after you have restored them",
    ),
    ("node list", "names, numbers and labels"),
    ("node label n1 rack=a", "say which rack a node is in"),
    ("node label n1 rack=", "remove that label"),
    (
        "node standby n2",
        "move its services away before maintenance",
    ),
    ("node drain n3 --dry-run", "show which copies would move"),
    ("node remove n3", "move its copies, and then remove it"),
    ("disk list", "numbers, space and errors"),
    ("disk add /dev/sdc", "add a device of this node"),
    ("disk add /srv/disk.img:100G", "create a file, and add it"),
    (
        "disk replace d2 /dev/sdd",
        "give the copies of a failed disk to a new one",
    ),
    ("disk grow d2", "use the new space of an enlarged disk"),
    ("disk set d2 class=ssd", "correct the class of a disk"),
    (
        "disk add /dev/sdc --front /dev/nvme0n1p1",
        "keep its log and checksums on an SSD",
    ),
    (
        "disk front d2 /dev/nvme0n1p1",
        "move a disk's log and checksums to an SSD",
    ),
    ("disk front d2 --remove", "move them back"),
    (
        "disk replace-ssd d2 /dev/nvme1n1p1",
        "replace the failed SSD of d2",
    ),
    ("disk drain d2", "empty a disk"),
    ("disk remove d2", "empty a disk, and then remove it"),
    (
        "disk adopt /dev/sde --dry-run",
        "show what a lost node's disk would bring",
    ),
    ("fs list", "copies, sizes and limits"),
    (
        "fs create scratch --copies 1",
        "a file system without redundancy",
    ),
    ("fs set data copies=3", "keep a third copy"),
    ("fs set data limit=2T", "let it take at most 2 TiB"),
    ("fs set data reserve=1T", "keep 1 TiB for it"),
    (
        "fs set data spread=rack",
        "move its copies into different racks",
    ),
    ("fs set data class=ssd", "move its copies to SSDs"),
    ("fs trim data", "give its empty space to the pool"),
    ("fs compact data --dry-run", "show what it would gain"),
    ("fs compact data", "gather its scattered free space"),
    ("fs rename data archive", "call it archive"),
    ("fs grow data --by 500G", "add 500 GiB"),
    ("fs delete scratch --dry-run", "show what would be lost"),
    (
        "timings patient",
        "tolerate machines that pause for seconds",
    ),
    (
        "priority background",
        "finish a resync sooner, and let programs wait",
    ),
    ("heal", "show what is absent, and what stands in for it"),
    ("heal --after 8h", "wait longer, before a long maintenance"),
    ("heal stop", "copy nothing until 'pulsar heal start'"),
    ("address 10.0.1.3", "move only this node"),
    (
        "address a=10.0.1.1 b=10.0.1.2 c=10.0.1.3",
        "run this on each node, if all have moved",
    ),
    (
        "balance stop",
        "start no more moves until 'pulsar balance start'",
    ),
    (
        "snapshot create data before-upgrade",
        "save the present state in .snapshots/before-upgrade",
    ),
    (
        "snapshot create data@old-wiki --path /apps/wiki",
        "the same for one directory with a quota",
    ),
    (
        "snapshot list data",
        "dates, holds, and the space that each needs",
    ),
    (
        "snapshot schedule data --hourly 24 --daily 14 --monthly 6",
        "take and expire them automatically",
    ),
    (
        "snapshot schedule data --at 02:30",
        "take the daily ones at night",
    ),
    (
        "snapshot expose data:/home",
        "let users get old files from /home/.snapshots",
    ),
    ("snapshot hold data@before-upgrade", "let nothing delete it"),
    (
        "snapshot diff data before-upgrade",
        "list the changes since then",
    ),
    (
        "snapshot restore data before-upgrade /etc",
        "restore one directory",
    ),
    (
        "snapshot ack data@before-upgrade",
        "give up an interrupted restore",
    ),
    (
        "snapshot delete data a..b --dry-run",
        "show what deleting a range would free",
    ),
    (
        "quota set /mnt/projects/x --size 500G --files 1M",
        "limit a directory with all below it",
    ),
    ("quota set data --user 1000 --size 50G", "limit one user"),
    (
        "quota set data --every-user --size 10G",
        "limit each of the others",
    ),
    ("quota list data", "use and limits"),
    ("quota list", "the same for all file systems"),
    ("quota remove /mnt/projects/x", "end that quota"),
    ("du /home", "find out who has filled it"),
    ("du /mnt/projects/x", "with a quota: its sum, at once"),
    ("du /mnt/projects/x --scan", "its largest parts too"),
    (
        "kubernetes enable --default-class",
        "give each claim a volume of Pulsar",
    ),
    (
        "kubernetes export",
        "print the volumes for a rebuilt Kubernetes",
    ),
    ("kubernetes disable", "remove the driver, and keep the data"),
    (
        "docker enable",
        "let 'docker volume create -d pulsar' work on all nodes",
    ),
    (
        "volume create db --size 10G",
        "a volume for one node at a time",
    ),
    (
        "volume clone db@monday trial",
        "copy the state of a snapshot",
    ),
    ("volume list", "space, sizes and users"),
    ("volume resize db 20G", "let it grow"),
    (
        "volume restore media/photos monday",
        "restore the volume of a claim from a snapshot",
    ),
    ("volume remove trial", "delete it with its data"),
    ("volume path db", "find its files on this node"),
    (
        "replicate add data ssh://b2/mnt/dr --every 15m",
        "keep a copy on the machine b2",
    ),
    (
        "replicate add data root@b2:/srv/copy --at 02:00 --rate 10M",
        "copy each night, at 10 MiB a second",
    ),
    ("replicate status", "the state of each copy"),
    ("replicate run data", "bring its copies up to date now"),
    ("replicate promote dr", "on b2: fail over"),
    (
        "replicate demote data",
        "make it a replica, which programs can only read",
    ),
    (
        "replicate reverse dr a1:/mnt/data",
        "on b2: send the changes back",
    ),
    (
        "replicate remove data ssh://b2/mnt/dr",
        "stop copying, and leave the files on b2",
    ),
    ("replicate retire dr", "on b2: expect no further run"),
    (
        "send data@monday",
        "the whole snapshot, for a pipe into 'pulsar receive'",
    ),
    ("send data@tuesday --from monday", "only the changes"),
    ("receive /srv/copy", "apply the stream on standard input"),
    (
        "receive /srv/copy --state",
        "show what it has, and how to continue",
    ),
    (
        "share add /mnt/www --nfs 10.0.0.0/24 --ip 10.0.0.102",
        "share a directory over NFS",
    ),
    (
        "share add /mnt/office --smb --ip 10.0.0.103",
        "share one with Windows and macOS",
    ),
    ("share passwd anna", "let a user log in over SMB"),
    ("share list", "addresses, clients and states"),
    ("share remove www", "end a share, and keep its files"),
    ("allow --add www-data", "also run services as this user"),
    (
        "allow --add root",
        "run any service, also units and addresses",
    ),
    (
        "allow --remove root",
        "name the services that this stops, and ask",
    ),
    (
        "ha add db --unit postgresql@15-main --dir /mnt/pg --ip 10.0.0.100",
        "a unit with an address",
    ),
    (
        "ha add job --dir /mnt/app --user app --after db -- ./worker",
        "a command that needs it",
    ),
    (
        "ha add solve --dir /mnt/job --keep 60s -- ./solve model.dat",
        "a computation that continues from checkpoints",
    ),
    ("ha status", "all services, with their nodes"),
    ("ha logs db --follow", "print its output as it comes"),
    ("ha move db n2", "stop it, and start it on n2"),
    (
        "kv add cache --listen 6379 --password-file secret",
        "a store that redis-cli reaches on every node",
    ),
    (
        "kv export cache",
        "print commands that restore it through 'redis-cli --pipe'",
    ),
    (
        "troupe add sum --listen 7000 --password-file pw -- /mnt/app/sum.py",
        "three members, and calls over HTTP",
    ),
    (
        "troupe call sum --id order-17 5",
        "a call that counts once, however often it is made",
    ),
    ("apply services.toml --dry-run", "print the plan"),
    ("apply --print", "print the present services as a file"),
    ("scrub start", "check all copies now"),
    (
        "fsck data --repair --dry-run",
        "show the repairs, and change nothing",
    ),
    ("gc start data --dry-run", "count the leaked blocks"),
    ("doctor -o report.txt", "write the report to this file"),
    ("proceed", "end the wait of a cold start"),
    (
        "recover",
        "show what this node would lose alone, and change nothing",
    ),
    (
        "salvage /dev/sdb /dev/sdc --to /srv/saved",
        "copy all files from two disks",
    ),
    ("debug dump /dev/sdb --log", "show a disk with its log"),
];

const EXAMPLES_TITLE: &str = "Examples:\n";
const FIRST_STEPS: &str = "Try it on this machine:  pulsar dev up
First real node:         pulsar init --disk /dev/sdX --start
Options and examples:    pulsar COMMAND --help";

/// The command `pulsar` with its whole help.
pub(super) fn command() -> Command {
    let command = Cli::command();
    let heading = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (group, names) in GROUPS {
        let _ = writeln!(template, "\n{heading}{group}:{heading:#}");
        for below in names
            .iter()
            .filter_map(|name| command.find_subcommand(name))
        {
            let about = below.get_about().unwrap_or_default();
            let _ = writeln!(
                template,
                "  {literal}{:<10}{literal:#}  {about}",
                below.get_name()
            );
        }
    }

    let _ = write!(
        template,
        "\n{heading}Options:{heading:#}\n{{options}}{{after-help}}"
    );
    command
        .help_template(template)
        .after_help(FIRST_STEPS)
        .mut_subcommands(|below| with_examples(below, ""))
}

/// The command `pulsar`, with a help of one screen if that goes to a terminal.
pub(super) fn for_reader() -> Command {
    // Without any argument, the help is an error.
    let stream = match std::env::args_os().len() {
        1 => Stream::Errors,
        _ => Stream::Output,
    };
    match stream.screen() {
        Some(_) => with_short_help(command()),
        None => command(),
    }
}

fn with_short_help(command: Command) -> Command {
    let heading = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let mut template = String::from("{usage-heading} pulsar [--config FILE] COMMAND\n\n");
    for (name, about) in DAILY {
        let _ = writeln!(template, "  {literal}{name:<9}{literal:#}  {about}");
    }

    let all = GROUPS.iter().flat_map(|(_, names)| *names).copied();
    let is_daily = |name: &str| DAILY.iter().any(|(daily, _)| *daily == name);
    let others =
        Vec::from_iter(all.filter(|name| !is_daily(name) && !FURTHER_TOOLS.contains(name)));
    for (title, names) in [("More", &others[..]), ("Further tools", &FURTHER_TOOLS)] {
        let _ = write!(
            template,
            "\n{heading}{title}:{heading:#}  {}",
            names.join(" ")
        );
    }
    command
        .help_template(format!("{template}\n{MORE_HELP}"))
        .mut_subcommands(with_short_list)
}

/// Lets a command that only groups others list them in one screen. Each of them has its examples in
/// its own help.
fn with_short_list(group: Command) -> Command {
    if !group.is_subcommand_required_set() {
        return group;
    }

    let literal = group.get_styles().get_literal();
    let visible = || group.get_subcommands().filter(|below| !below.is_hide_set());
    let width = visible().map(|below| below.get_name().len()).max();
    let width = width.unwrap_or_default();
    let mut template = String::from("{usage-heading} {usage}\n\n");
    for below in visible() {
        let name = below.get_name();
        let about = below.get_about().unwrap_or_default().to_string();
        let sentence = about.split(". ").next().unwrap_or_default();
        let _ = writeln!(template, "  {literal}{name:width$}{literal:#}  {sentence}");
    }

    let name = group.get_name();
    let _ = write!(
        template,
        "\n'pulsar {name} COMMAND --help' has the options and examples."
    );
    group.help_template(template)
}

/// `above` holds the names of the commands above this one, each followed by a space.
fn with_examples(command: Command, above: &str) -> Command {
    let path = format!("{above}{} ", command.get_name());
    // Each start of the program compares each command with each example, so the comparison
    // allocates nothing.
    let name = path.trim_end();
    let own = EXAMPLES
        .iter()
        .filter(|(line, _)| *line == name || line.starts_with(&path));
    let width = own.clone().map(|(line, _)| line.len()).max();
    let command = command.mut_subcommands(|below| with_examples(below, &path));
    let Some(width) = width else { return command };
    let lines: Vec<String> = own
        .map(|(line, effect)| format!("  pulsar {line:width$}  # {effect}"))
        .collect();
    command.after_help(format!("{EXAMPLES_TITLE}{}", lines.join("\n")))
}

/// Prints a help, or an error in the arguments.
pub(super) fn print(message: &clap::Error) {
    let (stream, has_colours) = if message.use_stderr() {
        (Stream::Errors, console::colors_enabled_stderr())
    } else {
        (Stream::Output, console::colors_enabled())
    };
    let Some(screen) = stream.screen() else {
        let _ = message.print();
        return;
    };

    let text = if has_colours {
        message.render().ansi().to_string()
    } else {
        message.render().to_string()
    };
    stream.print_verbatim(&fit(text.trim_end(), screen.columns));
}

/// An example stays on one line. If one is too wide, all comments move above their commands.
fn fit(help: &str, columns: usize) -> String {
    let Some((options, examples)) = help.split_once(EXAMPLES_TITLE) else {
        return wrap(help, columns);
    };

    let is_wide = examples.lines().any(|line| line.len() > columns);
    let mut lines = Vec::new();
    for line in examples.lines() {
        if is_wide && let Some((command, effect)) = line.split_once("  # ") {
            lines.push(format!("  # {effect}\n{}", command.trim_end()));
        } else {
            lines.push(line.to_owned());
        }
    }
    wrap(options, columns) + EXAMPLES_TITLE + &lines.join("\n")
}

/// Replaces clap's guess if the user has typed a node's command right after `pulsar dev`.
pub(super) fn suggest_dev_on(command: &Command, error: &mut clap::Error) {
    let text = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let name = text(ContextKind::InvalidSubcommand);
    if command.find_subcommand(&name).is_some() && text(ContextKind::Usage).contains(" dev") {
        let tip = format!("to run it on the first node: 'pulsar dev on 1 {name}'");
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_have_a_group_and_examples() {
        let command = command();
        let mut grouped: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| *names)
            .copied()
            .collect();
        let visible = || {
            command
                .get_subcommands()
                .filter(|below| !below.is_hide_set())
        };
        assert!(visible().all(|below| below.get_after_help().is_some()));

        let mut names: Vec<&str> = visible().map(Command::get_name).collect();
        grouped.sort_unstable();
        names.sort_unstable();
        assert_eq!(grouped, names);
    }

    #[test]
    fn examples_are_valid_commands() {
        for (line, _) in EXAMPLES {
            let parsed =
                command().try_get_matches_from(["pulsar"].into_iter().chain(line.split(' ')));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }

    #[test]
    fn each_help_fits_80_columns() {
        let mut top = command();
        top.build();
        let mut commands = vec![top];
        while let Some(mut command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            for help in [command.render_help(), command.render_long_help()] {
                for line in fit(&help.ansi().to_string(), 80).lines() {
                    assert!(console::measure_text_width(line) <= 80, "{line}");
                }
            }
        }
    }

    #[test]
    fn one_screen_names_all_commands() {
        let help = with_short_help(command()).render_long_help();
        let help = fit(help.ansi().to_string().trim_end(), 80);
        let help = console::strip_ansi_codes(&help);

        // The prompt takes the last line.
        assert!(help.lines().count() < 24, "{help}");
        for name in GROUPS.iter().flat_map(|(_, names)| *names) {
            assert!(help.split_whitespace().any(|word| word == *name), "{name}");
        }
    }

    #[test]
    fn each_list_of_commands_fits_one_screen() {
        let mut top = with_short_help(command());
        top.build();
        for group in top.get_subcommands_mut() {
            if !group.is_subcommand_required_set() {
                continue;
            }

            let help = fit(group.render_long_help().to_string().trim_end(), 80);
            assert!(help.lines().count() < 24, "{help}");
            for below in group.get_subcommands() {
                let is_named = help.contains(&format!("\n  {} ", below.get_name()));
                assert!(is_named || below.is_hide_set() || below.get_name() == "help");
            }
        }
    }

    #[test]
    fn dev_points_to_dev_on() {
        let said = |above| {
            let mut error = command()
                .try_get_matches_from(["pulsar", above, "top"])
                .unwrap_err();
            suggest_dev_on(&command(), &mut error);
            error.to_string()
        };
        assert!(
            said("dev").contains("'pulsar dev on 1 top'") && !said("dev").contains("stop"),
            "{}",
            said("dev")
        );
        assert!(!said("fs").contains("dev on"));
    }
}
