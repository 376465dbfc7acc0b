//! Changes the setting `allow` in the settings file, and keeps all other text.

use super::Settings;
use super::text::{EDITING, edit};
use failure::{Context, Outcome};
use serde::Deserialize;
use std::path::Path;
use toml::Spanned;

/// Where the text has the setting, and one that every file has.
#[derive(Deserialize)]
struct Places {
    listen: Spanned<String>,
    allow: Option<Spanned<Vec<String>>>,
}

/// Sets the users as whom a node runs services.
pub fn set_allowed(file: &Path, users: &[String]) -> Outcome<()> {
    let _editing = EDITING.lock();
    let wanted = Settings {
        allow: users.to_vec(),
        ..Settings::load(file)?
    };
    edit(file, &wanted, |text| with_users(text, users))
        .context(|| format!("cannot set 'allow' in {}", file.display()))
}

fn with_users(text: &str, users: &[String]) -> Option<String> {
    let places = toml::from_str::<Places>(text).ok()?;
    let list = toml::Value::from(users.to_vec());
    let Some(old) = places.allow else {
        // The line must stand above the first section.
        let after = places.listen.span().end;
        let (before, rest) = text.split_at(
            text.get(after..)?
                .find(['\r', '\n'])
                .map_or(text.len(), |end| after + end),
        );
        let end = if text.contains("\r\n") { "\r\n" } else { "\n" };
        return Some(if users.is_empty() {
            text.into()
        } else {
            format!("{before}{end}allow = {list}{rest}")
        });
    };

    Some(format!(
        "{}{list}{}",
        text.get(..old.span().start)?,
        text.get(old.span().end..)?
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allow_keeps_all_other_text() {
        let before = "name = 'a'\r\nlisten = 'b' # mine";
        let after = "\r\n[[disk]]\r\npath = '/d'\r\n";
        let added = with_users(&format!("{before}{after}"), &["www".into()]).unwrap();
        assert_eq!(added, format!("{before}\r\nallow = [\"www\"]{after}"));
        assert_eq!(
            with_users(&added, &[]).unwrap(),
            format!("{before}\r\nallow = []{after}")
        );
    }
}
