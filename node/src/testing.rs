//! The decoder for fuzzers.

use crate::peers::Wire;
use crate::questions::{Envelope, GcReply, GrantsReply, LocksReply, LossesReply, NodeFacts, Reply};
use cluster::testing::fuzz::{Decoder, ones, variants};

/// The decoder of the messages between daemons, for [`cluster::testing::fuzz`].
pub fn peers_decoder() -> Decoder {
    fn open<R: Reply>(fields: &Envelope) {
        let _ = serde_json::from_value::<R>(fields.clone().into());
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
        ones::<NodeFacts>().seal(),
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
