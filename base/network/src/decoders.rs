//! The decoders of this crate, for [`cluster::testing::fuzz`].

use crate::frame::{self, Hello};
use cluster::testing::fuzz::{Decoder, ready};
use cluster::{Channel, Incarnation, Message, NodeId};

/// Lists the decoders with their samples.
pub fn all() -> Vec<Decoder> {
    let samples = Channel::ALL.map(stream_sample);
    vec![Decoder::new("stream", stream, samples)]
}

fn stream_sample(channel: Channel) -> Vec<u8> {
    let hello = Hello {
        channel,
        node: NodeId(1),
        incarnation: Incarnation(1),
        number: 1,
    };
    let chunks = frame::encode(
        channel,
        Message {
            head: "head".into(),
            parts: vec!["part".into(); 2],
        },
    )
    .expect("the message is small");
    [hello.encode().to_vec(), chunks.concat()].concat()
}

fn stream(bytes: &[u8]) -> Option<()> {
    let mut rest = bytes;
    let mut chunks = vec![ready(Hello::read(&mut rest)).ok()?.encode()];
    while let Some(message) = ready(frame::read(Channel::Call, &mut rest)).ok()? {
        chunks.extend(
            frame::encode(Channel::Call, message).expect("both directions have the same limits"),
        );
    }
    assert_eq!(chunks.concat(), bytes);
    Some(())
}

#[test]
fn decoders_survive_mutated_samples() {
    cluster::testing::fuzz::check(&all());
}
