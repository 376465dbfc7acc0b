//! `reports`: all that Pulsar tells an administrator, as data and pure functions. It knows no
//! running node, so `pulsar` and the tests of `status` need none.
//!
//! - [`status`] turns the configuration and the facts of the nodes into a `Status` with problems.
//! - [`problem`] has the table of all problem codes, and finds when a problem begins and ends.
//! - [`public`] lists what users other than root may see.
//! - [`answer`] is what a command gets back, and [`events`] is the log of events.
//! - [`rules`] has the decisions that both a node and a report need, such as snapshot schedules.
//! - Each other module is the report of one command or topic.

pub mod alerts;
pub mod answer;
pub mod borders;
pub mod check;
pub mod compaction;
pub mod consequences;
pub mod downtimes;
pub mod drives;
pub mod events;
pub mod healing;
pub mod history;
pub mod hurt;
pub mod inventory;
mod json;
pub mod locks;
pub mod losses;
pub mod lost_blocks;
pub mod names;
pub mod outdated_copies;
pub mod preview;
pub mod problem;
pub mod programs;
pub mod public;
pub mod quotas;
pub mod replicas;
pub mod resyncs;
pub mod rules;
pub mod size;
pub mod snapshots;
mod states;
pub mod status;
pub mod tenancies;
pub mod testing;
pub mod transfer;
pub mod users;
pub mod volumes;
