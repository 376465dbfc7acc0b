//! The decoder for fuzzers.

use crate::base::peers::Wire;
use crate::base::questions::{Envelope, GcReply, GrantsReply, LocksReply, LossesReply, Reply};
use cluster::testing::fuzz::{Decoder, ones, variants};
use reports::status::facts::NodeFacts;

/// The decoder of the messages between daemons, for [`cluster::testing::fuzz`].
pub fn peers_decoder() -> Decoder {
    fn open<R: Reply>(fields: &Envelope) {
        let _ = R::open(fields.clone());
    }

    let decode = |bytes: &[u8]| {
        if let Wire::Facts { facts, .. } = serde_json::from_slice(bytes).ok()? {
            for open in &[
                open::<NodeFacts>,
                open::<GcReply>,
                open::<LocksReply>,
                open::<LossesReply>,
                open::<GrantsReply>,
            ] {
                open(&facts);
            }
        }
        Some(())
    };

    let questions = variants().map(|question| Wire::Question { id: 1, question });
    let replies = [
        sample_facts().seal(),
        ones::<GcReply>().seal(),
        ones::<LocksReply>().seal(),
        ones::<LossesReply>().seal(),
        ones::<GrantsReply>().seal(),
    ];
    let samples = questions.chain(replies.map(|facts| Wire::Facts { id: 1, facts }));
    Decoder::new(
        "peers",
        decode,
        samples.flat_map(|wire| serde_json::to_vec(&wire)),
    )
}

/// Facts in which each field is set.
pub(crate) fn sample_facts() -> NodeFacts {
    NodeFacts {
        base: ones(),
        health: ones(),
        mounts: ones(),
        snapshots: ones(),
        damage: ones(),
        redundancy: ones(),
        disks: ones(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two topics with the same key would overwrite each other's facts.
    #[test]
    fn the_facts_of_all_topics_arrive() {
        let facts = sample_facts();
        assert_eq!(NodeFacts::open(facts.seal()), Some(facts));
    }
}
