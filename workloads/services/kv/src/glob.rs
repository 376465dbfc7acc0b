//! The patterns of `KEYS`, `SCAN` and `CONFIG GET`.

use crate::reply::{Outcome, Reply};

const BYTES_MAX: usize = 1024;
/// One command may spend this many steps, beyond `STEPS_PER_BYTE` for each byte of each name.
const STEPS: usize = 20_000_000;
const STEPS_PER_BYTE: usize = 4;
/// A pattern with more stars matches nothing, as in Redis.
const STARS_MAX: usize = 1000;

/// A pattern with `*`, `?`, `[…]` and `\`.
pub(crate) struct Glob<'a> {
    pattern: &'a [u8],
    /// A command keeps its thread while it matches, and the node's heartbeats need the thread too.
    steps_left: usize,
}

impl<'a> Glob<'a> {
    pub(crate) const ALL: Glob<'static> = Glob {
        pattern: b"*",
        steps_left: STEPS,
    };

    pub(crate) fn new(pattern: &'a [u8]) -> Outcome<Glob<'a>> {
        if pattern.iter().filter(|byte| **byte == b'*').count() > STARS_MAX {
            return Ok(Glob {
                pattern: b"[]",
                steps_left: STEPS,
            });
        }

        if pattern.len() > BYTES_MAX {
            return Err(Reply::error(format!(
                "ERR a pattern may have at most {BYTES_MAX} bytes"
            )));
        }

        Ok(Glob {
            pattern,
            steps_left: STEPS,
        })
    }

    /// Keeps the items whose names match.
    pub(crate) fn select<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        name: impl Fn(&T) -> &[u8],
    ) -> Outcome<Vec<T>> {
        let choose = |item| {
            self.matches(name(&item))
                .map(|matches| matches.then_some(item))
                .transpose()
        };
        items.into_iter().filter_map(choose).collect()
    }

    pub(crate) fn matches(&mut self, mut name: &[u8]) -> Outcome<bool> {
        self.steps_left += STEPS_PER_BYTE * (name.len() + 1);
        // Only the last star needs another attempt.
        let mut pattern = self.pattern;
        let mut star = None::<(&[u8], &[u8])>;
        loop {
            let (steps, rests) = match (pattern, name) {
                ([b'*'], _) | ([], []) => return Ok(true),
                ([b'*', rest @ ..], _) => {
                    star = Some((rest, name));
                    (1, Some((rest, name)))
                }
                ([], _) | (_, []) => (1, None),
                (_, [byte, tail @ ..]) => {
                    let (fits, rest) = step(pattern, *byte);
                    (pattern.len() - rest.len(), fits.then_some((rest, tail)))
                }
            };

            let too_slow = || {
                Reply::error(
                    "ERR this pattern takes too long on these names; use a simpler one, or SCAN",
                )
            };
            self.steps_left = self.steps_left.checked_sub(steps).ok_or_else(too_slow)?;

            match (rests, star) {
                (Some(rests), _) => (pattern, name) = rests,
                (None, Some((rest, [_, tail @ ..]))) => {
                    pattern = rest;
                    name = tail;
                    star = Some((rest, tail));
                }
                (None, _) => return Ok(false),
            }
        }
    }
}

/// Returns whether the first part of a pattern matches this byte, and the rest of the pattern.
fn step(pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    let (is_negated, mut class) = match pattern {
        [] => return (false, pattern),
        [b'?', rest @ ..] => return (true, rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', own, rest @ ..] | [own, rest @ ..] => return (*own == byte, rest),
    };
    let mut is_found = false;
    loop {
        let (from, to, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return (is_found != is_negated, rest),
            [b'\\', own, rest @ ..] => (own, own, rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [own, rest @ ..] => (own, own, rest),
        };
        is_found = is_found || (from.min(to)..=from.max(to)).contains(&&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_without_endless_attempts() {
        let matches = |pattern: &str, name: &str| {
            Glob::new(pattern.as_bytes())
                .unwrap()
                .matches(name.as_bytes())
                .unwrap()
        };
        assert!(
            matches("h?l*o", "hello")
                && matches("h[a-e]l[^x]o", "hello")
                && matches("a\\*", "a*")
                && matches("**", "")
        );
        assert!(
            !matches("h[^e]llo", "hello")
                && !matches("a\\*", "ab")
                && !matches("a", "ab")
                && !matches("?", "")
        );
        assert!(!matches(
            &format!("{}b", "a*".repeat(100)),
            &"a".repeat(10_000)
        ));
    }
}
