//! The patterns of `KEYS`, `SCAN` and `CONFIG GET`.

use crate::reply::{Outcome, Reply};

/// A match takes at most this many steps for each byte of a name.
const BYTES_MAX: usize = 1024;
/// A pattern with more stars matches nothing, as in Redis.
const STARS_MAX: usize = 1000;

/// A pattern with `*`, `?`, `[…]` and `\`.
#[derive(Clone, Copy)]
pub(crate) struct Glob<'a>(&'a [u8]);

impl<'a> Glob<'a> {
    pub(crate) const ALL: Glob<'static> = Glob(b"*");

    pub(crate) fn new(pattern: &'a [u8]) -> Outcome<Glob<'a>> {
        if pattern.iter().filter(|byte| **byte == b'*').count() > STARS_MAX {
            return Ok(Glob(b"[]"));
        }
        if pattern.len() > BYTES_MAX {
            return Err(Reply::error(format!("ERR a pattern may have at most {BYTES_MAX} bytes")));
        }
        Ok(Glob(pattern))
    }

    pub(crate) fn matches(self, mut name: &[u8]) -> bool {
        // Only the last star needs another attempt.
        let (mut pattern, mut star) = (self.0, None::<(&[u8], &[u8])>);
        loop {
            match (pattern, name) {
                ([b'*'], _) | ([], []) => return true,
                ([b'*', rest @ ..], _) => (pattern, star) = (rest, Some((rest, name))),
                _ => match (name.split_first().and_then(|(byte, tail)| Some((step(pattern, *byte)?, tail))), star) {
                    (Some(rests), _) => (pattern, name) = rests,
                    (None, Some((rest, [_, tail @ ..]))) => (pattern, name, star) = (rest, tail, Some((rest, tail))),
                    (None, _) => return false,
                },
            }
        }
    }
}

/// Returns the rest of a pattern whose first part matches this byte.
fn step(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_negated, mut class) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', own, rest @ ..] | [own, rest @ ..] => return (*own == byte).then_some(rest),
    };
    let mut is_found = false;
    loop {
        let (from, to, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return (is_found != is_negated).then_some(rest),
            [b'\\', own, rest @ ..] => (own, own, rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [own, rest @ ..] => (own, own, rest),
        };
        (is_found, class) = (is_found || (from.min(to)..=from.max(to)).contains(&&byte), rest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_without_endless_attempts() {
        let matches = |pattern: &str, name: &str| Glob(pattern.as_bytes()).matches(name.as_bytes());
        assert!(matches("h?l*o", "hello") && matches("h[a-e]l[^x]o", "hello") && matches("a\\*", "a*") && matches("**", ""));
        assert!(!matches("h[^e]llo", "hello") && !matches("a\\*", "ab") && !matches("a", "ab") && !matches("?", ""));
        assert!(!matches(&format!("{}b", "a*".repeat(100)), &"a".repeat(10_000)));
    }
}
