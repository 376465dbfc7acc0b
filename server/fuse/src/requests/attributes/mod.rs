//! The requests about the attributes of an inode, or of the file system.

mod getattr;
mod ioctl;
pub(crate) mod owner_notices;
mod setattr;
mod statfs;
mod xattr;
