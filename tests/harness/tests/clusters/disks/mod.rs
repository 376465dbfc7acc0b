//! Disks that are added, grow, fill up, fail or return wrong data.

mod classes;
pub(crate) mod damage;
pub(crate) mod damaged_moves;
mod deaths;
mod devices;
mod enlarged;
mod faults;
mod fronts;
mod hardware;
pub(crate) mod healing;
mod pool;
mod probes;
mod scattered;
mod scrub;
pub(crate) mod sectors;
mod space;
mod structures;
pub(crate) mod thin;
mod tides;
