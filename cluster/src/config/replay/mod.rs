//! The planners of older programs, which ran inside the log. A cluster below [`Level::PLANNER`]
//! still uses them, and every node needs them to replay an old log.
//!
//! Invariant: the effect of these functions never changes. New policy belongs into
//! [`crate::planner`].
//!
//! [`Level::PLANNER`]: super::Level::PLANNER

mod balance;
mod disk_balance;
mod grow;
mod heal;
pub(super) mod layout;
