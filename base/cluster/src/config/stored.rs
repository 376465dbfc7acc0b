//! The stored encodings of the configuration: its sections. Snapshots contain them, and so does
//! the copy on each disk.

use super::{Config, Level, ReplicaRecord, RestoreRecord, StoredMaps, StoredScopes, legacy};
use crate::ids::FsId;
use crate::{DecodeError, EncodeError, VecMap};
use serde::de::DeserializeOwned;

pub use legacy::stored::{Config2, encode_2};

/// The tags of the sections. A reader skips those that it does not know.
const LABELS: u32 = 1;
const SPREADS: u32 = 2;
const MOVES: u32 = 3;
pub(super) const REVISIONS: u32 = 4;
pub(super) const RESERVES: u32 = 5;
pub(super) const SNAPSHOTS: u32 = 6;
const RETENTION: u32 = 7;
pub(super) const SITES: u32 = 8;
const TENANCIES: u32 = 9;
pub(super) const ROLLBACKS: u32 = 10;
const TIMINGS: u32 = 12;
const BACKGROUND: u32 = 14;
const REPLICAS: u32 = 16;
const CLASSES: u32 = 18;
const REVERTS: u32 = 19;
const TARGET_PLACES: u32 = 24;
const EVENTS: u32 = 25;
const UNCHECKED_MIRRORS: u32 = 26;
const OLDER_COPIES: u32 = 30;
const LOST_BLOCKS: u32 = 31;
const STAND_INS: u32 = 32;
const SCOPES: u32 = 33;
const RESTORES: u32 = 40;
const LAPSES: u32 = 44;
const LIMIT_KINDS: u32 = 47;
const SHARED_MAPPINGS: u32 = 48;
const INODE_NUMBERS: u32 = 49;
const OUTLIVED_DISKS: u32 = 53;
const KEPT_COPIES: u32 = 54;
/// This follows all sections that have members, because it completes these.
const MAPS: u32 = 60;
const CONFIG_SPACE: u32 = 61;
const UNPROMISED_TRIMS: u32 = 62;
const EXPOSED: u32 = 67;
const ALWAYS_CACHED: u32 = 72;

/// Decodes the next value, and advances `rest`.
pub(super) fn next<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, DecodeError> {
    let (value, after) = postcard::take_from_bytes(rest)?;
    *rest = after;
    Ok(value)
}

impl Config {
    /// Appends the sections to an encoding that contains this configuration.
    ///
    /// # Errors
    /// Those of `postcard`.
    pub fn append_sections(&self, mut bytes: Vec<u8>) -> Result<Vec<u8>, EncodeError> {
        let mut tagged = self.tagged_sections()?;
        self.add_snapshot_sections(&mut tagged)?;
        if self.level < Level::FLOOR {
            return legacy::stored::append_sections(self, tagged, bytes);
        }

        let untagged = (&self.pool, &self.returns, &self.drains, &self.safeguards);
        postcard::to_extend(&(untagged, self.level, tagged), &mut bytes)?;

        Ok(bytes)
    }

    fn tagged_sections(&self) -> Result<VecMap<u32, Vec<u8>>, EncodeError> {
        let mut tagged = VecMap::from([
            (LABELS, postcard::to_vec(&self.placement.labels)?),
            (SPREADS, postcard::to_vec(&self.placement.spreads)?),
            (MOVES, postcard::to_vec(&self.placement.moves)?),
            (REVISIONS, postcard::to_vec(&self.revisions)?),
            (RESERVES, postcard::to_vec(&self.pool.reserves)?),
            (SNAPSHOTS, postcard::to_vec(&self.snapshots)?),
            (ROLLBACKS, postcard::to_vec(&self.rollbacks)?),
        ]);
        if !self.reverts.is_empty() {
            tagged.insert(REVERTS, postcard::to_vec(&self.reverts)?);
        }
        if !self.events.is_empty() {
            tagged.insert(EVENTS, postcard::to_vec(&self.events)?);
        }
        if !self.shared_mappings.is_empty() {
            tagged.insert(SHARED_MAPPINGS, postcard::to_vec(&self.shared_mappings)?);
        }
        if !self.always_cached.is_empty() {
            tagged.insert(ALWAYS_CACHED, postcard::to_vec(&self.always_cached)?);
        }
        if !self.unchecked_mirrors.is_empty() {
            let mirrors = postcard::to_vec(&self.unchecked_mirrors)?;
            tagged.insert(UNCHECKED_MIRRORS, mirrors);
        }
        if self.older_copies != super::OlderCopies::default() {
            tagged.insert(OLDER_COPIES, postcard::to_vec(&self.older_copies)?);
        }
        if !self.lost_blocks.is_empty() {
            tagged.insert(LOST_BLOCKS, postcard::to_vec(&self.lost_blocks)?);
        }
        if self.stand_ins != super::StandIns::default() {
            tagged.insert(STAND_INS, postcard::to_vec(&self.stand_ins)?);
        }
        if !self.outlived_disks.is_empty() {
            tagged.insert(OUTLIVED_DISKS, postcard::to_vec(&self.outlived_disks)?);
        }
        if self.kept_copies != super::KeptCopies::default() {
            tagged.insert(KEPT_COPIES, postcard::to_vec(&self.kept_copies)?);
        }
        let maps = StoredMaps::of(self);
        if !maps.is_empty() {
            tagged.insert(MAPS, postcard::to_vec(&maps)?);
        }
        if !self.config_space.is_empty() {
            tagged.insert(CONFIG_SPACE, postcard::to_vec(&self.config_space)?);
        }
        if !self.unpromised_trims.is_empty() {
            tagged.insert(UNPROMISED_TRIMS, postcard::to_vec(&self.unpromised_trims)?);
        }
        if self.background != super::Background::default() {
            tagged.insert(BACKGROUND, postcard::to_vec(&self.background)?);
        }
        if !self.retention.is_empty() {
            tagged.insert(RETENTION, postcard::to_vec(&self.retention)?);
        }
        let restores = self.retention.iter().map(|(fs, own)| (fs, &own.restores));
        let restores = Vec::from_iter(restores.filter(|(_, own)| !own.is_empty()));
        if !restores.is_empty() {
            tagged.insert(RESTORES, postcard::to_vec(&restores)?);
        }

        if self.classes != super::Classes::default() {
            tagged.insert(CLASSES, postcard::to_vec(&self.classes)?);
        }
        if let Some(change) = &self.timing_change {
            tagged.insert(TIMINGS, postcard::to_vec(change)?);
        }
        Ok(tagged)
    }

