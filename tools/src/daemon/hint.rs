//! The copy of the configuration that each disk carries. With it, the disks alone are enough to check a stopped cluster or to
//! recover its data.
//!
//! ```text
//! blocks 2..5, 5..8 of the disk, written in turn; the valid one with the higher number wins
//!   magic "PULSARCF" | format u32 | length u32 | number u64 | blake3 of the rest (32) | configuration (postcard)
//! ```
//!
//! Invariants: it is a hint, and a cluster never relies on it while it runs. People and checks of stopped clusters use it, and
//! so does a daemon that starts without its Raft state. A torn write is detected by its checksum and leaves the other copy
//! intact.
//!
//! Excludes: everything else on the disk (`mirror::format`).

use bytes::Bytes;
use cluster::BLOCK_SIZE;
use cluster::config::Config;
use cluster::config::stored::Config2;
use mirror::BlockDevice;

const MAGIC: &[u8; 8] = b"PULSARCF";
const FORMAT: u32 = 2;
const HEADER_BYTES: usize = 56;
/// Blocks of one copy.
const BLOCKS: usize = 3;
/// First blocks of the copies.
const PLACES: [u64; 2] = [2, 5];
const _: () = assert!(PLACES[1] + BLOCKS as u64 <= mirror::format::LOG_START, "the log starts after the copies");

fn encode(config: &Config, number: u64) -> Option<Bytes> {
    let body = postcard::to_allocvec(config).ok()?;
    if body.len() > BLOCKS * BLOCK_SIZE - HEADER_BYTES {
        return None;
    }
    let mut bytes = Vec::with_capacity(BLOCKS * BLOCK_SIZE);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&FORMAT.to_le_bytes());
    bytes.extend_from_slice(&u32::try_from(body.len()).ok()?.to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(blake3::hash(&body).as_bytes());
    bytes.extend_from_slice(&body);
    bytes.resize(BLOCKS * BLOCK_SIZE, 0);
    Some(Bytes::from(bytes))
}

fn decode(bytes: &[u8]) -> Option<(u64, Config)> {
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    let number = |at: usize| Some(u32::from_le_bytes(header.get(at..at + 4)?.try_into().ok()?));
    let format = number(8)?;
    if header.get(..8)? != MAGIC || !(1..=FORMAT).contains(&format) {
        return None;
    }
    let body = rest.get(..number(12)? as usize)?;
    if header.get(24..56)? != blake3::hash(body).as_bytes() {
        return None;
    }
    let config = match format {
        1 => postcard::from_bytes::<Config2>(body).ok()?.into(),
        _ => postcard::from_bytes(body).ok()?,
    };
    Some((u64::from_le_bytes(header.get(16..24)?.try_into().ok()?), config))
}

/// Reads the newest configuration that a disk carries, with its number. Returns `None` if there is none.
///
/// # Errors
/// If the disk cannot be read.
pub async fn read(device: &dyn BlockDevice) -> std::io::Result<Option<(u64, Config)>> {
    let mut newest = None;
    for place in PLACES {
        let found = decode(&device.read(place, BLOCKS).await?);
        if found.as_ref().map(|(n, _)| *n) > newest.as_ref().map(|(n, _): &(u64, Config)| *n) {
            newest = found;
        }
    }
    Ok(newest)
}

/// Whether a disk has room for a copy of this configuration.
#[must_use]
pub fn has_room(config: &Config) -> bool {
    encode(config, 0).is_some()
}

/// Writes a configuration, or skips it if it is too large.
///
/// # Errors
/// If the disk cannot be read or written.
pub async fn write(device: &dyn BlockDevice, config: &Config) -> std::io::Result<()> {
    let number = read(device).await?.map_or(0, |(n, _)| n) + 1;
    let Some(bytes) = encode(config, number) else {
        tracing::warn!(
            "the configuration is too large to store on the disks as well; offline checks will need the state directory"
        );
        return Ok(());
    };
    device.write(PLACES[(number % 2) as usize], vec![bytes]).await?;
    device.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::three;
    use mirror::FileDevice;

    #[tokio::test]
    async fn the_newest_intact_copy_wins() {
        let dir = tempfile::tempdir().unwrap();
        let device = FileDevice::create(dir.path().join("d"), 1 << 20).unwrap();
        assert!(read(&device).await.unwrap().is_none());
        let mut config = three();
        for epoch in 1..=4 {
            config.epoch = cluster::Epoch(epoch);
            write(&device, &config).await.unwrap();
            assert_eq!(read(&device).await.unwrap(), Some((epoch, config.clone())));
        }
        // The write of the fifth configuration is torn.
        device.write(PLACES[1], vec![Bytes::from(vec![7; BLOCK_SIZE])]).await.unwrap();
        let (number, found) = read(&device).await.unwrap().unwrap();
        assert_eq!((number, found.epoch), (4, cluster::Epoch(4)));
    }

    #[test]
    fn malformed_copies_are_refused() {
        assert!(decode(b"").is_none());
        assert!(decode(&[0xff; 4096]).is_none());
        let mut bytes = encode(&three(), 1).unwrap().to_vec();
        bytes[12..16].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(decode(&bytes).is_none());
    }
}
