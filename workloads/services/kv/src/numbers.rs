//! Numbers in words, by the rules of Redis.

use crate::reply::{Outcome, Reply};

/// Reads an integer in its only spelling: without spaces, a plus, or leading zeros.
pub(crate) fn integer(word: &[u8]) -> Option<i64> {
    let is_plain = word == b"0" || matches!(word, [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    std::str::from_utf8(word)
        .ok()
        .filter(|_| is_plain)?
        .parse()
        .ok()
}

pub(crate) fn whole(word: &[u8]) -> Outcome<i64> {
    integer(word).ok_or_else(|| Reply::error("ERR value is not an integer or out of range"))
}

pub(crate) fn count(word: &[u8]) -> Outcome<usize> {
    let count = integer(word).and_then(|count| usize::try_from(count).ok());
    count.ok_or_else(|| Reply::error("ERR value is out of range, must be positive"))
}

pub(crate) fn sum(a: i64, b: i64) -> Outcome<i64> {
    a.checked_add(b)
        .ok_or_else(|| Reply::error("ERR increment or decrement would overflow"))
}

pub(crate) fn fraction(word: &[u8]) -> Option<f64> {
    std::str::from_utf8(word)
        .ok()?
        .parse()
        .ok()
        .filter(|number: &f64| !number.is_nan())
}

/// Adds, and prints the sum. Redis adds with more digits than it prints. Here the fifteen digits
/// that a number can keep hide the rounding errors, so 0.1 + 0.2 is 0.3. `None` if the sum is not
/// finite.
pub(crate) fn sum_of_fractions(a: f64, b: f64) -> Option<String> {
    let decimals = (14.0 - a.abs().max(b.abs()).log10().floor()).clamp(0.0, 17.0) as usize;
    let rounded: f64 = format!("{:.decimals$}", a + b).parse().ok()?;
    // The addition turns -0 into 0.
    rounded.is_finite().then(|| (rounded + 0.0).to_string())
}
