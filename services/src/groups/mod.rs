//! Gives each seat one owner, whatever the seat runs.
//!
//! - The cores: `catalog` says what the administrator wants, and `world` adds what the nodes do. `lack` says why a node cannot
//!   run a service, `place` chooses the owners, and [`handover`] keeps two of them apart.
//! - `seat` runs one term under the seat's `lock`. `resident` does that for a seat without a keeper.
//! - `edit` changes the catalog for a command, and `wait` watches the owners act on the change.
//! - `command` and `report` have what the commands and the reports of all products share.

pub(crate) mod catalog;
mod command;
pub(crate) mod edit;
pub mod handover;
pub(crate) mod lack;
pub(crate) mod lock;
pub(crate) mod place;
mod report;
pub(crate) mod resident;
mod seat;
pub(crate) mod wait;
pub(crate) mod world;
