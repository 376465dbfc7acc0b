//! The copy of the configuration that each disk carries. With it, the disks alone are enough to
//! check a stopped cluster or to recover its data.
//!
//! ```text
//! the two halves of the blocks between the labels and the log, written one after the other;
//! the higher valid number wins
//!   magic "PULSARCF" | format u32 | length u32 | number u64 | blake3 of the rest (32)
//!   | configuration (postcard) | from level 15 on, the position of the node's store (postcard)
//! ```
//!
//! Invariants: a cluster never reads it while it runs. People and checks of stopped clusters use
//! it, and so does a daemon that starts without its Raft state. A torn write is detected by its
//! checksum and leaves the other copy intact.
//!
//! Excludes: when a node writes it (`config_sync`), and everything else on the disk (`format`).

use crate::BlockDevice;
use crate::format::{LOG_START, Label, OpenError, read_label};
use bytes::Bytes;
use cluster::config::stored::Config2;
use cluster::config::{Config, Level};
use cluster::node::StorePosition;
use cluster::{BLOCK_SIZE, BoxFuture, Epoch};
use std::io;

/// The first bytes of a copy.
pub const MAGIC: &[u8; 8] = b"PULSARCF";
/// The version of the encoding.
pub const FORMAT: u32 = 2;
const HEADER_BYTES: usize = 56;
/// The first block after the labels.
const FIRST: u64 = 2;

/// The contents of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigCopy {
    /// The higher number wins.
    pub number: u64,
    /// The configuration.
    pub config: Config,
    /// How far the node's store had got when the disk took the configuration.
    pub store: Option<StorePosition>,
    /// If a later configuration was too large for the disk: the last epoch in which the disk has
    /// served. Its copies may lie in other places than this configuration says.
    pub outgrown_in: Option<Epoch>,
}

/// The number of blocks that a disk has for one copy.
fn free_space_of(label: Option<&Label>) -> u64 {
    (label.map_or(LOG_START, |label| label.geometry.log_start) - FIRST) / 2
}

async fn free_space(device: &dyn BlockDevice) -> u64 {
    free_space_of(read_label(device).await.ok().as_ref())
}

/// Encodes a copy. Returns `None` if it needs more than `free_space` blocks.
pub fn encode(
    config: &Config,
    store: Option<StorePosition>,
    number: u64,
    free_space: u64,
) -> Option<Bytes> {
    let mut body = config
        .append_sections(postcard::to_vec(config).ok()?)
        .ok()?;
    if let Some(store) = store.filter(|_| config.level >= Level::GUARDS) {
        postcard::to_extend(&store, &mut body).ok()?;
    }

    let blocks = (HEADER_BYTES + body.len()).div_ceil(BLOCK_SIZE);
    if blocks as u64 > free_space {
        return None;
    }

    let mut bytes = Vec::with_capacity(blocks * BLOCK_SIZE);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&FORMAT.to_le_bytes());
    bytes.extend_from_slice(&u32::try_from(body.len()).ok()?.to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(blake3::hash(&body).as_bytes());
    bytes.extend_from_slice(&body);
    bytes.resize(blocks * BLOCK_SIZE, 0);
    Some(Bytes::from(bytes))
}

/// Decodes a copy.
pub fn decode(bytes: &[u8]) -> Option<ConfigCopy> {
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

    let mut store = None;
    let config = match format {
        1 => postcard::from_bytes::<Config2>(body).ok()?.into(),
        _ => {
            let (mut config, rest) = postcard::take_from_bytes::<Config>(body).ok()?;
            let rest = config.read_sections(rest).ok()?;
            if config.level >= Level::GUARDS && !rest.is_empty() {
                store = Some(postcard::from_bytes(rest).ok()?);
            }
            config
        }
    };
    Some(ConfigCopy {
        number: u64::from_le_bytes(header.get(16..24)?.try_into().ok()?),
        config,
        store,
        outgrown_in: None,
    })
}

/// Reads the newest configuration that a disk carries. Returns `None` if there is none.
///
/// # Errors
/// If a copy cannot be read, and the disk has no other one.
pub fn read(device: &dyn BlockDevice) -> BoxFuture<'_, io::Result<Option<ConfigCopy>>> {
    Box::pin(async move {
        let mut found = Vec::new();
        let mut unreadable = None;
        for copy in read_both(device).await {
            match copy {
                Ok(copy) => found.extend(copy),
                Err(e) if e.kind() == io::ErrorKind::InvalidData => {}
                Err(e) => unreadable = Some(e),
            }
        }

        match (found.into_iter().max_by_key(|copy| copy.number), unreadable) {
            (None, Some(e)) => Err(e),
            (newest, _) => Ok(newest),
        }
    })
}

/// A copy that was never written is `None`, and a damaged one is the error `InvalidData`.
type ReadCopy = io::Result<Option<ConfigCopy>>;

/// Reads both copies.
pub fn read_both(device: &dyn BlockDevice) -> BoxFuture<'_, [ReadCopy; 2]> {
    Box::pin(async move {
        let label = read_label(device).await.ok();
        let free_space = free_space_of(label.as_ref());
        let mut copies = [
            read_copy(device, FIRST, free_space).await,
            read_copy(device, FIRST + free_space, free_space).await,
        ];

        let outgrown = label.filter(|label| label.is_outgrown);
        for copy in copies.iter_mut().flatten().flatten() {
            copy.outgrown_in = outgrown.as_ref().map(|label| label.epoch);
        }
        copies
    })
}

