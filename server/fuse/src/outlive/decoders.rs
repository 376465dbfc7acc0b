//! The decoder of the mount state, for [`cluster::testing::fuzz`].

use super::InheritedMount;
use crate::mount_state::slots::Words;
use crate::mount_state::{CachedName, Fact, Known, MountState};
use cluster::testing::fuzz::Decoder;
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Lists the decoders with their samples.
pub fn all() -> Vec<Decoder> {
    vec![Decoder::new("mount-state", mount_state, [sample()])]
}

/// The used slots of a mount state with a long name, an inode, and a fact of each kind.
fn sample() -> Vec<u8> {
    const SLOTS: usize = 64;

    let state = MountState::create().expect("the process has memory");
    state.note_name(&CachedName {
        directory: 1,
        name: vec![b'a'; 60].into(),
        node: 1,
        is_directory: false,
    });
    let inode = Known {
        node: 1,
        generation: 1,
        lookups: 1,
        is_file: true,
        kind: None,
        has_pages: true,
    };
    state.know(&mut None, inode);
    for fact in (0..=u8::MAX).filter_map(|kind| Fact::decode([kind.into(), 1, 1, 1, 1])) {
        state.note(fact);
    }

    let memory = File::from(state.descriptor().expect("the process has a descriptor"));
    let mut bytes = vec![0; SLOTS * size_of::<Words>()];
    memory
        .read_exact_at(&mut bytes, 0)
        .expect("the memory has these slots");
    bytes
}

fn mount_state(bytes: &[u8]) -> Option<()> {
    let file = File::from(memfd_create("pulsar-fuzz", MFdFlags::MFD_CLOEXEC).ok()?);
    file.write_all_at(bytes, 0).ok()?;
    let state = MountState::open_copy(file).ok()?;

    for fact in state.facts() {
        assert_eq!(Fact::decode(fact.encode()), Some(fact));
    }
    for (slot, _) in state.names() {
        state.erase_name(Some(slot));
    }
    state.unrecorded();
    state.kept_files();
    InheritedMount::read(&state).ok()?.opens();
    Some(())
}

#[test]
fn decoders_survive_mutated_samples() {
    cluster::testing::fuzz::check(&all());
}
