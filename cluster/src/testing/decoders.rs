//! The decoders of this crate, for [`super::fuzz`].

use super::fuzz::{Decoder, decode, encode, ready};
use super::test_config;
use crate::shell::transport::frame::{self, Hello};
use crate::{Channel, Config, Incarnation, MemberList, Message, NodeId};

/// Lists the decoders with their samples.
pub fn all() -> Vec<Decoder> {
    vec![
        Decoder::new("stream", stream, Channel::ALL.map(stream_sample)),
        Decoder::new("roll", member_list, [encode(&MemberList::from(&config()))]),
    ]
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

fn member_list(bytes: &[u8]) -> Option<()> {
    decode(bytes).map(|other| MemberList::from(&config()).learn(&other))
}

#[test]
fn decoders_survive_mutated_samples() {
    super::fuzz::check(&all());
}
