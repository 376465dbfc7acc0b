//! The runs of the simulator: seeds that are the same each time, and seeds that depend
//! on the commit.

use crate::steps::Depth;
use std::path::Path;
use std::process::Command;

/// The options, the first seed, and the number of seeds in `ci quick`, `ci` and `ci long`.
const FIXED: [(&str, u64, [u64; 3]); 41] = [
    ("", 1, [4, 4, 60]),
    // This seed has rotating disks.
    ("--steps 40", 6, [0, 1, 1]),
    ("--nodes 5", 1, [1, 1, 30]),
    ("--nodes 4 --reserved", 1, [1, 1, 20]),
    ("--mode lasting", 101, [1, 3, 60]),
    ("--mode lasting --nodes 5", 201, [0, 1, 20]),
    ("--steps 200 --faults none", 1, [0, 1, 20]),
    ("--steps 150 --faults none --mode exact", 1, [1, 6, 20]),
    (
        "--steps 150 --faults none --mode exact --nodes 1",
        21,
        [0, 3, 10],
    ),
    (
        "--steps 150 --faults none --mode exact --nodes 2",
        31,
        [0, 3, 10],
    ),
    (
        "--steps 150 --faults none --mode exact --nodes 4",
        41,
        [0, 2, 6],
    ),
    ("--mode exact --nodes 4", 1, [0, 3, 6]),
    ("--mode services --steps 30", 1, [2, 2, 100]),
    ("--mode services --steps 30 --nodes 5", 501, [0, 1, 20]),
    ("--mode stores --steps 30", 1, [2, 3, 80]),
    ("--mode troupes --steps 20", 1, [1, 2, 60]),
    ("--mode snapshots --steps 25", 1, [1, 2, 60]),
    ("--mode snapshots --steps 60 --nodes 5", 201, [0, 0, 20]),
    ("--mode absences --steps 4", 1, [3, 6, 150]),
    ("--mode absences --steps 4 --reserved", 301, [0, 2, 60]),
    ("--mode absences --steps 4 --nodes 5", 501, [0, 0, 60]),
    ("--mode tenancies --steps 4", 1, [1, 3, 100]),
    ("--mode rollbacks --steps 2", 1, [2, 12, 300]),
    ("--mode rollbacks --steps 2 --nodes 5", 1001, [0, 2, 60]),
    // The first twelve seeds of each hundred play the known dangerous sequences.
    ("--mode cold-starts", 1, [3, 20, 500]),
    ("--mode reverts --steps 1", 1, [1, 8, 200]),
    ("--mode reverts --steps 2 --nodes 5", 1002, [0, 1, 30]),
    ("--mode successors --steps 4", 1, [1, 3, 100]),
    ("--mode random-programs --steps 6", 1, [0, 2, 60]),
    // With more steps than events, the power fails at each event.
    ("--mode random-programs --steps 1000", 101, [0, 0, 3]),
    ("--mode queues --steps 2", 1, [1, 6, 100]),
    ("--mode deaths --steps 3", 1, [1, 5, 100]),
    ("--mode healing --steps 10 --nodes 5", 1, [0, 1, 100]),
    ("--mode trims --steps 6", 1, [1, 3, 200]),
    ("--mode trims --steps 6 --nodes 5", 1001, [0, 0, 40]),
    // Five consecutive seeds play all stories.
    ("--mode old-maps", 1, [0, 5, 100]),
    ("--mode system-disks --steps 3", 1, [1, 4, 100]),
    ("--mode system-disks --steps 3 --nodes 5", 1001, [0, 0, 20]),
    ("--mode linear", 1, [2, 2, 30]),
    ("--mode linear --faults none", 1, [0, 1, 15]),
    ("--mode linear --nodes 5", 1, [0, 1, 10]),
];

