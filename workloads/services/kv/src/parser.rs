//! Reads a client's commands: arrays of values, or inline lines.
//!
//! Invariants:
//! - A command beyond the limit is refused when its lengths arrive, before its data.
//! - The parser never recurses, and looks at each byte a bounded number of times, however the bytes
//!   arrive.

use crate::numbers::integer;
use bytes::{Buf, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

/// The size limit of a command, and of a transaction.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;
/// The size limit of an inline command.
const LINE_BYTES_MAX: usize = 64 << 10;
/// The size limit of a line with a length.
const LENGTH_BYTES_MAX: usize = 32;
/// The length of the shortest encoding of a word.
const WORD_BYTES_MIN: usize = 6;

/// The size that counts against [`REQUEST_BYTES_MAX`].
pub(crate) fn size_of(words: &[Bytes]) -> usize {
    words.iter().map(|word| word.len() + WORD_BYTES_MIN).sum()
}

/// The command that has begun to arrive.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Parser {
    words: Vec<Bytes>,
    /// The number of words that are still to come.
    missing: usize,
    /// The length of the next word, if it is known.
    length: Option<usize>,
    /// The least size that the command can have.
    size: usize,
    /// The number of bytes at the start of the input that hold no line break.
    searched: usize,
}

impl Parser {
    /// Takes the next command out of `input`. `None` if it is not complete yet.
    ///
    /// # Errors
    /// If the input breaks the protocol, or the command exceeds `limit`. The connection must end
    /// then.
    pub fn next(
        &mut self,
        input: &mut BytesMut,
        limit: usize,
    ) -> Result<Option<Vec<Bytes>>, String> {
        while self.missing == 0 {
            let Some(&first) = input.first() else {
                return Ok(None);
            };

            if first != b'*' {
                let Some(line) =
                    self.line(input, LINE_BYTES_MAX.min(limit), "too big inline request")?
                else {
                    return Ok(None);
                };
                match split(&line).ok_or("unbalanced quotes in request")? {
                    words if words.is_empty() => continue,
                    words => return Ok(Some(words)),
                }
            }

            let Some(line) = self.line(input, LENGTH_BYTES_MAX, "invalid multibulk length")? else {
                return Ok(None);
            };

            self.missing = usize::try_from(integer(&line[1..]).ok_or("invalid multibulk length")?)
                .unwrap_or(0);
            self.size = 0;
            self.grow(
                self.missing.saturating_mul(WORD_BYTES_MIN),
                limit,
                "invalid multibulk length",
            )?;
        }

        while self.missing > 0 {
            let Some(length) = self.next_length(input, limit)? else {
                return Ok(None);
            };
            let Some(end) = input.get(length..length + 2) else {
                return Ok(None);
            };
            if end != b"\r\n" {
                return Err("a value is longer than its length says".into());
            }

            // The table keeps words for a long time, so they must not share the input's buffer.
            self.words.push(Bytes::copy_from_slice(&input[..length]));
            input.advance(length + 2);
            self.missing -= 1;
            self.length = None;
        }

        Ok(Some(std::mem::take(&mut self.words)))
    }

    /// The memory that the unfinished command may take.
    pub(crate) fn size(&self) -> usize {
        if self.missing == 0 { 0 } else { self.size }
    }

    fn next_length(&mut self, input: &mut BytesMut, limit: usize) -> Result<Option<usize>, String> {
        if self.length.is_none() {
            if let Some(other) = input.first().filter(|first| **first != b'$') {
                return Err(format!("expected '$', got '{}'", other.escape_ascii()));
            }
            let Some(line) = self.line(input, LENGTH_BYTES_MAX, "invalid bulk length")? else {
                return Ok(None);
            };
            let length = integer(&line[1..])
                .and_then(|length| usize::try_from(length).ok())
                .ok_or("invalid bulk length")?;
            self.grow(length, limit, "invalid bulk length")?;
            self.length = Some(length);
        }
        Ok(self.length)
    }

    fn grow(&mut self, bytes: usize, limit: usize, what: &str) -> Result<(), String> {
        self.size = self.size.saturating_add(bytes);
        if self.size > limit {
            Err(format!("{what}: a request may have at most {limit} bytes"))
        } else {
            Ok(())
        }
    }

