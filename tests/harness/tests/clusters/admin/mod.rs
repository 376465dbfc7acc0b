//! What administrators type and read: commands, their mistakes, and the examples of the manual.

mod addresses;
mod alerts;
mod commands;
mod culprits;
mod guards;
mod history;
mod manual;
pub(crate) mod pairs;
mod problems;
mod safe_defaults;
mod support;
mod terminal;
mod timings;
mod wire;