/// Single runs. A seed plays other events after each change of the messages, so none of these
/// guards against a certain bug.
const SHORT: [&str; 20] = [
    "--seed 301301 --mode concurrent --steps 40",
    "--seed 201674 --mode exact",
    "--seed 840233 --mode exact",
    "--seed 15 --steps 25 --mode concurrent",
    "--seed 104048 --mode exact",
    "--seed 112001 --mode exact",
    "--seed 4141 --mode exact",
    "--seed 106183 --steps 30 --mode concurrent",
    "--seed 682 --steps 30 --mode services",
    "--seed 11544 --steps 6 --mode troupes",
    "--seed 10855 --steps 4 --mode troupes",
    "--seed 11858 --steps 4 --mode troupes",
    "--seed 1072 --steps 3 --mode snapshots",
    "--seed 501470 --mode lasting",
    "--seed 2256 --steps 1 --mode absences",
    "--seed 803203 --nodes 5 --steps 1 --mode rollbacks",
    "--sweep 1 --before return --after 163",
    "--sectors sample",
    "--seed 46 --mode cold-starts",
    "--seed 345 --mode cold-starts",
];

/// Like `FIXED`. The first seed is added to that of the commit.
const FRESH: [(&str, u64, [u64; 3]); 2] = [
    ("--steps 150", 0, [0, 1, 15]),
    ("--nodes 5", 1000, [0, 1, 8]),
];

/// These take long.
const LONG: [&str; 20] = [
    "--costs-of-maps",
    "--seed 162 --mode concurrent",
    "--seed 199401378 --steps 150 --mode concurrent",
    "--seed 5012 --mode concurrent",
    "--seed 147047744 --steps 150 --mode concurrent",
    "--seed 5 --nodes 5 --mode concurrent",
    "--sweep 19",
    "--sweep 1 --before return",
    "--sweep 1 --nodes 1 --before slices",
    "--sweep 1 --nodes 1 --before growth",
    "--sweep 1 --nodes 1 --before upgrade",
    "--sectors label",
    "--sectors log",
    "--sectors tags",
    "--sectors bitmap",
    "--sectors summary",
    "--sectors data",
    "--sectors config",
    "--sectors front",
    "--costs --nodes 100",
];

/// A run of the simulator.
pub(crate) struct Run {
    /// It is the same for each commit.
    pub(crate) name: String,
    pub(crate) args: String,
    /// The shortest run of `ci` that has it.
    pub(crate) depth: Depth,
    /// Whether its seeds depend on the commit.
    pub(crate) explores: bool,
}

/// `ci long` has the very runs of `ci` beside its own, so that it can compare their cost with the
/// budget. `PULSAR_SEED_FACTOR` multiplies its numbers of seeds.
pub(crate) fn runs(root: &Path, depth: Depth) -> Vec<Run> {
    let fixed = |args: String, depth| Run {
        name: format!("sim {}", args.trim_end()),
        args,
        depth,
        explores: false,
    };
    let factor = u64::from(harness::size("PULSAR_SEED_FACTOR", 1));
    let mut runs = Vec::from_iter(SHORT.map(|args| fixed(args.into(), Depth::Full)));
    runs.extend(LONG.map(|args| fixed(args.into(), Depth::Long)));

    for (table, commit) in [(&FIXED[..], None), (&FRESH[..], Some(seed_of_commit(root)))] {
        for &(options, first, [quick, full, long]) in table {
            let usual = if depth == Depth::Quick {
                (Depth::Quick, 0..quick)
            } else {
                (Depth::Full, 0..full)
            };
            for (depth, seeds) in [usual, (Depth::Long, full..long * factor)]
                .into_iter()
                .filter(|(_, seeds)| !seeds.is_empty())
            {
                let args = |base| {
                    format!(
                        "--seeds {}..{} {options}",
                        base + first + seeds.start,
                        base + first + seeds.end
                    )
                };
                runs.push(match commit {
                    None => fixed(args(0), depth),
                    Some(base) => Run {
                        name: format!("sim {} (from the commit's seed)", args(0)),
                        args: args(base),
                        depth,
                        explores: true,
                    },
                });
            }
        }
    }

    runs
}

fn seed_of_commit(root: &Path) -> u64 {
    let output = Command::new("git")
        .args(["rev-parse", "HEAD"])
        .current_dir(root)
        .output();
    let text = output
        .map(|o| String::from_utf8_lossy(&o.stdout).into_owned())
        .unwrap_or_default();
    u64::from_str_radix(text.get(..7).unwrap_or("0"), 16).unwrap_or(0) + 1_000_000
}
