//! The replicated states that releases before the last one have stored.

use super::Machine;
use crate::history::History;
use cluster::config::stored::Config2;
use cluster::config::{Config, Level};

const FIRST_WITH_HISTORY: Level = Level::old(12);

impl Machine {
    /// Decodes a state of version 1 or 2.
    pub(crate) fn decode_2(bytes: &[u8]) -> Result<Machine, cluster::DecodeError> {
        let (config, answers): (Config2, _) = postcard::from_bytes(bytes)?;
        Ok(Machine {
            config: config.into(),
            answers,
            history: History::default(),
        })
    }
}

/// Whether the entry that has led to this configuration belongs to the history. All nodes must
/// begin its chain with the same entry, whichever release has applied that one.
pub(super) fn has_history(config: &Config) -> bool {
    config.level >= FIRST_WITH_HISTORY
}
