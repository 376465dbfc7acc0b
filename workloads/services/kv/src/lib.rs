//! `kv`: a hash table that speaks the Redis protocol. It knows no cluster, file or socket.
//!
//! A *store* has a fixed number of *partitions*, and each key belongs to one.
//!
//! - A [`Session`] serves one client on any node. It turns the client's commands into [`Request`]s
//!   for the partitions.
//! - A [`Partition`] carries requests out in memory. It changes its table only through [`Effect`]s,
//!   which its owner logs. So a replay of the log runs no command and no script.
//! - [`script`] runs Lua for a partition, in another process.

mod commands;
mod export;
mod glob;
mod numbers;
mod parser;
mod partition;
mod password;
mod reply;
pub mod script;
mod session;
mod slots;
mod table;
#[cfg(test)]
mod tests;

pub use parser::{Parser, REQUEST_BYTES_MAX};
pub use partition::{Command, LogSpace, Partition, Request, Work};
pub use password::PasswordHash;
pub use reply::{Protocol, Reply};
pub use session::{Ending, Owners, Session, Settings};
pub use slots::Share;
pub use table::{Effect, Key, Millis, Snapshot};
