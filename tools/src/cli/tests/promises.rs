//! Compares the command lines and the mount options with the lists in `tests/contract`.

use crate::cli::{help, mount, other_programs, umount};
use clap::{Arg, ArgAction, Command};
use contract::source;
use daemon::mounts::table::MountOptions;
use std::collections::BTreeSet;
use std::sync::LazyLock;

static RECORDED: LazyLock<BTreeSet<String>> = LazyLock::new(|| contract::recorded("commands"));

/// Each way to write an argument. The name of a positional one shows whether two have swapped.
fn spellings(arg: &Arg) -> Vec<String> {
    if let Some(index) = arg.get_index() {
        let name = arg.get_value_names().and_then(<[_]>::first);
        let name = name.map_or(arg.get_id().as_str(), |name| name.as_str());
        let dashes = if arg.is_last_set() { "-- " } else { "" };
        return vec![format!("{dashes}<{index}:{name}>")];
    }

    let value = if arg.get_action().takes_values() {
        " VALUE"
    } else {
        ""
    };
    let mut longs = Vec::from_iter(arg.get_long());
    longs.extend(arg.get_all_aliases().unwrap_or_default());
    let mut shorts = Vec::from_iter(arg.get_short());
    shorts.extend(arg.get_all_short_aliases().unwrap_or_default());

    let mut all = Vec::from_iter(longs.iter().map(|long| format!("--{long}{value}")));
    for short in shorts {
        all.push(match arg.get_long() {
            Some(long) => format!("-{short}{value} (--{long})"),
            None => format!("-{short}{value}"),
        });
    }
    all
}

/// Each fact is a liberty of the caller, so a command that accepts more only adds facts.
fn add_argument(line: &str, arg: &Arg, facts: &mut Vec<String>) {
    let spellings = spellings(arg);
    for spelling in &spellings {
        facts.push(format!("{line} {spelling}"));
    }

    // A renamed flag keeps its facts under the spelling with which they were recorded.
    let has_facts = |spelling: &&String| {
        let start = format!("{line} {spelling}: ");
        RECORDED.iter().any(|fact| fact.starts_with(&start))
    };
    let spelling = spellings.iter().find(has_facts).unwrap_or(&spellings[0]);
    let line = format!("{line} {spelling}");
    if arg.is_global_set() {
        facts.push(format!("{line}: also in each subcommand"));
    }
    if !arg.get_action().takes_values() {
        return;
    }

    if !arg.is_required_set() {
        facts.push(format!("{line}: optional"));
    }
    if matches!(arg.get_action(), ArgAction::Append) {
        facts.push(format!("{line}: repeats"));
    }
    for value in arg.get_possible_values() {
        for name in value.get_name_and_aliases() {
            facts.push(format!("{line}: takes {name}"));
        }
    }
    for word in parsed_words(&line, arg) {
        facts.push(format!("{line}: takes {word}"));
    }
}

/// A parser of our own lists no values. So this offers it the recorded ones, and each word of the
/// argument's help.
fn parsed_words(line: &str, arg: &Arg) -> Vec<String> {
    let value = Arg::new("value").value_parser(arg.get_value_parser().clone());
    let mut alone = Command::new("alone").arg(value);
    let mut takes = |word: &str| {
        alone
            .try_get_matches_from_mut(["alone", "--", word])
            .is_ok()
    };
    // The users differ between machines.
    if takes("anything") || takes("root") {
        return Vec::new();
    }

    let start = format!("{line}: takes ");
    let recorded = RECORDED.iter().filter_map(|fact| fact.strip_prefix(&start));
    let help = arg.get_help().unwrap_or_default().to_string();
    let mentioned = help.split([' ', ',', ';', '\'', '(', ')', '[', ']']);
    let words = mentioned.filter(|word| word.contains(char::is_alphabetic));
    words
        .chain(recorded)
        .filter(|word| takes(word))
        .map(String::from)
        .collect()
}

/// Adds a command and all below it, also the hidden ones: older nodes and units call those.
fn add_command(line: &str, command: &Command, parent: Option<&Command>, facts: &mut Vec<String>) {
    facts.push(line.to_owned());
    for alias in command.get_all_aliases() {
        facts.push(format!("{line}: alias {alias}"));
    }

    let is_inherited = |arg: &Arg| {
        let mut above = parent.into_iter().flat_map(Command::get_arguments);
        above.any(|own| {
            own.get_id() == arg.get_id() && (own.is_global_set() || own.get_id() == "help")
        })
    };
    for arg in command.get_arguments() {
        if !is_inherited(arg) {
            add_argument(line, arg, facts);
        }
    }

    for below in command.get_subcommands() {
        let line = format!("{line} {}", below.get_name());
        add_command(&line, below, Some(command), facts);
    }
}

#[test]
fn commands_and_flags_stay() {
    let mut facts = Vec::new();
    for mut program in other_programs().into_iter().chain([help::command()]) {
        program.build();
        add_command(program.get_name(), &program, None, &mut facts);
    }

    facts.extend(mount::KERNEL_NAMES.map(String::from));
    facts.extend(umount::NAMES.map(String::from));
    contract::check("commands", facts);
}

/// The parser has no list of its options, so this test offers it each word of its own source.
#[test]
fn mount_options_stay() {
    let files = source::product();
    let mut words = BTreeSet::new();
    for place in ["server/fuse/src/mount", "server/daemon/src/mounts/table"] {
        words.extend(source::literals(&files, place).map(|literal| literal.text.clone()));
    }
    words.extend(contract::recorded("mount-options"));
    words.retain(|word| word.contains(char::is_alphabetic) && !word.contains([',', ' ', '{']));
    words.retain(|word| MountOptions::parse(std::slice::from_ref(word), false).is_ok());
    contract::check("mount-options", words);

    let of_directories = linux::bind_flags::options().map(String::from);
    contract::check("bind-options", of_directories);
}
