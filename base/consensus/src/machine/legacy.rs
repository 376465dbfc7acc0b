//! The replicated states that releases before the last one have stored.

use super::Machine;
use crate::lineage::Lineage;
use cluster::config::stored::Config2;
use cluster::config::{Config, Level};

const FIRST_WITH_LINEAGE: Level = Level::old(12);

impl Machine {
    /// Decodes a state of version 1 or 2.
    pub(crate) fn decode_2(bytes: &[u8]) -> Result<Machine, cluster::DecodeError> {
        let (config, answers): (Config2, _) = postcard::from_bytes(bytes)?;
        Ok(Machine {
            config: config.into(),
            answers,
            lineage: Lineage::default(),
        })
    }
}

/// Whether the entry that has led to this configuration belongs to the lineage. All nodes must
/// begin its chain with the same entry, whichever release has applied that one.
pub(super) fn has_lineage(config: &Config) -> bool {
    config.level >= FIRST_WITH_LINEAGE
}
