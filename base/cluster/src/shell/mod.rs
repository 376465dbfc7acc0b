//! The code that touches the operating system: the clock and the meters.

#![allow(clippy::disallowed_methods, reason = "shells may read clocks")]

pub mod clock;
pub mod heap;
pub mod meter;
pub mod meters;
pub mod pace;
pub mod tally;
