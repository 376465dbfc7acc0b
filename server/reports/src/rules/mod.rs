//! The pure rules by which a node acts. They lie here because reports and commands predict by the
//! same rules what a node will do or refuse.

pub mod date;
pub mod departures;
pub mod expiry;
pub mod limits;
pub mod restore_tags;
pub mod schedule;
pub mod scope_paths;
pub mod sole_copies;
pub mod timers;
