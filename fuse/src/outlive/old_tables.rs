//! Reads the tables that daemons up to version 0.2.0 hand over instead of their ledger.

use super::handover::Farewell;
use super::ledger::{Fact, Known, Ledger};
use crate::kernel::resume::Greeting;
use fs::Attributes;
use fs::ops::data::Twin;
use serde::Deserialize;
use std::io;

/// A mount in versions 1 and 2 of the hand-over. A map has the encoding of a list of pairs.
#[derive(Deserialize)]
pub struct OldTables {
    greeting: Greeting,
    locked: Vec<u64>,
    opened: u64,
    files: Vec<(u64, u64)>,
    losses: Vec<(u64, u64)>,
    _writers: Vec<(u64, Vec<u64>)>,
    owed: Vec<u64>,
    owners: Vec<(u64, Vec<u64>)>,
    failed: Vec<u64>,
    inodes: Vec<OldInode>,
    twins: Vec<((u64, u64), Twin)>,
}

#[derive(Deserialize)]
struct OldInode {
    node: u64,
    generation: u64,
    lookups: u32,
    is_file: bool,
    has_pages: bool,
    remains: Option<Attributes>,
}

impl OldTables {
    /// Writes the tables into a new ledger. `appendix` has the facts that version 2 adds.
    pub fn convert(self, appendix: Vec<[u64; 5]>) -> io::Result<(Ledger, Farewell)> {
        let ledger = Ledger::create()?;
        let owners = self.owners.iter().flat_map(|(handle, all)| all.iter().map(|&owner| Fact::Owner { handle: *handle, owner }));
        owners
            .chain([Fact::Greeted(self.greeting)])
            .chain(self.files.into_iter().map(|(handle, node)| Fact::Open { handle, node }))
            .chain(self.losses.into_iter().map(|(node, last)| Fact::LostLocks { node, last }))
            .chain(self.owed.into_iter().map(|handle| Fact::Owes { handle }))
            .chain(self.failed.into_iter().map(|handle| Fact::Failed { handle }))
            .chain(appendix.into_iter().filter_map(Fact::decode))
            .for_each(|fact| ledger.note(fact));
        let mut farewell = Farewell { opened: self.opened, removed: [].into(), twins: self.twins, locked: self.locked };
        for OldInode { node, generation, lookups, is_file, has_pages, remains } in self.inodes {
            ledger.know(&mut None, Known { node, generation, lookups, is_file, has_pages });
            farewell.removed.extend(remains.map(|last| (node, last)));
        }
        Ok((ledger, farewell))
    }
}