async fn read_copy(
    device: &dyn BlockDevice,
    place: u64,
    free_space: u64,
) -> io::Result<Option<ConfigCopy>> {
    let head = device.read(place, 1).await?;
    if head.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }

    let length = head
        .get(12..)
        .and_then(<[u8]>::first_chunk)
        .map_or(0, |bytes| u32::from_le_bytes(*bytes));
    let blocks = (HEADER_BYTES + length as usize)
        .div_ceil(BLOCK_SIZE)
        .min(free_space as usize);
    let found = decode(&if blocks > 1 {
        device.read(place, blocks).await?
    } else {
        head
    });
    found
        .map(Some)
        .ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Whether a disk has space for a copy of this configuration.
pub fn has_space<'a>(device: &'a dyn BlockDevice, config: &'a Config) -> BoxFuture<'a, bool> {
    Box::pin(async move { encode(config, None, 0, free_space(device).await).is_some() })
}

/// Writes a configuration, or skips it if it is too large. Both copies get it, so that one bad
/// sector brings back no older one.
///
/// # Errors
/// If the disk cannot be read or written.
pub fn write<'a>(device: &'a dyn BlockDevice, config: &'a Config) -> BoxFuture<'a, io::Result<()>> {
    Box::pin(async move {
        let mut carried = Carried::read(device).await?;
        carried.replace(device, config, None).await
    })
}

/// The newest copy of a disk. Its only writer need not read it again.
pub(crate) struct Carried {
    free_space: u64,
    number: u64,
    pub config: Option<Config>,
    /// Whether both copies have that configuration.
    pub is_redundant: bool,
}

impl Carried {
    /// Fails only if the label cannot be read either. Copies in bad sectors count as missing, so
    /// that the next write repairs them.
    pub(crate) async fn read(device: &dyn BlockDevice) -> io::Result<Carried> {
        let log_start = match read_label(device).await {
            Ok(label) => label.geometry.log_start,
            Err(OpenError::Io(error)) => return Err(error),
            Err(_) => LOG_START,
        };
        let free_space = (log_start - FIRST) / 2;

        let mut found = Vec::new();
        for place in [FIRST, FIRST + free_space] {
            match read_copy(device, place, free_space).await {
                Ok(copy) => found.extend(copy),
                Err(e) => tracing::warn!("a disk's copy of the configuration is damaged: {e}"),
            }
        }

        let is_redundant = matches!(&found[..], [first, second] if first.config == second.config);
        let newest = found.into_iter().max_by_key(|copy| copy.number);
        let (number, config) = newest.map(|copy| (copy.number, copy.config)).unzip();
        Ok(Carried {
            free_space,
            number: number.unwrap_or(0),
            config,
            is_redundant,
        })
    }

    /// The bytes that the disk has for a configuration.
    pub(crate) fn space_bytes(&self) -> u64 {
        self.free_space * BLOCK_SIZE as u64
    }

    /// Writes both copies. The old configuration stays if this one is too large.
    pub(crate) async fn replace(
        &mut self,
        device: &dyn BlockDevice,
        config: &Config,
        store: Option<StorePosition>,
    ) -> io::Result<()> {
        for number in [self.number + 1, self.number + 2] {
            let Some(bytes) = encode(config, store, number, self.free_space) else {
                tracing::warn!(
                    "the configuration is too large for a disk, so 'pulsar salvage' and 'pulsar \
                     recover' need a larger disk beside it"
                );
                return Ok(());
            };
            device
                .write(FIRST + number % 2 * self.free_space, vec![bytes])
                .await?;
            device.flush().await?;
            self.number = number;
        }

        self.config = Some(config.clone());
        self.is_redundant = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::devices::file::FileDevice;
    use cluster::config::CopyMap;
    use cluster::testing::test_config;

    #[tokio::test]
    async fn either_copy_holds_the_newest_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let device = FileDevice::create(dir.path().join("d"), 1 << 20).unwrap();
        assert!(read(&device).await.unwrap().is_none());
        let mut config = test_config(3, 2, 1 << 18);
        for (epoch, damaged) in (1..=4).zip([0, 0, 1, 1]) {
            config.epoch = cluster::Epoch(epoch);
            write(&device, &config).await.unwrap();
            device
                .write(
                    FIRST + damaged * free_space(&device).await,
                    vec![Bytes::from(vec![7; BLOCK_SIZE])],
                )
                .await
                .unwrap();
            assert_eq!(
                read(&device).await.unwrap().map(|found| found.config),
                Some(config.clone())
            );
        }
    }

    #[test]
    fn malformed_copies_are_refused() {
        assert!(decode(b"").is_none());
        assert!(decode(&[0xff; 4096]).is_none());
        let mut bytes = encode(&test_config(3, 2, 1 << 18), None, 1, 3)
            .unwrap()
            .to_vec();
        bytes[12..16].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(decode(&bytes).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_thousand_large_disks_fit() {
        let device = crate::testing::SimDisk::new(1 << 18, 1);
        crate::format_disk(&device, [1; 16], [2; 16]).await.unwrap();
        let mut config = test_config(3, 2, 1 << 18);
        let disk = config.disks.values().next().unwrap().clone();
        let mirror = config.mirrors.values().next().unwrap().clone();
        config
            .disks
            .extend((10..1010).map(|id| (cluster::DiskId(id), disk.clone())));
        config
            .mirrors
            .extend((10..8010).map(|id| (cluster::MirrorId(id), mirror.clone())));

        for copy in config
            .mirrors
            .values_mut()
            .flat_map(|mirror| &mut mirror.members)
        {
            copy.map = CopyMap::contiguous(1 << 33);
        }

        for number in [2, 4] {
            write(&device, &config).await.unwrap();
            let found = read(&device).await.unwrap().unwrap();
            assert!(found.number == number && found.config == config);
        }
    }
}
