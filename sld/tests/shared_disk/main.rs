//! Tests of whole nodes of this layer, and the random tests of its cores.
//!
//! They are a program of their own, so that `./ci` can link them with the optimised library. As
//! unit tests, they would need a second optimised build of the whole crate.

mod absences;
mod apart;
mod costs;
mod deleted;
mod disk;
mod feeds;
mod lock_cores;
mod locks;
mod notices;
mod pointers;
mod random;
mod recalls;
mod release;
mod reverts;
mod runs;
mod sleep;
mod stories;
mod tokens;
mod trim;
mod world;
mod writeback;
