//! The commands of an administrator that change the cluster.

mod change;
mod classes;
mod drain;
mod events;
mod filesystems;
pub(crate) mod grow;
mod heal;
mod inode_numbers;
mod join_tokens;
mod labels;
mod mkfs;
mod priority;
mod remove;
mod resolve;
mod revert_costs;
mod timings;

pub use change::{How, find_node};
pub use filesystems::describe_balance;
pub(crate) use inode_numbers::MountPromises;
pub use inode_numbers::{BeginningMount, MountSearch};
pub use mkfs::Space;
