//! The measurements of a long run (`rounds --soak`): what each node uses, and whether that keeps
//! growing.

pub mod trend;
pub mod usage;
