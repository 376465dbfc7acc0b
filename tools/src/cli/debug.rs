//! `pulsar debug`.

use crate::offline::dump::{NamedBlock, dump, parse_block};
use clap::Subcommand;
use failure::Outcome;
use std::path::PathBuf;

#[derive(Clone, Debug, Subcommand)]
pub(super) enum DebugCommand {
    /// Show the metadata on the disks of a stopped cluster as text
    Dump {
        /// Disks (devices or files) of the cluster
        #[arg(required = true)]
        disks: Vec<PathBuf>,
        /// Show this block (m1:5) or inode number [default: an overview of the disks]
        #[arg(long, value_parser = parse_block)]
        block: Vec<NamedBlock>,
        /// Add the records of each disk's log to the overview
        #[arg(long, conflicts_with = "block")]
        log: bool,
    },
}

pub(super) fn run(DebugCommand::Dump { disks, block, log }: &DebugCommand) -> Outcome<u8> {
    dump(disks, block, *log).map(|()| 0)
}
