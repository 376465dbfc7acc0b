//! Assigns keys to partitions, as Redis Cluster does.

const SLOTS: u32 = 16_384;

/// The checksum CRC-16/XMODEM.
pub(crate) fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, byte| {
        let top = (crc >> 8) ^ u16::from(*byte);
        let top = top ^ (top >> 4);
        (crc << 8) ^ (top << 12) ^ (top << 5) ^ top
    })
}

/// One of 16,384 classes of keys. If a key has a `{tag}`, only the tag counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Slot(u16);

impl Slot {
    pub(crate) fn of(key: &[u8]) -> Slot {
        let after = key
            .iter()
            .position(|byte| *byte == b'{')
            .map(|at| &key[at + 1..]);
        let tag =
            after.and_then(|after| Some(&after[..after.iter().position(|byte| *byte == b'}')?]));
        Slot(crc16(tag.filter(|tag| !tag.is_empty()).unwrap_or(key)) % SLOTS as u16)
    }

    pub(crate) fn partition(self, partitions: u16) -> u16 {
        (u32::from(self.0) * u32::from(partitions) / SLOTS) as u16
    }
}

/// The place of a partition in its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// Its number, from 0.
    pub index: u16,
    /// The number of all partitions.
    pub count: u16,
}

impl Share {
    pub(crate) fn has(self, key: &[u8]) -> bool {
        self.count == 1 || Slot::of(key).partition(self.count) == self.index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored keys would be lost if these numbers changed.
    #[test]
    fn slots_equal_those_of_redis() {
        let slots = [&b"123456789"[..], b"foo", b"a{foo}b{c}"].map(|key| Slot::of(key).0);
        assert_eq!(slots, [0x31c3, 12_182, 12_182]);
        assert_ne!(Slot::of(b"{}{foo}"), Slot::of(b"foo"));
        assert_eq!(
            [0, 5461, 5462, 16_383].map(|slot| Slot(slot).partition(3)),
            [0, 0, 1, 2]
        );
    }
}
