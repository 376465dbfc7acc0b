//! The names that a stream leaves out, each with all below it.

use serde::{Deserialize, Serialize};

/// The most patterns, and the size limit of one. The configuration and each stream hold them.
const PATTERNS_MAX: usize = 64;
const PATTERN_BYTES_MAX: usize = 1024;

/// A pattern with a slash is a path from the top of the stream. Any other matches names at each depth, and knows `*` and `?`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusions(Vec<String>);

impl Exclusions {
    /// Checks patterns, and brings them into one form.
    ///
    /// # Errors
    /// A sentence for the user.
    pub fn new(patterns: &[String]) -> Result<Exclusions, String> {
        let check = |pattern: &String| {
            let names = Vec::from_iter(pattern.split('/').filter(|name| !name.is_empty() && *name != "."));
            if names.is_empty() || names.contains(&"..") || pattern.len() > PATTERN_BYTES_MAX || pattern.contains('\0') {
                return Err(format!("cannot exclude {pattern:?}; write a name like '*.tmp', or a path like /scratch"));
            }
            match (pattern.trim_end_matches('/').contains('/'), pattern.contains(['*', '?'])) {
                (true, true) => Err(format!("cannot exclude {pattern:?}; only a pattern without '/' can have '*' or '?'")),
                (true, false) => Ok(format!("/{}", names.join("/"))),
                (false, _) => Ok(names.concat()),
            }
        };
        let all = patterns.iter().map(check).collect::<Result<std::collections::BTreeSet<_>, _>>()?;
        if all.len() > PATTERNS_MAX {
            return Err(format!("a copy can have at most {PATTERNS_MAX} exclusions"));
        }
        Ok(Exclusions(all.into_iter().collect()))
    }

    /// The patterns.
    pub fn patterns(&self) -> &[String] {
        &self.0
    }
}