    /// Adds the fields that `Snapshots` has gained after its encoding was released.
    fn add_snapshot_sections(&self, tagged: &mut VecMap<u32, Vec<u8>>) -> Result<(), EncodeError> {
        let sites = Vec::from_iter(self.snapshots.iter().map(|(fs, own)| (fs, &own.sites)));
        tagged.insert(SITES, postcard::to_vec(&sites)?);

        let tenancies = self.snapshots.iter().map(|(fs, own)| (fs, &own.tenancies));
        let tenancies = Vec::from_iter(tenancies.filter(|(_, own)| !own.is_empty()));
        if !tenancies.is_empty() {
            tagged.insert(TENANCIES, postcard::to_vec(&tenancies)?);
        }

        let kinds = self
            .snapshots
            .iter()
            .map(|(fs, own)| (fs, &own.limit_kinds));
        let kinds = Vec::from_iter(kinds.filter(|(_, own)| !own.is_empty()));
        if !kinds.is_empty() {
            tagged.insert(LIMIT_KINDS, postcard::to_vec(&kinds)?);
        }

        let mut replicas =
            Vec::from_iter(self.snapshots.iter().map(|(fs, own)| (fs, own.as_replica)));
        replicas.retain(|(_, record)| *record != ReplicaRecord::default());
        if !replicas.is_empty() {
            tagged.insert(REPLICAS, postcard::to_vec(&replicas)?);
        }

        let mut lapses = Vec::from_iter(self.snapshots.iter().map(|(fs, own)| (fs, &own.lapses)));
        lapses.retain(|(_, own)| **own != super::Lapses::default());
        if !lapses.is_empty() {
            tagged.insert(LAPSES, postcard::to_vec(&lapses)?);
        }

        let numbers = self.snapshots.iter();
        let mut numbers = Vec::from_iter(numbers.map(|(fs, own)| (fs, own.inode_numbers)));
        numbers.retain(|(_, own)| *own != super::InodeNumbers::Plain);
        if !numbers.is_empty() {
            tagged.insert(INODE_NUMBERS, postcard::to_vec(&numbers)?);
        }

        let exposed = self.snapshots.iter().map(|(fs, own)| (fs, &own.exposed));
        let exposed = Vec::from_iter(exposed.filter(|(_, own)| !own.is_empty()));
        if !exposed.is_empty() {
            tagged.insert(EXPOSED, postcard::to_vec(&exposed)?);
        }

        let places = self
            .snapshots
            .iter()
            .map(|(fs, own)| (fs, &own.target_places));
        let places = Vec::from_iter(places.filter(|(_, own)| !own.is_empty()));
        if !places.is_empty() {
            tagged.insert(TARGET_PLACES, postcard::to_vec(&places)?);
        }

        let scopes = self
            .snapshots
            .iter()
            .map(|(fs, own)| (fs, StoredScopes::of(own)));
        let scopes = Vec::from_iter(scopes.filter(|(_, own)| *own != StoredScopes::default()));
        if !scopes.is_empty() {
            tagged.insert(SCOPES, postcard::to_vec(&scopes)?);
        }
        Ok(())
    }

