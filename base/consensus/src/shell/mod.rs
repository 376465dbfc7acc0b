//! The code that runs the cores and touches the operating system.
//!
//! Only joining, the store on disk and the state directory use system calls. The driver also runs
//! in the simulator.

#![allow(clippy::disallowed_methods, reason = "shells may read clocks")]

pub mod driver;
pub mod identity;
pub mod integrity;
pub mod join;
pub mod launch;
mod patient_file;
pub mod redb_store;
pub mod state;
pub mod survivor;
pub mod visit;

pub use patient_file::WriteFailure;
