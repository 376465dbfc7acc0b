//! Holds the types that Pulsar sends, stores and prints to the contract.

mod binary;
mod breaks;
mod renames;
mod roots;
mod shape;
mod source;
mod text;

use binary::hex;
use cluster::Channel;
use fs::transfer::record::{Encoder, VERSIONS};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shape::Shape;
use source::Source;
use std::collections::{BTreeMap, BTreeSet};

/// One test makes all checks, because reading the source takes most of the time.
#[test]
fn encoded_types_only_grow() {
    let source = Source::of_product();
    assert_roots_reach_all_types(&source);
    assert_all_encodings_are_readable(&source);

    check_types("postcard", binary::facts(&source, roots::POSTCARD));
    check_types("keys", text::facts(&source, roots::TEXT));
    contract::check("spelled-keys", spelled_keys(&source));
    assert_compiled_types_agree(&source);
}

fn check_types(list: &str, facts: Vec<String>) {
    let facts = renames::as_recorded(facts, renames::RENAMES, &contract::recorded(list));
    contract::check(list, distinct(facts));
}

/// A fact names no module, because a type may move. So two types of one crate can have the same
/// fact, and one would hide a change of the other.
fn distinct(facts: Vec<String>) -> Vec<String> {
    let mut counts = BTreeMap::new();
    let mut distinct = Vec::new();
    for fact in facts {
        let count = counts.entry(fact.clone()).or_insert(0);
        *count += 1;
        match count {
            1 => distinct.push(fact),
            _ => distinct.push(format!("{fact} (in {count} types of this name)")),
        }
    }
    distinct
}

fn assert_roots_reach_all_types(source: &Source) {
    let mut reached = BTreeSet::new();
    for root in [roots::POSTCARD, roots::TEXT].concat() {
        source.reach(&source.root(root), &mut reached);
    }

    let mut missing = source.serde_types();
    missing.retain(|id, path| !reached.contains(id) && !roots::UNPROMISED.contains(&path.as_str()));
    let missing = Vec::from_iter(missing.into_values());
    assert!(
        missing.is_empty(),
        "add the outermost of these to roots.rs: {missing:#?}"
    );
}

/// The source does not show what hand-written code encodes, or what a macro declares.
fn assert_all_encodings_are_readable(source: &Source) {
    // `shape` knows the two collections, and `source` expands `id!`. A reason is a sentence.
    let known = ["VecMap", "VecSet", "id!", "reasons!"];
    for name in source
        .modules
        .values()
        .flat_map(|module| &module.unreadable)
    {
        assert!(
            known.contains(&&**name),
            "teach this test the encoding of {name}"
        );
    }
}

/// The keys that no type declares, each with its command or its part of a crate.
fn spelled_keys(source: &Source) -> Vec<String> {
    let mut facts = Vec::new();
    for (path, module) in &source.modules {
        // These keys belong to the API of Kubernetes.
        if path.iter().any(|name| name == "kubernetes") {
            continue;
        }
        let depth = if path[0] == "tools" { 3 } else { 2 };
        // This folder only groups parts of the daemon.
        let names = path.iter().filter(|name| *name != "monitoring");
        let part = Vec::from_iter(names.take(depth).cloned()).join("::");
        for key in &module.spelled_keys {
            facts.push(format!("{part} {key:?}"));
        }
    }
    facts
}

/// The samples come from the source text. This shows that they are the bytes of the real types.
fn assert_compiled_types_agree(source: &Source) {
    macro_rules! agree {
        ($($root:ty,)*) => { $(assert_agrees::<$root>(source, stringify!($root));)* };
    }
    agree! {
        cluster::Command,
        cluster::Config,
        cluster::MemberList,
        cluster::config::Snapshots,
        cluster::config::SnapshotCommand,
        cluster::config::Tenancies,
        consensus::membership::Wire,
        consensus::raft::RaftWire,
        fs::transfer::record::Record,
        fs::transfer::step::StreamStep,
        fuse::SavedMount,
        kv::Reply,
        kv::Request,
        sld::SavedLocks,
        sld::locks::LockMessage,
        sld::tokens::message::Envelope,
        sld::tokens::message::Msg,
    }
}

fn assert_agrees<T: Serialize + DeserializeOwned>(source: &Source, root: &str) {
    let Shape::Own(id, _, arguments) = source.root(root) else {
        unreachable!("{root} is a type of the product");
    };
    for (declaration, bytes) in binary::samples(source, &id, &arguments) {
        let value: T = postcard::from_bytes(&bytes)
            .unwrap_or_else(|error| panic!("{declaration} refuses{}: {error}", hex(&bytes)));
        let again = postcard::to_vec(&value).unwrap();
        assert_eq!(hex(&again), hex(&bytes), "{declaration}");
    }
}

#[test]
fn channels_and_frames_keep_their_bytes() {
    let mut facts = Vec::new();
    for channel in Channel::ALL {
        facts.push(format!("channel {channel:?} ={}", hex(&[channel as u8])));
    }

    // The checksum of the second frame depends on the first.
    for version in VERSIONS {
        let mut stream = Encoder::of_version(version);
        assert!(stream.add(&"a"));
        assert!(stream.add(&"b"));
        let bytes = hex(&stream.bytes);
        facts.push(format!(
            "stream of version {version} with the frames \"a\" and \"b\" ={bytes}"
        ));
    }
    contract::check("frames", facts);
}
