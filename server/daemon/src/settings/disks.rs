//! Adds disks to the settings file, and removes them.

use super::text::{EDITING, edit};
use super::{DiskSetting, Settings};
use failure::{Context, Outcome};
use serde::Deserialize;
use std::ops::Range;
use std::path::{Path, PathBuf};
use toml::Spanned;

/// Where the text lists its disks: in sections `[[disk]]`, or in an array
/// `disk = [{ path = … }]`.
#[derive(Deserialize)]
struct Places {
    disk: Option<Spanned<Vec<Spanned<Entry>>>>,
}

#[derive(Deserialize)]
struct Entry {
    path: Spanned<PathBuf>,
}

/// Adds a disk to the file. Returns false if the file lists it already.
pub(crate) fn add_disk(file: &Path, disk: &Path) -> Outcome<bool> {
    let _editing = EDITING.lock();
    let mut wanted = Settings::load(file)?;
    if wanted.disks.iter().any(|known| known.path == disk) {
        return Ok(false);
    }
    wanted.disks.push(DiskSetting { path: disk.into() });
    edit(file, &wanted, |text| with_disk(text, disk))
        .context(|| format!("cannot add {} to {}", disk.display(), file.display()))?;
    Ok(true)
}

/// Removes a disk from the file, if the file lists it.
pub(crate) fn remove_disk(file: &Path, disk: &Path) -> Outcome<()> {
    let _editing = EDITING.lock();
    let mut wanted = Settings::load(file)?;
    wanted.disks.retain(|known| known.path != disk);
    edit(file, &wanted, |text| without_disk(text, disk))
        .context(|| format!("cannot remove {} from {}", disk.display(), file.display()))
}

fn with_disk(text: &str, disk: &Path) -> Option<String> {
    let pair = format!("path = {}", toml::Value::from(disk.to_str()?));
    let is_array = |list: &Spanned<Vec<Spanned<Entry>>>| {
        list.get_ref()
            .first()
            .is_none_or(|entry| is_inline(text, entry))
    };
    let Some(array) = toml::from_str::<Places>(text).ok()?.disk.filter(is_array) else {
        let end = if text.contains("\r\n") { "\r\n" } else { "\n" };
        let last = if text.ends_with('\n') { "" } else { end };
        return Some(format!("{text}{last}{end}[[disk]]{end}{pair}{end}"));
    };

    let (at, comma) = array
        .get_ref()
        .last()
        .map_or((array.span().start + 1, ""), |entry| {
            (entry.span().end, ", ")
        });
    let (before, after) = text.split_at_checked(at)?;
    Some(format!("{before}{comma}{{ {pair} }}{after}"))
}

fn without_disk(text: &str, disk: &Path) -> Option<String> {
    let entries = toml::from_str::<Places>(text)
        .ok()?
        .disk
        .map(Spanned::into_inner)
        .unwrap_or_default();
    let mut text = text.to_owned();

    // The last entry goes first, so that the places of the others stay right.
    for entry in entries
        .iter()
        .rev()
        .filter(|entry| entry.get_ref().path.get_ref() == disk)
    {
        let Range { start, end } = entry.span();
        if is_inline(&text, entry) {
            let rest = text.get(end..)?;
            let end = text.len() - rest.trim_start().strip_prefix(',').unwrap_or(rest).len();
            remove_span(&mut text, start..end)?;
        } else {
            let value = entry.get_ref().path.span();
            let pair = line_start(&text, value.start)?..value.end;
            remove_span(&mut text, pair)?;
            let heading = start..start + text.get(start..)?.find("]]")? + 2;
            remove_span(&mut text, heading)?;
        }
    }

    Some(text)
}

fn is_inline(text: &str, entry: &Spanned<Entry>) -> bool {
    text.as_bytes().get(entry.span().start) == Some(&b'{')
}

fn line_start(text: &str, at: usize) -> Option<usize> {
    Some(text.get(..at)?.rfind('\n').map_or(0, |end| end + 1))
}

/// Removes a part of the text, and its line if nothing else is on it.
fn remove_span(text: &mut String, part: Range<usize>) -> Option<()> {
    let start = line_start(text, part.start)?;
    let end = text
        .get(part.end..)?
        .find('\n')
        .map_or(text.len(), |at| part.end + at + 1);
    let is_alone =
        text[start..part.start].trim().is_empty() && text[part.end..end].trim().is_empty();
    text.replace_range(if is_alone { start..end } else { part }, "");
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const HEAD: &str = "name = 'a' # the first\nlisten = 'a'\nhold_s = 60\n";

    /// Adds the disk `/b` to a file, and then removes `/a`. Returns the text after each step.
    fn edited(text: &str) -> [String; 2] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        let link = dir.path().join("link");
        linux::files::replace(&file, text.as_bytes(), 0o600).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert_eq!(
            (
                add_disk(&link, Path::new("/b")),
                add_disk(&link, Path::new("/b"))
            ),
            (Ok(true), Ok(false))
        );

        let added = std::fs::read_to_string(&file).unwrap();
        remove_disk(&link, Path::new("/a")).unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        [added, std::fs::read_to_string(&file).unwrap()]
    }

    #[test]
    fn sections_change_and_comments_stay() {
        for (mark, end) in [("", "\n"), ("\u{feff}", "\r\n")] {
            let text = |disks: &str| format!("{mark}{HEAD}{disks}").replace('\n', end);
            let expected = [
                text(
                    "# slot 1\n  [[ disk ]]\n# loud\npath = '/a' # old\n\n[[disk]]\npath = \
                     \"/b\"\n",
                ),
                text("# slot 1\n# loud\n # old\n\n[[disk]]\npath = \"/b\"\n"),
            ];
            assert_eq!(
                edited(&text("# slot 1\n  [[ disk ]]\n# loud\npath = '/a' # old")),
                expected
            );
        }
    }

    #[test]
    fn arrays_stay_arrays() {
        let text = |disks: &str| format!("disk = [{disks}] # all\n{HEAD}");
        assert_eq!(
            edited(&text("{path='/a'},")),
            [
                text("{path='/a'}, { path = \"/b\" },"),
                text(" { path = \"/b\" },")
            ]
        );
        assert_eq!(edited(&text(""))[1], text("{ path = \"/b\" }"));
    }

    #[test]
    fn any_path_stays_one_value() {
        let disk = Path::new("/a\"\n[[disk]]\\'");
        let text = with_disk(HEAD, disk).unwrap();
        assert_eq!(
            toml::from_str::<Settings>(&text).unwrap().disks,
            [DiskSetting { path: disk.into() }]
        );
        assert_eq!(
            without_disk(&text, disk).unwrap().trim_end(),
            HEAD.trim_end()
        );
    }
}
