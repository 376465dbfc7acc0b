//! The decoders of this crate, for [`cluster::testing::fuzz`].
//!
//! Excludes: how Raft reacts to well-formed messages that break its protocol. Raft trusts its
//! members.

use crate::machine::{Machine, Request};
use crate::membership::{Input, Membership, Wire};
use crate::raft::{RaftStatus, RaftWire, decode_machine, encode_machine};
use crate::shell::identity::{
    Identity, JoinToken, Proof, TOKEN_CHECK_BYTES, TOKEN_PREFIX, base64url,
};
use crate::shell::{join, state};
use crate::store::{Hard, LogEntry, SnapshotData};
use cluster::config::stored::encode_2;
use cluster::testing::decoders::{config, inspect};
use cluster::testing::fuzz::{Decoder, decode, encode, ones, variants};
use cluster::{Command, Config, Incarnation, Instant, MemberList, NodeId, Timing};
use protobuf::Message as _;
use raft::eraftpb;
use std::path::Path;

type Stored = (Hard, SnapshotData, LogEntry);

/// Lists the decoders with their samples.
pub fn all() -> Vec<Decoder> {
    let create = Command::FsCreate {
        name: "new".into(),
        uuid: [1; 16],
        copies: 2,
        blocks: None,
    };
    let requests = variants()
        .chain([create])
        .map(|command| encode(&Request { command, ..ones() }));
    let members = MemberList::from(&ones::<Config>()).nodes;
    vec![
        Decoder::new(
            "raft",
            raft_message,
            variants()
                .skip(1)
                .chain([raft_sample()])
                .map(|wire| encode(&wire)),
        ),
        Decoder::new("entry", entry, requests),
        Decoder::new("snapshot", snapshot, snapshot_samples()),
        Decoder::new(
            "store",
            |bytes| decode::<Stored>(bytes).map(drop),
            [encode(&ones::<Stored>())],
        ),
        Decoder::new(
            "membership",
            membership,
            [encode(&variants().collect::<Vec<Wire>>())],
        ),
        Decoder::new("token", token, [encode(&ones::<JoinToken>())]),
        Decoder::new(
            "token-text",
            |bytes| JoinToken::parse(str::from_utf8(bytes).ok()?).ok().map(drop),
            [ones::<JoinToken>().print()],
        ),
        Decoder::new(
            "join-proof",
            proof,
            ones::<JoinToken>()
                .prove(&[0; 32])
                .map(|proof| encode(&proof)),
        ),
        Decoder::new(
            "join-request",
            |bytes| decode::<join::FullRequest>(bytes).map(drop),
            [encode(&ones::<join::FullRequest>())],
        ),
        Decoder::new(
            "join-answer",
            |bytes| decode::<join::Answer>(bytes).map(drop),
            variants().map(|a: join::Answer| encode(&a)),
        ),
        Decoder::new(
            "identity",
            identity,
            [
                encode(&ones::<Identity>()),
                encode(&(ones::<Identity>(), members)),
            ],
        ),
    ]
}

fn raft_sample() -> RaftWire {
    let mut message = eraftpb::Message {
        from: 2,
        to: 1,
        term: 1,
        ..Default::default()
    };
    message.entries.push(eraftpb::Entry {
        index: 2,
        data: encode(&ones::<Request>()).into(),
        ..Default::default()
    });
    message
        .mut_snapshot()
        .mut_metadata()
        .mut_conf_state()
        .voters = vec![1, 2];
    RaftWire::Raft(
        message
            .write_to_bytes()
            .expect("protobuf encodes every message")
            .into(),
    )
}

fn raft_message(bytes: &[u8]) -> Option<()> {
    if let RaftWire::Raft(bytes) = decode(bytes)? {
        let message = crate::raft::shape::parse(&bytes).ok()?;
        for eraftpb::Entry {
            entry_type, data, ..
        } in &message.entries
        {
            match entry_type {
                eraftpb::EntryType::EntryNormal => {}
                eraftpb::EntryType::EntryConfChange => {
                    drop(eraftpb::ConfChange::parse_from_bytes(data))
                }
                eraftpb::EntryType::EntryConfChangeV2 => {
                    drop(eraftpb::ConfChangeV2::parse_from_bytes(data))
                }
            }
        }

        message
            .write_to_bytes()
            .expect("protobuf encodes every message");
    }
    Some(())
}

fn entry(bytes: &[u8]) -> Option<()> {
    let request = decode(bytes)?;
    let mut machine = Machine::new(config());
    assert_eq!(
        machine.apply(&request),
        machine.apply(&request),
        "a repeated request gets the same answer"
    );
    inspect(&machine.config);
    Some(())
}

fn snapshot_samples() -> impl Iterator<Item = Vec<u8>> {
    let no_features = vec![0; 8];
    let no_answers = vec![0];
    let body = [encode_2(&config()), no_answers].concat();
    let old = [
        [vec![1], body.clone()].concat(),
        [vec![2], no_features, body].concat(),
    ];
    old.into_iter()
        .chain(encode_machine(&Machine::new(config())))
        .chain(encode_machine(&ones()))
}

fn snapshot(bytes: &[u8]) -> Option<()> {
    let machine = decode_machine(bytes).ok()?;
    inspect(&machine.config);
    assert_eq!(
        encode_machine(&machine).and_then(|bytes| decode_machine(&bytes).ok()),
        Some(machine)
    );
    Some(())
}

fn membership(bytes: &[u8]) -> Option<()> {
    let wires: Vec<Wire> = decode(bytes)?;
    let me = NodeId(1);
    let from = NodeId(2);
    for leader in [me, from] {
        let mut core =
            Membership::new(me, Incarnation(1), None, config().into(), Timing::default());
        let leading = leader == me;
        let quorums = vec![[me, from].into_iter().collect()];
        let status = RaftStatus {
            term: 1,
            leader: Some(leader),
            leading,
            ready: leading,
            quorums,
        };
        let messages = wires.iter().flat_map(|wire| {
            [
                Input::Message {
                    from,
                    wire: wire.clone(),
                },
                Input::Tick,
            ]
        });

        for (beat, input) in (0..).zip([Input::Raft(status)].into_iter().chain(messages)) {
            core.step(
                Instant(0) + Timing::default().heartbeat * beat,
                input,
                &mut Vec::new(),
            );
        }
    }

    Some(())
}

fn token(body: &[u8]) -> Option<()> {
    let sealed = [body, &blake3::hash(body).as_bytes()[..TOKEN_CHECK_BYTES]].concat();
    let token = JoinToken::parse(&format!("{TOKEN_PREFIX}{}", base64url(&sealed))).ok()?;
    assert_eq!(JoinToken::parse(&token.print()).ok(), Some(token));
    Some(())
}

fn proof(bytes: &[u8]) -> Option<()> {
    decode::<Proof>(bytes)?.token(&[0; 32]).map(drop)
}

fn identity(body: &[u8]) -> Option<()> {
    let path = Path::new("identity");
    // Without the seal, the input exercises the checks of the header.
    let identity = state::decode_identity(body, path)
        .or_else(|_| state::decode_identity(&state::seal(body), path))
        .ok()?;
    let _ = (
        identity.key_hash(),
        identity.tls(),
        identity.timing.check(),
        MemberList::from(identity.members),
    );
    Some(())
}

#[test]
fn decoders_survive_mutated_samples() {
    cluster::testing::fuzz::check(&all());
}
