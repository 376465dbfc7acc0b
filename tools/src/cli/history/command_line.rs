//! Decides which commands the history records, and writes their command lines without secrets.
//!
//! Invariant: a command that these tables do not know is recorded, and the value of an argument
//! that they do not know is hidden. So a new command can neither be forgotten nor leak a secret.

use crate::cli::token::TOKEN_SIGN;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use reports::names::show_name;
use std::os::unix::ffi::OsStrExt;

/// This stands for a value that may be secret.
const HIDDEN: &str = "***";

/// These commands, with all below them, change nothing in the cluster, or are no administration.
const UNRECORDED: &[&str] = &[
    "pulsard",
    "alert test",
    "daemon",
    "debug",
    "dev",
    "doctor",
    "du",
    "events",
    "explain",
    "history",
    "install",
    "kubernetes export",
    "kv export",
    "locks",
    "salvage",
    "send",
    "snapshot diff",
    "sync",
    "top",
    "troupe call",
    "uninstall",
    "volume before-shutdown",
    "volume path",
    "volume serve",
];
/// With one of these words or flags, any command only reports.
const REPORTING: &[&str] = &["list", "logs", "status", "--dry-run", "--print", "--status"];
/// These arguments only choose what a command reports, and how.
const SELECTING: &[&str] = &["--json", "--path"];
/// These commands only report unless they get more arguments than this, apart from those.
const REPORTING_WHEN_BARE: &[(&str, usize)] = &[
    ("allow", 0),
    ("fsck", 1),
    ("losses", 0),
    ("node label", 1),
    ("priority", 0),
    ("snapshot expose", 0),
    ("snapshot schedule", 1),
    ("timings", 0),
    ("volume retention", 0),
];

/// The arguments without secrets that `init` and `join` share.
const NODE_SETUP_ARGUMENTS: &str =
    "--allow --cache-mib --control --disk --listen --name --state-dir";
/// Those of the commands that create a file system.
const MKFS_ARGUMENTS: &str = "NAME spread=KEY --class --copies --size --spread --structures";
/// Those of the commands that mount one.
const MOUNT_ARGUMENTS: &str = "NAME DIR -N -o -t";
/// The arguments whose values are no secret, by the first word of the command. A positional
/// argument has the name that the help shows.
const OPEN_VALUES: &[(&str, &str)] = &[
    ("address", "[NODE=]ADDR"),
    ("alert", "CODE NAME --for --format"),
    ("allow", "USER --add --remove"),
    ("apply", "FILE"),
    (
        "disk",
        "DISK OLD PATH PATH[:SIZE] SETTING SSD[:SIZE] --class --front --size",
    ),
    ("fs", MKFS_ARGUMENTS),
    ("fs", "NEW SETTING --by --keep"),
    ("fsck", "FS"),
    ("fsck.pulsarfs", "DISKS --fs"),
    ("gc", "FS"),
    ("ha", "NAME NODE --dir --ip --on --unit --user"),
    (
        "ha",
        "--after --apart --keep --start-time --stop-time --with",
    ),
    ("ha", "--check-every --check-misses --check-timeout"),
    ("heal", "--after"),
    ("init", NODE_SETUP_ARGUMENTS),
    ("init", "--cluster --timings"),
    ("join", NODE_SETUP_ARGUMENTS),
    ("kv", "NAME --listen --max-memory --on --partitions"),
    ("mkfs", MKFS_ARGUMENTS),
    ("mkfs.pulsarfs", MKFS_ARGUMENTS),
    ("mount", MOUNT_ARGUMENTS),
    ("mount.pulsarfs", MOUNT_ARGUMENTS),
    ("node", "NODE KEY=VALUE"),
    ("priority", "SIDE"),
    ("quota", "FS|DIR --files --group --size --user"),
    ("receive", "DIR --every-s --since"),
    ("replicate", "FS TARGET --at --dir --every --exclude --rate"),
    ("share", "DIR NAME USER --ip --name --nfs --on"),
    (
        "snapshot",
        "DIR FS NAME PATH SNAPSHOT --at --daily --hourly --monthly --path --tag --weekly",
    ),
    ("timings", "TIMINGS"),
    ("token", "--uses --valid"),
    ("troupe", "NAME --listen --on --replicas --user"),
    (
        "troupe",
        "--dir --max-log --replace-after --spread --timeout",
    ),
    (
        "volume",
        "NAME OPTION=VALUE SIZE SNAPSHOT SOURCE TIME VOLUME --as --from --size",
    ),
];
/// A value with one of these texts is a secret even in the wrong place.
const SECRET_SIGNS: [&str; 2] = ["://", TOKEN_SIGN];

/// An argument that the user has given.
struct Given<'a> {
    arg: &'a Arg,
    /// `--size`, `-o`, or `NAME` for a positional one.
    name: String,
    values: Vec<String>,
}

/// A parsed command line.
struct Typed<'a> {
    /// The names of the subcommands, or that of a program which has none.
    words: Vec<&'a str>,
    /// The positional arguments come first, and a service's own command line last.
    given: Vec<Given<'a>>,
    /// Whether the action of a task is `status`, perhaps by default.
    asks_status: bool,
}

