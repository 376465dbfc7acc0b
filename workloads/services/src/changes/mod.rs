//! The steps of a command that changes the catalog, whatever its product.
//!
//! - `locate`, `fences` and `shares` check new descriptions against the cluster, and `admit`
//!   refuses a change that would do harm.
//! - `checkpoints` saves the work of the services that the change interrupts.
//! - `edit` makes the change durable, and `terms` keeps the term of a service from falling.
//! - `wait` watches the owners act on the change, and `undo` takes a failed move back.

mod admit;
mod checkpoints;
pub(crate) mod edit;
mod fences;
pub(crate) mod locate;
mod shares;
mod terms;
mod undo;
pub(crate) mod wait;
