//! The cores that judge a device: its speed, its bad sectors, and the time that it stays out after
//! a dropout.

pub(crate) mod probation;
pub(crate) mod speed;
pub(crate) mod suspects;