fn name_of(arg: &Arg) -> String {
    let value_name = arg.get_value_names().and_then(<[_]>::first);
    match (arg.get_long(), arg.get_short(), value_name) {
        (Some(long), ..) => format!("--{long}"),
        (_, Some(short), _) => format!("-{short}"),
        (.., Some(name)) => name.to_string(),
        _ => arg.get_id().as_str().to_uppercase(),
    }
}

impl<'a> Typed<'a> {
    fn new(mut command: &'a Command, mut found: &'a ArgMatches) -> Typed<'a> {
        let mut words = Vec::new();
        while let Some((name, inner)) = found.subcommand()
            && let Some(subcommand) = command.find_subcommand(name)
        {
            words.push(subcommand.get_name());
            command = subcommand;
            found = inner;
        }
        if words.is_empty() {
            words.push(command.get_name());
        }

        let mut given = Vec::new();
        let mut asks_status = false;
        for arg in command.get_arguments().filter(|arg| !arg.is_global_set()) {
            let id = arg.get_id().as_str();
            let Ok(Some(raw)) = found.try_get_raw(id) else {
                continue;
            };
            let values = Vec::from_iter(raw.map(|value| show_name(value.as_bytes())));
            asks_status |= id == "verb" && values == ["status"];
            if found.value_source(id) == Some(ValueSource::CommandLine) {
                let name = name_of(arg);
                given.push(Given { arg, name, values });
            }
        }
        given.sort_by_key(|given| (given.arg.is_last_set(), !given.arg.is_positional()));

        Typed {
            words,
            given,
            asks_status,
        }
    }

    fn has(&self, name: &str) -> bool {
        self.given.iter().any(|given| given.name == name)
    }

    fn is_recorded(&self) -> bool {
        let path = self.words.join(" ");
        let is_below = |name: &&str| path == *name || path.starts_with(&format!("{name} "));
        let is_reporting = |word: &&str| self.words.contains(word) || self.has(word);
        let is_order = |given: &&Given<'_>| !SELECTING.contains(&given.name.as_str());
        let count = self.given.iter().filter(is_order).count();
        let is_bare = |(name, most): &(&str, usize)| path == *name && count <= *most;
        // `heal --after` changes the wait, although its verb stays `status`.
        let asks_status = self.asks_status && !self.has("--after");
        if UNRECORDED.iter().any(is_below)
            || REPORTING.iter().any(is_reporting)
            || REPORTING_WHEN_BARE.iter().any(is_bare)
            || asks_status
        {
            return false;
        }

        match &*path {
            "fsck.pulsarfs" => self.has("-y") || self.has("-p"),
            // Each run of a replication has several of these, which would crowd out all else.
            "receive" => {
                let routine = ["--json", "--lacks", "--preview", "--restrict", "--state"];
                self.has("--demote") || !routine.iter().any(|flag| self.has(flag))
            }
            // A remount can continue as mount(8), so this program would never see its end.
            "mount.pulsarfs" => {
                let options = self.given.iter().filter(|given| given.name == "-o");
                let mut lists = options.flat_map(|given| &given.values);
                !lists.any(|list| list.split(',').any(|option| option == "remount"))
            }
            _ => true,
        }
    }

    fn show_value(&self, given: &Given<'_>, value: &str) -> String {
        let of_command = OPEN_VALUES.iter().filter(|(of, _)| *of == self.words[0]);
        let mut open = of_command.flat_map(|(_, names)| names.split(' '));
        let is_choice = !given.arg.get_possible_values().is_empty();
        let is_open = is_choice || open.any(|name| name == given.name);
        if is_open && !SECRET_SIGNS.iter().any(|sign| value.contains(sign)) {
            return quote(value);
        }

        // The key says what `ha set` has changed.
        let is_key = |key: &str| key.chars().all(|c| c.is_ascii_lowercase() || c == '_');
        match value.split_once('=') {
            Some((key, _)) if given.name == "KEY=VALUE" && is_key(key) => format!("{key}={HIDDEN}"),
            _ => HIDDEN.into(),
        }
    }

    fn line(&self) -> String {
        let mut parts = Vec::from_iter(self.words.iter().map(ToString::to_string));
        for given in &self.given {
            if given.arg.is_last_set() {
                parts.push(format!("-- {HIDDEN}"));
            } else if !given.arg.get_action().takes_values() {
                parts.push(given.name.clone());
            } else {
                for value in &given.values {
                    if !given.arg.is_positional() {
                        parts.push(given.name.clone());
                    }
                    parts.push(self.show_value(given, value));
                }
            }
        }
        parts.join(" ")
    }
}

fn quote(value: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "%+,-./:=@_".contains(c);
    if !value.is_empty() && value.chars().all(is_plain) {
        value.into()
    } else {
        format!("'{}'", value.replace('\'', r"'\''"))
    }
}