    /// Decodes what `append_sections` has appended. Returns the bytes that follow.
    ///
    /// # Errors
    /// Those of `postcard`.
    pub fn read_sections<'a>(&mut self, mut rest: &'a [u8]) -> Result<&'a [u8], DecodeError> {
        let rest = &mut rest;
        legacy::stored::read_untagged(self, rest)?;
        if !rest.is_empty() {
            let (level, tagged): (Level, VecMap<u32, Vec<u8>>) = next(rest)?;
            // Only the levels above those of the untagged sections store their number.
            self.level = level.max(self.level.next());
            for (tag, section) in tagged {
                self.read_tagged(tag, &section)?;
            }
        }

        Ok(*rest)
    }

    fn read_tagged(&mut self, tag: u32, section: &[u8]) -> Result<(), DecodeError> {
        match tag {
            LABELS => self.placement.labels = postcard::from_bytes(section)?,
            SPREADS => self.placement.spreads = postcard::from_bytes(section)?,
            MOVES => self.placement.moves = postcard::from_bytes(section)?,
            REVISIONS => self.revisions = postcard::from_bytes(section)?,
            RESERVES => self.pool.reserves = postcard::from_bytes(section)?,
            SNAPSHOTS => self.snapshots = postcard::from_bytes(section)?,
            ROLLBACKS => self.rollbacks = postcard::from_bytes(section)?,
            REVERTS => self.reverts = postcard::from_bytes(section)?,
            EVENTS => self.events = postcard::from_bytes(section)?,
            SHARED_MAPPINGS => self.shared_mappings = postcard::from_bytes(section)?,
            ALWAYS_CACHED => self.always_cached = postcard::from_bytes(section)?,
            UNCHECKED_MIRRORS => self.unchecked_mirrors = postcard::from_bytes(section)?,
            OLDER_COPIES => self.older_copies = postcard::from_bytes(section)?,
            LOST_BLOCKS => self.lost_blocks = postcard::from_bytes(section)?,
            STAND_INS => self.stand_ins = postcard::from_bytes(section)?,
            OUTLIVED_DISKS => self.outlived_disks = postcard::from_bytes(section)?,
            KEPT_COPIES => self.kept_copies = postcard::from_bytes(section)?,
            MAPS => postcard::from_bytes::<StoredMaps>(section)?.apply_to(self),
            CONFIG_SPACE => self.config_space = postcard::from_bytes(section)?,
            UNPROMISED_TRIMS => self.unpromised_trims = postcard::from_bytes(section)?,
            BACKGROUND => self.background = postcard::from_bytes(section)?,
            CLASSES => self.classes = postcard::from_bytes(section)?,
            RETENTION => self.retention = postcard::from_bytes(section)?,
            TIMINGS => self.timing_change = Some(postcard::from_bytes(section)?),
            SITES => {
                for (fs, sites) in postcard::from_bytes::<Vec<(FsId, super::Sites)>>(section)? {
                    self.snapshots.entry(fs).or_default().sites = sites;
                }
            }
            TENANCIES => {
                for (fs, tenancies) in
                    postcard::from_bytes::<Vec<(FsId, super::Tenancies)>>(section)?
                {
                    self.snapshots.entry(fs).or_default().tenancies = tenancies;
                }
            }
            LIMIT_KINDS => {
                for (fs, kinds) in postcard::from_bytes::<Vec<(FsId, _)>>(section)? {
                    self.snapshots.entry(fs).or_default().limit_kinds = kinds;
                }
            }
            LAPSES => {
                for (fs, lapses) in postcard::from_bytes::<Vec<(FsId, _)>>(section)? {
                    self.snapshots.entry(fs).or_default().lapses = lapses;
                }
            }
            INODE_NUMBERS => {
                for (fs, numbers) in postcard::from_bytes::<Vec<(FsId, _)>>(section)? {
                    self.snapshots.entry(fs).or_default().inode_numbers = numbers;
                }
            }
            EXPOSED => {
                for (fs, exposed) in postcard::from_bytes::<Vec<(FsId, _)>>(section)? {
                    self.snapshots.entry(fs).or_default().exposed = exposed;
                }
            }
            TARGET_PLACES => {
                for (fs, places) in postcard::from_bytes::<Vec<(FsId, _)>>(section)? {
                    self.snapshots.entry(fs).or_default().target_places = places;
                }
            }
            SCOPES => {
                let all: Vec<(FsId, StoredScopes)> = postcard::from_bytes(section)?;
                for (fs, scopes) in all {
                    scopes.apply_to(self.snapshots.entry(fs).or_default());
                }
            }
            RESTORES => {
                let all: Vec<(FsId, Vec<RestoreRecord>)> = postcard::from_bytes(section)?;
                for (fs, restores) in all {
                    self.retention.entry(fs).or_default().restores = restores;
                }
            }
            REPLICAS => {
                let records: Vec<(FsId, ReplicaRecord)> = postcard::from_bytes(section)?;
                for (fs, record) in records {
                    self.snapshots.entry(fs).or_default().as_replica = record;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
