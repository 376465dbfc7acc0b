//! Finds the partitions of a command, and joins their replies.

use super::{Owners, Settings, Unknown, ask};
use crate::commands::{Merge, Reach, Spec, partition_of_cursor};
use crate::reply::{CROSS_SLOT, Outcome};
use crate::slots::Slot;
use crate::{Command, Reply, Work};
use bytes::Bytes;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Any partition will do.
    Any,
    Slot(Slot),
    Partition(u16),
    Several(Merge),
}

impl Route {
    /// Keys that share a partition by chance are refused as well. A program would otherwise fail
    /// only now and then.
    pub(super) fn of(spec: &Spec, words: &[Bytes], partitions: u16) -> Outcome<Route> {
        if partitions == 1 {
            return Ok(Route::Any);
        }
        let mut slots = spec.keys(words).map(|key| Slot::of(key));
        match (spec.reach, slots.next()) {
            (Reach::Everything(merge), _) => Ok(Route::Several(merge)),
            (Reach::Cursor, _) => Ok(Route::Partition(partition_of_cursor(&words[1], partitions))),
            (_, None) => Ok(Route::Any),
            (_, Some(first)) if slots.all(|slot| slot == first) => Ok(Route::Slot(first)),
            (Reach::Each(merge), _) => Ok(Route::Several(merge)),
            _ => Err(CROSS_SLOT),
        }
    }

    pub(super) fn partition(self, settings: &Settings) -> u16 {
        match self {
            Route::Any | Route::Several(_) => 0,
            Route::Slot(slot) => slot.partition(settings.partitions),
            Route::Partition(partition) => partition,
        }
    }
}

/// Runs a command part by part. The first error ends it.
pub(super) async fn spread(
    command: Command,
    spec: &Spec,
    merge: Merge,
    owners: &impl Owners,
) -> Result<Reply, Unknown> {
    let Command { db, words } = command;
    let partitions = owners.settings().partitions;

    // The places of each partition's words.
    let mut parts: BTreeMap<u16, Vec<usize>> = BTreeMap::new();
    match spec.reach {
        Reach::Each(_) => {
            for (at, word) in words.iter().enumerate().skip(1) {
                let partition = Slot::of(word).partition(partitions);
                parts.entry(partition).or_default().push(at);
            }
        }
        _ => parts.extend((0..partitions).map(|partition| (partition, (1..words.len()).collect()))),
    }

    let mut whole =
        (merge == Merge::ByKey).then(|| Reply::Array(vec![Reply::Nil; words.len() - 1]));
    for (partition, places) in parts {
        let words = [0]
            .iter()
            .chain(&places)
            .map(|at| words[*at].clone())
            .collect();
        match (
            &mut whole,
            ask(
                owners,
                partition,
                Work::Pipeline(vec![Command { db, words }]),
            )
            .await?,
            merge,
        ) {
            (_, error @ Reply::Error(_), _) => return Ok(error),
            (Some(Reply::Integer(sum)), Reply::Integer(part), Merge::Sum) => *sum += part,
            (Some(Reply::Array(all)), Reply::Array(part), Merge::Join) => all.extend(part),
            (Some(Reply::Array(all)), Reply::Array(part), Merge::ByKey) => {
                for (at, item) in places.iter().zip(part) {
                    all[at - 1] = item;
                }
            }
            (Some(Reply::Array(all)), Reply::Array(part), Merge::Agree) => {
                for (all, flag) in all
                    .iter_mut()
                    .zip(part)
                    .filter(|(_, flag)| *flag == Reply::Integer(0))
                {
                    *all = flag;
                }
            }
            (_, reply, _) => whole = Some(reply),
        }
    }

    whole.ok_or(Unknown)
}