/// The command line as the history shows it; `None` if the history leaves this command out.
pub(super) fn for_history(program: &Command, found: &ArgMatches) -> Option<String> {
    let typed = Typed::new(program, found);
    typed.is_recorded().then(|| typed.line())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{help, other_programs};

    fn recorded(line: &str) -> Option<String> {
        let mut program = help::command();
        let words = ["pulsar"].into_iter().chain(line.split(' '));
        let found = program.try_get_matches_from_mut(words).unwrap();
        for_history(&program, &found)
    }

    #[test]
    fn changes_are_recorded_as_typed() {
        for line in [
            "disk replace d2 /dev/sdd --overwrite",
            "fs set data copies=3",
            "fsck data --repair",
            "heal --after 8h",
            "losses ack",
            "node label n1 rack=a row=b",
            "quota set data --user 1000 --size 5G",
            "scrub start",
            "snapshot create list status",
            "snapshot schedule data --off",
            "snapshot schedule data --path /wiki --remove",
            "timings patient",
            "token",
        ] {
            assert_eq!(recorded(line).as_deref(), Some(line));
        }
        let odd = recorded("--config a snapshot rm data it's\n");
        assert_eq!(odd.unwrap(), r"snapshot delete data 'it'\''s\n'");
    }

    #[test]
    fn reports_are_left_out() {
        for line in [
            "balance",
            "disk ls",
            "fs delete data --dry-run",
            "fsck data --json",
            "ha logs web",
            "heal",
            "node label n1",
            "receive /copy --json",
            "scrub status",
            "snapshot schedule data",
            "snapshot schedule data --path /wiki",
            "status -x",
        ] {
            assert_eq!(recorded(line), None, "{line}");
        }
    }

    #[test]
    fn secrets_are_hidden() {
        for (line, shown) in [
            ("join secret --name a", "join *** --name a"),
            ("token revoke secret", "token revoke ***"),
            ("node remove pulsar-join-secret", "node remove ***"),
            ("replicate add a ssh://secret/b", "replicate add a ***"),
            (
                "replicate add a b:/c --ssh secret",
                "replicate add a b:/c --ssh ***",
            ),
            (
                "ha add web --env A=secret -- run secret",
                "ha add web --env *** -- ***",
            ),
            ("ha set web env=A=secret", "ha set web env=***"),
        ] {
            assert_eq!(recorded(line).as_deref(), Some(shown));
        }
    }

    #[test]
    fn a_new_command_is_recorded_safely() {
        let new = Command::new("new").arg(Arg::new("name"));
        let mut program = Command::new("pulsar").subcommand(new);
        let found = program.try_get_matches_from_mut(["pulsar", "new", "secret"]);
        assert_eq!(for_history(&program, &found.unwrap()).unwrap(), "new ***");
    }

    fn names_below(command: &Command) -> Vec<String> {
        let inner = command.get_subcommands().flat_map(names_below);
        command.get_arguments().map(name_of).chain(inner).collect()
    }

    /// The arguments whose values the history hides on purpose, as in `OPEN_VALUES`.
    const SECRET_VALUES: &[(&str, &str)] = &[
        ("alert", "ADDRESS ID"),
        (
            "ha",
            "KEY=VALUE --before-start --check --env --reload --stop",
        ),
        ("join", "TOKEN --token-file"),
        ("kubernetes", "--kubectl"),
        ("kv", "--password-file"),
        ("replicate", "--remote-program --ssh"),
        ("token", "TOKEN"),
        ("troupe", "--env --password-file"),
    ];

    /// Collects the arguments of recorded commands that neither table lists.
    fn find_undecided(command: &Command, words: &[&str], undecided: &mut Vec<String>) {
        let path = words.join(" ");
        if UNRECORDED.contains(&&*path) || words.iter().any(|word| REPORTING.contains(word)) {
            return;
        }

        let tables = OPEN_VALUES.iter().chain(SECRET_VALUES);
        let rows = tables.filter(|(of, _)| *of == words[0]);
        let decided = Vec::from_iter(rows.flat_map(|(_, names)| names.split(' ')));
        for arg in command.get_arguments() {
            let is_text = arg.get_action().takes_values() && arg.get_possible_values().is_empty();
            let is_shown = !arg.is_global_set() && !arg.is_last_set();
            if is_text && is_shown && !decided.contains(&&*name_of(arg)) {
                undecided.push(format!("{path} {}", name_of(arg)));
            }
        }

        for inner in command.get_subcommands() {
            find_undecided(inner, &[words, &[inner.get_name()]].concat(), undecided);
        }
    }

    #[test]
    fn each_argument_is_open_or_secret() {
        let pulsar = help::command().subcommands(other_programs());
        let mut undecided = Vec::new();
        for command in pulsar.get_subcommands() {
            find_undecided(command, &[command.get_name()], &mut undecided);
        }
        assert!(
            undecided.is_empty(),
            "add these to OPEN_VALUES or SECRET_VALUES: {undecided:#?}"
        );
    }

    #[test]
    fn the_open_arguments_exist() {
        let pulsar = help::command().subcommands(other_programs());
        for (command, open) in OPEN_VALUES {
            let names = names_below(pulsar.find_subcommand(command).unwrap());
            for name in open.split(' ') {
                let exists = names.iter().any(|known| known == name);
                assert!(exists, "{command} has no {name}");
            }
        }
    }
}
