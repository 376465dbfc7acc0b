//! The commands that add, adopt and replace the disks of this node, and move their fronts.

mod add;
mod adopt;
mod erasures;
mod fronts;
mod inherit;
mod listing;
mod space;

pub(crate) use add::NewDisk;
