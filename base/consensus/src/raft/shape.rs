//! Checks the shape of a protobuf message before the `protobuf` crate parses it.
//!
//! That crate skips unknown *groups* by recursion without a limit, so a small message can overflow
//! the stack (RUSTSEC-2024-0437). Raft's messages have no groups, and this check refuses all that
//! do.

use protobuf::Message as _;
use raft::eraftpb::{EntryType, Message};

/// The fields of a message that are messages themselves, by number.
struct Shape(&'static [(u64, Shape)]);

const FLAT: Shape = Shape(&[]);
/// The entries, and the snapshot with its metadata and their voters.
const MESSAGE: Shape = Shape(&[(7, FLAT), (9, Shape(&[(2, Shape(&[(1, FLAT)]))]))]);
/// The single changes.
const CONF_CHANGE_V2: Shape = Shape(&[(2, FLAT)]);

/// Parses a message from another node. The changes of the voters in its entries are then safe to
/// parse, too.
pub(crate) fn parse(bytes: &[u8]) -> Result<Message, String> {
    let malformed = || "it is cut off, or has a field of a forbidden type".to_owned();
    check(bytes, &MESSAGE).ok_or_else(malformed)?;
    let message = Message::parse_from_bytes(bytes).map_err(|e| e.to_string())?;
    for entry in &message.entries {
        match entry.get_entry_type() {
            EntryType::EntryNormal => {}
            EntryType::EntryConfChange => check(&entry.data, &FLAT).ok_or_else(malformed)?,
            EntryType::EntryConfChangeV2 => {
                check(&entry.data, &CONF_CHANGE_V2).ok_or_else(malformed)?
            }
        }
    }

    Ok(message)
}

fn check(mut bytes: &[u8], shape: &Shape) -> Option<()> {
    while !bytes.is_empty() {
        // The crate would cut a longer tag down to 32 bits, and see another field.
        let tag = u64::from(u32::try_from(varint(&mut bytes)?).ok()?);
        let length = match tag & 7 {
            0 => varint(&mut bytes).map(|_| 0)?,
            1 => 8,
            2 => usize::try_from(varint(&mut bytes)?).ok()?,
            5 => 4,
            _ => return None,
        };
        let (field, rest) = bytes.split_at_checked(length)?;
        if let Some((_, inner)) = shape.0.iter().find(|(number, _)| *number == tag >> 3) {
            (tag & 7 == 2).then(|| check(field, inner))??;
        }

        bytes = rest;
    }
    Some(())
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let length = bytes.iter().take(10).position(|byte| byte & 0x80 == 0)? + 1;
    let (digits, rest) = bytes.split_at(length);
    *bytes = rest;
    digits.iter().rev().try_fold(0u64, |value, digit| {
        Some(value.checked_mul(0x80)? | u64::from(digit & 0x7f))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::eraftpb::Entry;

    fn field(number: u32, body: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut stream = protobuf::CodedOutputStream::vec(&mut bytes);
        stream
            .write_bytes(number, body)
            .and_then(|()| stream.flush())
            .unwrap();
        drop(stream);
        bytes
    }

    #[test]
    fn nested_groups_are_refused_everywhere() {
        // Each pair of bytes opens a group in the unknown field 20.
        let groups = [0xa3, 0x01].repeat(1 << 19);
        let within = |path: &[u32]| {
            path.iter()
                .rev()
                .fold(groups.clone(), |body, number| field(*number, &body))
        };
        let entry = |entry_type, data: Vec<u8>| {
            let entries = vec![Entry {
                entry_type,
                data: data.into(),
                ..Entry::default()
            }]
            .into();
            Message {
                entries,
                term: u64::MAX,
                ..Message::default()
            }
            .write_to_bytes()
            .unwrap()
        };
        for path in [&[][..], &[7], &[9], &[9, 2], &[9, 2, 1]] {
            assert!(parse(&within(path)).is_err(), "{path:?}");
        }

        assert!(parse(&entry(EntryType::EntryConfChange, within(&[]))).is_err());
        assert!(parse(&entry(EntryType::EntryConfChangeV2, within(&[2]))).is_err());
        assert_eq!(
            parse(&entry(EntryType::EntryNormal, within(&[])))
                .unwrap()
                .entries[0]
                .data,
            groups,
            "a request is only bytes"
        );
    }
}
