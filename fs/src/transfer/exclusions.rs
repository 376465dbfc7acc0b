//! The names that a stream leaves out, each with all below it.

use serde::{Deserialize, Serialize};

/// The most patterns, and the size limit of one. The configuration and each stream hold them.
const PATTERNS_MAX: usize = 64;
const PATTERN_BYTES_MAX: usize = 1024;

/// A pattern with a slash is a path from the top of the stream. Any other matches names at each
/// depth, and knows `*` and `?`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusions(Vec<String>);

impl Exclusions {
    /// Checks patterns, and brings them into one form.
    ///
    /// # Errors
    /// A sentence for the user.
    pub fn new(patterns: &[String]) -> Result<Exclusions, String> {
        let check = |pattern: &String| {
            let names = Vec::from_iter(
                pattern
                    .split('/')
                    .filter(|name| !name.is_empty() && *name != "."),
            );
            if names.is_empty()
                || names.contains(&"..")
                || pattern.len() > PATTERN_BYTES_MAX
                || pattern.contains('\0')
            {
                return Err(format!(
                    "cannot exclude {pattern:?}; write a name like '*.tmp', or a path like /scratch"
                ));
            }

            match (
                pattern.trim_end_matches('/').contains('/'),
                pattern.contains(['*', '?']),
            ) {
                (true, true) => Err(format!(
                    "cannot exclude {pattern:?}; only a pattern without '/' can have '*' or '?'"
                )),
                (true, false) => Ok(format!("/{}", names.join("/"))),
                (false, _) => Ok(names.concat()),
            }
        };

        let all = patterns
            .iter()
            .map(check)
            .collect::<Result<std::collections::BTreeSet<_>, _>>()?;
        if all.len() > PATTERNS_MAX {
            return Err(format!("a copy can have at most {PATTERNS_MAX} exclusions"));
        }
        Ok(Exclusions(all.into_iter().collect()))
    }

    /// The patterns as the user has written them.
    pub fn patterns(&self) -> &[String] {
        &self.0
    }

    /// The excluded paths.
    pub(super) fn paths(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter_map(|pattern| pattern.strip_prefix('/'))
    }

    /// Whether a pattern excludes a name in the directory with this path.
    pub(super) fn has<'a>(
        &self,
        dirs: &(impl Iterator<Item = &'a [u8]> + Clone),
        name: &'a [u8],
    ) -> bool {
        self.has_name(name)
            || self.paths().any(|path| {
                path.split('/')
                    .map(str::as_bytes)
                    .eq(dirs.clone().chain([name]))
            })
    }

    /// Whether a pattern excludes this name at each depth.
    pub(super) fn has_name(&self, name: &[u8]) -> bool {
        self.0
            .iter()
            .any(|pattern| matches(pattern.as_bytes(), name))
    }
}

/// Whether a name matches a pattern. The search goes back only to the last `*`, so no name makes it
/// slow.
fn matches(pattern: &[u8], name: &[u8]) -> bool {
    let mut wanted = 0;
    let mut at = 0;
    let mut star = None;
    while at < name.len() {
        match (pattern.get(wanted), star) {
            (Some(b'*'), _) => {
                wanted += 1;
                star = Some((wanted, at));
            }
            (Some(b'?'), _) => {
                let rest_of_letter = name[at + 1..]
                    .iter()
                    .take_while(|byte| **byte & 0xc0 == 0x80)
                    .count();
                wanted += 1;
                at += 1 + rest_of_letter;
            }
            (Some(byte), _) if *byte == name[at] => {
                wanted += 1;
                at += 1;
            }
            (_, Some((after, from))) => {
                wanted = after;
                at = from + 1;
                star = Some((after, from + 1));
            }
            (_, None) => return false,
        }
    }

    pattern[wanted..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_name_paths_or_names() {
        let new = |patterns: &[&str]| {
            Exclusions::new(&Vec::from_iter(patterns.iter().map(ToString::to_string)))
        };
        let all = new(&["*.t?p", "cache/", "a//b/", "/c"]).unwrap();
        assert_eq!(Vec::from_iter(all.paths()), ["a/b", "c"]);
        assert!(
            [".tmp", "x.t.täp", "cache"]
                .iter()
                .all(|name| all.has_name(name.as_bytes()))
        );
        assert!(
            !["x.tmpl", "c", "caches"]
                .iter()
                .any(|name| all.has_name(name.as_bytes()))
        );
        assert!(
            ["", "/", "../x", "/a/*"]
                .iter()
                .all(|pattern| new(&[pattern]).is_err())
        );
    }
}
