//! The reports for commands and pages. They are data and pure functions, and know nothing of a
//! running node.

pub mod alerts;
pub mod answer;
pub mod check;
pub mod downtimes;
pub mod drives;
pub mod events;
pub mod healing;
pub mod history;
pub mod hurt;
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
pub(crate) mod resyncs;
pub mod size;
pub mod snapshots;
mod states;
pub mod status;
pub mod tenancies;
pub mod transfer;
pub mod users;
pub mod volumes;
