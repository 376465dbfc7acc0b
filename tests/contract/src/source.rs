//! Reads the product's source, for the facts that no running program lists in full.
//!
//! Invariant: the result does not depend on white space, on comments, or on unit tests.

use std::fs;
use std::path::{Path, PathBuf};

/// A file or a folder with one of these names belongs to the tests.
const NO_PRODUCT: [&str; 5] = ["tests", "testing", "decoders", "reference", "target"];

/// A string literal.
#[derive(Debug)]
pub struct Literal {
    /// The code between the previous literal and this one, without white space.
    pub before: String,
    /// The text. Its lines are joined, and all other escapes stay as they are.
    pub text: String,
    /// The code between this literal and the next one, without white space.
    pub after: String,
}

/// A source file, up to its unit tests.
#[derive(Debug)]
pub struct File {
    /// The path from the root of the workspace.
    pub path: String,
    /// The code without white space. One quote stands for each literal.
    pub code: String,
    /// The string literals, in their order.
    pub literals: Vec<Literal>,
}

/// The root of the workspace.
pub fn workspace() -> PathBuf {
    crate::root().join("../..")
}

/// All source files of the product.
pub fn product() -> Vec<File> {
    let manifest = read(&workspace().join("Cargo.toml"));
    let (_, members) = manifest.split_once("members = [").expect("a workspace");
    let (members, _) = members.split_once(']').expect("the list ends");

    let mut files = Vec::new();
    for member in members.split('"').skip(1).step_by(2) {
        if !member.starts_with("tests/") {
            collect(&format!("{member}/src"), &mut files);
        }
    }
    files
}

/// The literals in the files whose paths begin with `start`.
pub fn literals<'a>(files: &'a [File], start: &'a str) -> impl Iterator<Item = &'a Literal> {
    files
        .iter()
        .filter(move |file| file.path.starts_with(start))
        .flat_map(|file| &file.literals)
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn collect(folder: &str, files: &mut Vec<File>) {
    for entry in fs::read_dir(workspace().join(folder)).expect("the source can be listed") {
        let entry = entry.expect("the source can be listed");
        let name = entry.file_name().to_string_lossy().into_owned();
        if NO_PRODUCT.contains(&name.trim_end_matches(".rs")) {
            continue;
        }

        let path = format!("{folder}/{name}");
        if entry.path().is_dir() {
            collect(&path, files);
        } else if name.ends_with(".rs") {
            files.push(scan(path, &read(&entry.path())));
        }
    }
}

fn scan(path: String, mut rest: &str) -> File {
    let mut code = String::new();
    let mut texts = Vec::new();
    while let Some(letter) = rest.chars().next() {
        if rest.starts_with("mod tests {") {
            break;
        } else if rest.starts_with("//") {
            rest = rest.split_once('\n').map_or("", |(_, rest)| rest);
        } else if let Some(after) = rest.strip_prefix("'\"'") {
            rest = after;
        } else if let Some(raw) = rest.strip_prefix("r#\"") {
            let (text, after) = raw.split_once("\"#").expect("the literal ends");
            texts.push(text.to_owned());
            code.push('"');
            rest = after;
        } else if let Some(quoted) = rest.strip_prefix('"') {
            let is_raw = code.ends_with('r');
            let (text, after) = until_quote(quoted, is_raw);
            texts.push(text);
            code.push('"');
            rest = after;
        } else {
            if !letter.is_whitespace() {
                code.push(letter);
            }
            rest = &rest[letter.len_utf8()..];
        }
    }

    let between = Vec::from_iter(code.split('"'));
    let mut literals = Vec::new();
    for (text, around) in texts.into_iter().zip(between.windows(2)) {
        literals.push(Literal {
            before: around[0].to_owned(),
            text,
            after: around[1].to_owned(),
        });
    }
    File {
        path,
        code,
        literals,
    }
}

/// Returns the text of the literal that has just begun, and the source after it.
fn until_quote(source: &str, is_raw: bool) -> (String, &str) {
    let mut text = String::new();
    let mut letters = source.chars();
    loop {
        match letters.next().expect("the literal ends") {
            '"' => return (text, letters.as_str()),
            '\\' if is_raw => text.push('\\'),
            '\\' => match letters.next().expect("the literal ends") {
                '\n' => letters = letters.as_str().trim_start().chars(),
                escaped => text.extend(['\\', escaped]),
            },
            letter => text.push(letter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layout_and_comments_change_nothing() {
        let tight = "f(\"a b\", '\"', r\"\\\");";
        let loose = "f( // \"no\"\n \"a \\\n    b\",\n '\"', r\"\\\"\n);\nmod tests { \"no\" }";

        for source in [tight, loose] {
            let file = scan(String::new(), source);
            let texts = Vec::from_iter(file.literals.iter().map(|literal| &literal.text));
            assert_eq!(texts, ["a b", "\\"]);
            assert_eq!(file.code, "f(\",,r\");");
        }
    }
}
