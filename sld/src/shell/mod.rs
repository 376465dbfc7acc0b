//! Runs the cores, with the locks around them, the tasks and the messages. Works unchanged in the
//! deterministic simulator.

mod acquire;
mod cache_limit;
mod commit;
mod deleted;
mod disk;
mod driver;
mod early;
mod feeds;
mod fetch;
mod flush;
mod follower;
mod handle;
mod handover;
#[doc(hidden)]
pub mod hold;
mod holes;
mod lease;
mod locks;
mod losses;
pub mod meters;
mod node;
pub(crate) mod notices;
mod pacing;
mod packing;
mod parking;
mod pins;
mod placing;
mod recall;
mod release;
mod relocation;
mod returning;
mod reverts;
mod search;
mod snapshot_point;
mod suspects;
mod trim;
mod usage;
mod view;

pub use disk::PulsarDisk;
pub use feeds::{Feed, Feeds, WallClock};
pub use follower::Follower;
pub use handle::Status;
pub use locks::{Claim, LockUse, Locks, LostLocks, PolledLock, Polling, SavedLocks};
pub use node::{Options, Sld};
pub use notices::{Answerer, FileUse, Heed, Notices, Question, Storer};
pub use recall::Recall;
pub use release::{Promise, ReleaseError};
pub use returning::{AbsencePeers, Forfeit, Return};
pub use trim::{RegionPromise, Vacancy};
