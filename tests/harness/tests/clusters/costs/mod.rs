//! Limits on the requests, messages, memory and seeks that everyday jobs take.

mod everyday;
mod idle;
mod many;
mod memory;
mod owners;
pub(crate) mod requests;
mod rotating;
mod shared_costs;