    /// Takes a line, without its end.
    fn line(
        &mut self,
        input: &mut BytesMut,
        limit: usize,
        too_long: &str,
    ) -> Result<Option<BytesMut>, String> {
        let window = input.len().min(limit);
        let Some(end) = (self.searched..window).find(|at| input[*at] == b'\n') else {
            self.searched = window;
            return if window == limit {
                Err(too_long.into())
            } else {
                Ok(None)
            };
        };

        self.searched = 0;
        let mut line = input.split_to(end + 1);
        line.truncate(end - usize::from(line.ends_with(b"\r\n")));
        Ok(Some(line))
    }
}

/// Splits an inline command into words. `None` if a quote does not end, or no space follows it.
fn split(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Some(words);
        }

        let mut word = Vec::new();
        let mut quote = None;
        loop {
            let (byte, length) = match (quote, line) {
                (Some(_), []) => return None,
                (None, []) => break,
                (None, [byte, ..]) if byte.is_ascii_whitespace() => break,
                (None, [byte @ (b'"' | b'\''), rest @ ..]) => {
                    quote = Some(*byte);
                    line = rest;
                    continue;
                }
                (Some(quote), [byte, rest @ ..]) if *byte == quote => {
                    line = rest
                        .first()
                        .is_none_or(u8::is_ascii_whitespace)
                        .then_some(rest)?;
                    break;
                }
                (Some(b'"'), [b'\\', rest @ ..]) => unescape(rest)?,
                (Some(b'\''), [b'\\', b'\'', ..]) => (b'\'', 2),
                (_, [byte, ..]) => (*byte, 1),
            };
            word.push(byte);
            line = &line[length..];
        }

        words.push(Bytes::copy_from_slice(&word));
    }
}

/// Reads what follows a backslash. Returns the byte, and the length with the backslash.
fn unescape(rest: &[u8]) -> Option<(u8, usize)> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    if let [b'x', high, low, ..] = rest
        && let Some((high, low)) = digit(high).zip(digit(low))
    {
        return Some(((high * 16 + low) as u8, 4));
    }

    let byte = match *rest.first()? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    };
    Some((byte, 2))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(bytes: &[u8], piece: usize) -> (Vec<Vec<Bytes>>, Option<String>) {
        let mut parser = Parser::default();
        let mut input = BytesMut::new();
        let mut commands = Vec::new();
        for piece in bytes.chunks(piece) {
            input.extend_from_slice(piece);
            loop {
                match parser.next(&mut input, REQUEST_BYTES_MAX) {
                    Ok(Some(words)) => commands.push(words),
                    Ok(None) => break,
                    Err(why) => return (commands, Some(why)),
                }
            }
        }

        (commands, None)
    }

    #[test]
    fn both_forms_give_the_same_words() {
        let (commands, error) = read(
            b"*0\r\n\r\n*3\r\n$1\r\na\r\n$3\r\nb\n\xff\r\n$0\r\n\r\n a \"b\\n\\xff\" ''\n",
            1,
        );
        assert_eq!(
            (commands.len(), &commands[0], error),
            (2, &commands[1], None)
        );
    }

    #[test]
    fn excess_is_refused_before_its_data() {
        let wrong: [(&[u8], &str); 7] = [
            (b"*1\r\n$4194304\r\n", "at most 4194304 bytes"),
            (b"*9223372036854775807\r\n", "invalid multibulk length"),
            (b"*1\r\n*", "expected '$', got '*'"),
            (b"*1\r\n$-1\r\n", "invalid bulk length"),
            (b"*1\r\n$1\r\nabc", "longer"),
            (b"get \"a\"b\n", "unbalanced"),
            (&[b'x'; LINE_BYTES_MAX], "too big"),
        ];
        for (bytes, words) in wrong {
            assert!(
                read(bytes, 7).1.is_some_and(|why| why.contains(words)),
                "{words}"
            );
        }
    }

    proptest! {
        #[test]
        fn the_size_of_pieces_never_matters(
            text in "(\\*[0-3]\r\n|\\$[0-2]\r\n|\r\n|[a\"'\\\\ x1$*-]){0,40}",
            piece in 1..9usize,
        ) {
            prop_assert_eq!(read(text.as_bytes(), piece), read(text.as_bytes(), 1000));
        }
    }
}
