//! Protocol Buffers without a schema. The kubelet's messages have only numbers, texts and nested
//! messages.

/// The bytes are no message, or a field has another type than its reader expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Malformed;

#[derive(Clone, Copy, Debug)]
enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// A message that has arrived. An absent field reads as zero or as empty, and the last of several
/// wins.
#[derive(Debug, Default)]
pub(super) struct Message<'a>(Vec<(u64, Field<'a>)>);

impl<'a> Message<'a> {
    pub(super) fn parse(mut rest: &'a [u8]) -> Result<Message<'a>, Malformed> {
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let key = take_varint(&mut rest)?;
            let mut take = |len: u64, rest: &mut &'a [u8]| {
                let bytes = rest
                    .split_off(..usize::try_from(len).map_err(|_| Malformed)?)
                    .ok_or(Malformed)?;
                fields.push((key >> 3, Field::Bytes(bytes)));
                Ok(())
            };
            match key & 7 {
                0 => fields.push((key >> 3, Field::Number(take_varint(&mut rest)?))),
                1 => take(8, &mut rest)?,
                2 => take(take_varint(&mut rest)?, &mut rest)?,
                5 => take(4, &mut rest)?,
                _ => return Err(Malformed),
            }
        }

        Ok(Message(fields))
    }

    fn all(&self, number: u64) -> impl Iterator<Item = Field<'a>> {
        self.0
            .iter()
            .filter(move |(own, _)| *own == number)
            .map(|(_, field)| *field)
    }

    pub(super) fn has(&self, number: u64) -> bool {
        self.all(number).next().is_some()
    }

    pub(super) fn number(&self, number: u64) -> Result<u64, Malformed> {
        match self.all(number).last() {
            None => Ok(0),
            Some(Field::Number(value)) => Ok(value),
            Some(Field::Bytes(_)) => Err(Malformed),
        }
    }

    pub(super) fn text(&self, number: u64) -> Result<&'a str, Malformed> {
        self.all(number).last().map_or(Ok(""), Field::text)
    }

    pub(super) fn texts(&self, number: u64) -> Result<Vec<&'a str>, Malformed> {
        self.all(number).map(Field::text).collect()
    }

    pub(super) fn message(&self, number: u64) -> Result<Message<'a>, Malformed> {
        Message::parse(self.all(number).last().map_or(Ok(&[][..]), Field::bytes)?)
    }

    /// The value that a map of texts has for a key.
    pub(super) fn lookup(&self, number: u64, key: &str) -> Result<Option<&'a str>, Malformed> {
        let mut found = None;
        for entry in self.all(number) {
            let entry = Message::parse(entry.bytes()?)?;
            if entry.text(1)? == key {
                found = Some(entry.text(2)?);
            }
        }
        Ok(found)
    }
}

impl<'a> Field<'a> {
    fn bytes(self) -> Result<&'a [u8], Malformed> {
        match self {
            Field::Bytes(bytes) => Ok(bytes),
            Field::Number(_) => Err(Malformed),
        }
    }

    fn text(self) -> Result<&'a str, Malformed> {
        str::from_utf8(self.bytes()?).map_err(|_| Malformed)
    }
}

fn take_varint(rest: &mut &[u8]) -> Result<u64, Malformed> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = rest.split_off_first().ok_or(Malformed)?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(Malformed)
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value > 0x7f {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

/// Encodes a field with a number. A message is its fields, one after the other.
pub(super) fn number(field: u64, value: u64) -> Vec<u8> {
    [varint(field << 3), varint(value)].concat()
}

/// Encodes a field with a text.
pub(super) fn text(field: u64, value: &str) -> Vec<u8> {
    nested(field, &[value.into()])
}

/// Encodes a field with a message.
pub(super) fn nested(field: u64, fields: &[Vec<u8>]) -> Vec<u8> {
    let body = fields.concat();
    [varint(field << 3 | 2), varint(body.len() as u64), body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_survive_a_round_trip() {
        let long = "é".repeat(200);
        let entry = |key, value| nested(8, &[text(1, key), text(2, value)]);
        let bytes = [
            number(1, u64::MAX),
            text(300, &long),
            nested(3, &[number(1, 7)]),
            entry("a", "1"),
            entry("b", "2"),
        ]
        .concat();
        let message = Message::parse(&bytes).unwrap();

        assert_eq!(
            (message.number(1), message.text(300)),
            (Ok(u64::MAX), Ok(&*long))
        );
        assert_eq!(message.message(3).unwrap().number(1), Ok(7));
        assert_eq!(
            (message.lookup(8, "a"), message.lookup(8, "c")),
            (Ok(Some("1")), Ok(None))
        );
        assert_eq!(
            (message.number(9), message.text(9), message.has(9)),
            (Ok(0), Ok(""), false)
        );
        assert_eq!(
            (message.text(1), message.number(3)),
            (Err(Malformed), Err(Malformed))
        );
    }

    #[test]
    fn lengths_beyond_the_end_are_refused() {
        let huge = [vec![0x0a], varint(u64::MAX)].concat();
        for bytes in [
            &b"\x0a\x05abc"[..],
            b"\x08",
            &[0xff; 11],
            b"\x09\x01",
            b"\x0b",
            &huge,
        ] {
            assert_eq!(Message::parse(bytes).err(), Some(Malformed), "{bytes:?}");
        }
    }
}
