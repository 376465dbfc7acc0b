//! Nodes that die, freeze, run short or are cut off, while the others continue.

mod absences;
pub(crate) mod blocking;
mod clocks;
mod flow;
mod hiccups;
pub(crate) mod kills;
mod losses;
pub(crate) mod ordinary;
mod paths;
mod proofs;
mod reach;
mod rounds;
mod shortages;
mod stalls;
mod system_disks;
mod year;
