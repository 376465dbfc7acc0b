//! Real programs, services with failover, containers and virtual machines.

pub(crate) mod checkpoints;
mod guests;
mod kubelet;
pub(crate) mod long_systemd;
mod power_cuts;
mod programs;
pub(crate) mod services;
mod shares;
pub(crate) mod stores;
pub(crate) mod tenancies;
pub(crate) mod troupes;
pub(crate) mod volumes;
