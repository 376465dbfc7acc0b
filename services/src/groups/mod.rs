//! Gives each resource group one owner, whatever the group runs.
//!
//! - The cores: `catalog` says what the administrator wants, and `world` adds what the nodes do.
//!   `lack` says whether a service could start on a node, `place` chooses the owners, and
//!   [`handover`] keeps two of them apart.
//! - `apart` keeps two groups off one node.
//! - `rehearsal` lets each node try the starts without their effects, and `hooks` notices a hook
//!   that has outlasted its term.
//! - `resource_group` runs one term under the group's `lock`. `builtin` does that for a group
//!   without a supervisor. `reverts` says when a term has outlived its files.
//! - `owners` makes sure that the owners in a report are alive.
//! - `edit` changes the catalog for a command, and `wait` watches the owners act on the change.
//!   `admit` refuses a change that would do harm, and `terms` keeps the term of a service from
//!   falling.
//! - `command` and `report` have what the commands and the reports of all products share.

mod admit;
mod apart;
pub(crate) mod builtin;
pub(crate) mod catalog;
mod command;
pub(crate) mod edit;
pub mod handover;
pub(crate) mod hooks;
pub(crate) mod lack;
pub(crate) mod lock;
mod owners;
pub(crate) mod place;
pub(crate) mod rehearsal;
mod report;
mod resource_group;
pub(crate) mod reverts;
mod terms;
pub(crate) mod wait;
pub(crate) mod world;
