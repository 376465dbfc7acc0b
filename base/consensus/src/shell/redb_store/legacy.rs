//! The store of the first release.

use super::{decode, encode, failed};
use crate::machine::Request;
use crate::store::{EntryKind, LogEntry, StoreError};
use cluster::Command;
use redb::{ReadableTable, Table};

/// Keeps the meaning of the commands in a log of version 1. The entries carry it themselves,
/// because Raft copies them to other nodes. A later version of the store says that its program has
/// applied the whole log with today's meaning.
pub(super) fn upgrade_first(log: &mut Table<'_, u64, &[u8]>) -> Result<(), StoreError> {
    let mut changed = Vec::new();
    for item in log.iter().map_err(failed)? {
        let entry: LogEntry = decode(item.map_err(failed)?.1.value())?;
        if entry.kind == EntryKind::Normal
            && let Ok(mut request) = decode::<Request>(&entry.data)
            && let Command::NodesDown { nodes } = request.command
        {
            request.command = Command::FirstNodesDown { nodes };
            changed.push(LogEntry {
                data: encode(&request)?,
                ..entry
            });
        }
    }

    for entry in &changed {
        log.insert(entry.index, encode(entry)?.as_slice())
            .map_err(failed)?;
    }
    Ok(())
}
