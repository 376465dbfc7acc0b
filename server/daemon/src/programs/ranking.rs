//! Picks the busiest programs of a node, and their busiest files.
//!
//! Processes with the same name add up. Those that have ended have no id any more, so a build or a
//! script with thousands of short processes still shows as one busy program.

use fuse::{BusyFile, ProcessActivity, RequestCounts};
use reports::programs::{CallCounts, ProgramLoad, ProgramName, Ranking};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

/// The most programs in the report of one node.
const PROGRAMS_MAX: usize = 20;
/// The most files of one program.
const FILES_MAX: usize = 3;

/// A program whose files still lack their paths.
pub(super) struct Ranked {
    pub(super) program: ProgramLoad,
    pub(super) files: Vec<(BusyFile, CallCounts)>,
}

pub(super) struct Busiest {
    pub(super) programs: Vec<Ranked>,
    /// The number of the other programs.
    pub(super) omitted: usize,
}

#[derive(Default)]
struct Sum {
    ended: usize,
    counts: RequestCounts,
    files: HashMap<BusyFile, RequestCounts>,
}

fn measure(counts: RequestCounts, ranking: Ranking) -> CallCounts {
    CallCounts {
        calls: counts.calls,
        read_bytes: counts.read_bytes,
        written_bytes: counts.written_bytes,
        flushes: counts.flushes,
        rank: match ranking {
            Ranking::Load => counts.load(),
            Ranking::Bytes => counts.read_bytes + counts.written_bytes,
            Ranking::Calls => counts.calls,
            Ranking::Flushes => counts.flushes,
        },
    }
}

pub(super) fn busiest(processes: Vec<(ProgramName, ProcessActivity)>, ranking: Ranking) -> Busiest {
    let mut sums = BTreeMap::<ProgramName, Sum>::new();
    for (name, process) in processes {
        let has_ended = name.pid.is_none() && process.name.pid.is_some();
        let sum = sums.entry(name).or_default();
        sum.ended += usize::from(has_ended);
        sum.counts.add(process.counts);
        for (file, counts) in process.files {
            sum.files.entry(file).or_default().add(counts);
        }
    }

    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, sum)| Reverse((measure(sum.counts, ranking).rank, sum.counts.load())));
    let omitted = sums.len().saturating_sub(PROGRAMS_MAX);
    sums.truncate(PROGRAMS_MAX);

    let mut programs = Vec::new();
    for (name, sum) in sums {
        let mut files = Vec::from_iter(sum.files);
        files.sort_by_key(|(file, counts)| {
            let rank = measure(*counts, ranking).rank;
            (Reverse((rank, counts.load())), file.ino)
        });
        let files = files.into_iter().take(FILES_MAX);
        programs.push(Ranked {
            program: ProgramLoad {
                name,
                ended: sum.ended,
                counts: measure(sum.counts, ranking),
                files: Vec::new(),
            },
            files: Vec::from_iter(files.map(|(file, counts)| (file, measure(counts, ranking)))),
        });
    }
    Busiest { programs, omitted }
}
