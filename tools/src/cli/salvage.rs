//! `pulsar salvage`.

use crate::offline::exit;
use crate::offline::salvage::{What, salvage};
use crate::show::progress::Bar;
use clap::Args;
use nix::sys::stat::{Mode, umask};
use node::failure::Outcome;
use std::path::PathBuf;

/// `pulsar salvage`.
#[derive(Clone, Debug, Args)]
pub(super) struct SalvageArgs {
    /// Disks (devices or files) of the cluster; one good copy of the data is enough
    #[arg(required = true)]
    disks: Vec<PathBuf>,
    /// Directory for the copies, on another file system with enough space. Each file system gets a directory in it
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Copy only this file system [default: all]
    #[arg(long, value_name = "NAME")]
    fs: Option<String>,
    /// Copy the files as this snapshot has them [default: their last state]
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,
}

pub(super) fn run(args: SalvageArgs) -> Outcome<u8> {
    // Until a copy has its own permissions, only its owner may read it.
    umask(Mode::from_bits_truncate(0o077));
    let bar = Bar::default();
    let shown = bar.clone();
    let what = What { disks: args.disks, to: args.to, fs: args.fs, snapshot: args.snapshot };
    let complete = salvage(&what, &move |done, total| shown.show("copying", done, total));
    bar.clear();
    Ok(if complete? { exit::CLEAN } else { exit::UNCORRECTED })
}
