//! `pulsar salvage`.

use crate::offline::exit;
use crate::offline::salvage::{What, salvage};
use crate::show::progress::Bar;
use failure::Outcome;
use nix::sys::stat::{Mode, umask};

pub(super) fn run(what: &What) -> Outcome<u8> {
    // Until a copy has its own permissions, only its owner may read it.
    umask(Mode::from_bits_truncate(0o077));
    let bar = Bar::default();
    let shown = bar.clone();
    let complete = salvage(what, &move |done, total| shown.show("copying", done, total));
    bar.clear();
    Ok(if complete? {
        exit::CLEAN
    } else {
        exit::UNCORRECTED
    })
}
