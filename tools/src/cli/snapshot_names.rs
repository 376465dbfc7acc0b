//! Reads the names of snapshots from the command line. Each command takes both `FS NAME` and
//! `FS@NAME`.

use failure::{EXIT_USAGE, Failure, Outcome};
use std::path::PathBuf;

fn usage(text: String) -> Failure {
    Failure::new(text).code(EXIT_USAGE)
}

/// Splits `FS@NAME`, or takes `FS` alone.
pub(super) fn split(text: &str) -> (String, Option<String>) {
    text.split_once('@').map_or_else(
        || (text.into(), None),
        |(fs, name)| (fs.into(), Some(name.into())),
    )
}

/// Reads a further snapshot of a file system: `NAME`, `@NAME` or `FS@NAME`.
pub(super) fn within(fs: &str, text: &str) -> Outcome<String> {
    match text.split_once('@') {
        None => Ok(text.into()),
        Some((own, name)) if own.is_empty() || own == fs => Ok(name.into()),
        Some(_) => Err(usage(format!(
            "{text} is no snapshot of {fs}; one command takes one file system"
        ))),
    }
}

/// The file system of a command, and all the snapshots that follow it.
pub(super) fn all(
    first: &str,
    rest: impl IntoIterator<Item = String>,
) -> Outcome<(String, Vec<String>)> {
    let (fs, name) = split(first);
    let names = name
        .map(Ok)
        .into_iter()
        .chain(rest.into_iter().map(|text| within(&fs, &text)))
        .collect::<Outcome<_>>()?;
    Ok((fs, names))
}

/// Like [`all`], for a command that takes lists and ranges. ZFS writes them as `A,B` and `A%B`.
pub(super) fn some(first: &str, rest: Vec<String>) -> Outcome<(String, Vec<String>)> {
    let (fs, names) = all(first, rest)?;
    if names.is_empty() {
        return Err(missing(&fs));
    }

    let names = Vec::from_iter(
        names
            .iter()
            .flat_map(|list| list.split(','))
            .map(|name| name.replace('%', "..")),
    );
    if names.iter().any(|name| name == "..") {
        return Err(usage(format!(
            "a range needs one of its ends; {fs}@..NAME means all snapshots up to NAME"
        )));
    }
    Ok((fs, names))
}

/// The file system and the two sides of a comparison. `None` stands for the present, which ZFS
/// writes as `FS`.
pub(super) fn sides(
    first: &str,
    from: Option<String>,
    to: Option<String>,
) -> Outcome<(String, String, Option<String>)> {
    let is_present = |text: &String| first.split_once('@').is_some_and(|(fs, _)| fs == text);
    let (fs, names) = all(
        first,
        from.filter(|text| !is_present(text)).into_iter().chain(to),
    )?;
    match &names[..] {
        [] => Err(missing(&fs)),
        [_, _, third, ..] => Err(surplus(third)),
        [from, to @ ..] => Ok((fs, from.clone(), to.first().cloned())),
    }
}

/// The file system, the snapshot and the path of a restore.
pub(super) fn with_path(
    first: &str,
    second: Option<PathBuf>,
    third: Option<PathBuf>,
) -> Outcome<(String, String, Option<PathBuf>)> {
    match (split(first), second, third) {
        ((fs, Some(name)), path, None) => Ok((fs, name, path)),
        ((_, Some(_)), _, Some(third)) => Err(usage(format!(
            "unexpected argument {third:?}; a restore takes one snapshot and one path"
        ))),
        ((fs, None), Some(name), path) => {
            within(&fs, &name.to_string_lossy()).map(|name| (fs, name, path))
        }
        ((fs, None), None, _) => Err(missing(&fs)),
    }
}

/// The command has no snapshot.
fn missing(fs: &str) -> Failure {
    usage(format!(
        "name a snapshot, as in {fs}@NAME; 'pulsar snapshot list {fs}' shows them"
    ))
}

/// The command has more arguments than it can use.
pub(super) fn surplus(argument: &str) -> Failure {
    usage(format!(
        "unexpected argument '{argument}'; FS@NAME names the snapshot already"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_name_the_same_snapshots() {
        let read = |line: &str| {
            let mut words = line.split(' ').map(String::from);
            some(&words.next().unwrap(), words.collect()).ok()
        };
        for line in [
            "data a b..c",
            "data@a data@b..c",
            "data@a,b%c",
            "data data@a @b..c",
        ] {
            assert_eq!(
                read(line),
                Some(("data".into(), vec!["a".into(), "b..c".into()])),
                "{line}"
            );
        }

        assert_eq!(
            ["data", "data@a other@b", "data@%"].map(read),
            [None, None, None]
        );
    }

    #[test]
    fn later_arguments_move_up() {
        let to = |second: &str| sides("data@a", Some(second.into()), None).unwrap().2;
        assert_eq!(
            ["data@b", "b", "data"].map(to),
            [Some("b".into()), Some("b".into()), None]
        );

        let a = || Some(PathBuf::from("a"));
        let path = || Some(PathBuf::from("/me@home"));
        assert_eq!(
            with_path("data@a", path(), None),
            Ok(("data".into(), "a".into(), path()))
        );
        assert_eq!(
            with_path("data", a(), path()),
            with_path("data@a", path(), None)
        );
        assert!(
            with_path("data@a", a(), path()).is_err() && with_path("data", None, None).is_err()
        );
    }
}
