//! Tests of real clusters. They need root and /dev/fuse. `ci` runs them, one at a time. They are one program, because each
//! further one would take a minute to build.

mod backup;
mod callers;
mod cluster;
mod collector;
mod common;
mod crashes;
mod devices;
mod faults;
mod fences;
mod flow;
mod formats;
mod guards;
mod handover;
mod holders;
mod identity;
mod install;
mod leaving;
mod long_systemd;
mod losses;
mod mappings;
mod mounting;
mod nodes;
mod paths;
mod pool;
mod posix;
mod programs;
mod reach;
mod restarts;
mod rounds;
mod salvage;
mod sectors;
mod stalls;
mod support;
mod sync_command;
mod upgrades;
