//! The decoders of this crate, for [`cluster::testing::fuzz`].

use crate::locks::{LockMaster, LockMessage};
use crate::shell::notices::NoticeMessage;
use crate::tokens::message::{Envelope, Msg, fs_of};
use crate::tokens::{Step, Tokens};
use cluster::testing::decoders::config;
use cluster::testing::fuzz::{Decoder, decode, encode, ones, variants};
use cluster::testing::test_config;
use cluster::{Epoch, Incarnation, Instant, Layer, NodeId, View};

/// The sender of all messages. [`ones`] names this node as the owner of locks.
const PEER: NodeId = NodeId(1);

/// Lists the decoders with their samples.
pub fn all() -> Vec<Decoder> {
    let reassert = variants().find(|message| matches!(message, Msg::Reassert { .. }));
    // A master serves nobody until its peer has re-asserted.
    let envelopes = variants().map(|message| Envelope {
        messages: reassert.iter().cloned().chain([message]).collect(),
        ..ones()
    });
    vec![
        Decoder::new(
            "tokens",
            tokens,
            envelopes.map(|envelope| encode(&envelope)),
        ),
        Decoder::new(
            "locks",
            locks,
            [encode(
                &variants().chain(variants()).collect::<Vec<LockMessage>>(),
            )],
        ),
        Decoder::new(
            "notice",
            notice,
            variants().map(|notice: NoticeMessage| encode(&notice)),
        ),
    ]
}

fn tokens(bytes: &[u8]) -> Option<()> {
    let envelope: Envelope = decode(bytes)?;
    let view = View {
        me: NodeId(2),
        config: test_config(2, 2, mirror::REGION_BLOCKS).into(),
        recovered: Layer::Mirror,
        member: true,
    };
    let mut tokens = Tokens::new(view.me, 16);
    let mut step = Step::default();

    tokens.view(Instant(0), &view, &mut step);
    tokens.receive(Instant(0), PEER, envelope, &mut step);
    tokens.tick(Instant(u64::MAX), &mut step);
    Some(())
}

fn locks(bytes: &[u8]) -> Option<()> {
    let mut master = LockMaster::default();
    master.begin_epoch(Epoch(1), [(PEER, Incarnation(1))].into());
    for mut message in decode::<Vec<LockMessage>>(bytes)? {
        // Debug builds stop on purpose if re-asserted locks conflict. The locks of one owner never
        // do.
        if let LockMessage::Reassert { locks, .. } = &mut message {
            for (_, lock) in locks.iter_mut() {
                lock.owner.id = 1;
            }
        }
        master.receive(PEER, message, &mut Vec::new());
    }

    master.check_invariants();
    Some(())
}

fn notice(bytes: &[u8]) -> Option<()> {
    if let NoticeMessage::Tell { object, .. } = decode(bytes)? {
        let _ = fs_of(&config(), object);
    }
    Some(())
}

#[test]
fn decoders_survive_mutated_samples() {
    cluster::testing::fuzz::check(&all());
}
