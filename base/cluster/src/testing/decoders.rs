//! The decoders of this crate, for [`super::fuzz`].

use super::fuzz::{Decoder, decode, encode};
use super::test_config;
use crate::{Config, MemberList};

/// Lists the decoders with their samples.
pub fn all() -> Vec<Decoder> {
    let sample = encode(&MemberList::from(&config()));
    vec![Decoder::new("roll", member_list, [sample])]
}

/// Builds a small cluster that has space for another file system.
pub fn config() -> Config {
    let mut config = test_config(3, 2, crate::ids::REGION_BLOCKS);
    for disk in config.disks.values_mut() {
        disk.blocks *= 2;
    }
    config
}

/// Follows the references within a decoded configuration.
pub fn inspect(config: &Config) {
    let _ = (
        MemberList::from(config),
        config.lacking().count(),
        config.only_on(|disk| config.serves(disk)),
    );
    for node in config.up() {
        let _ = config.has_copies(node);
    }
}

fn member_list(bytes: &[u8]) -> Option<()> {
    decode(bytes).map(|other| MemberList::from(&config()).learn(&other))
}

#[test]
fn decoders_survive_mutated_samples() {
    super::fuzz::check(&all());
}
