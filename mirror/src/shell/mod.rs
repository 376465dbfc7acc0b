//! Shells: they run the cores on tokio, over devices and the cluster's messaging. Only
//! `devices::file` touches the operating system.

pub(crate) mod client;
pub mod config_copy;
pub(crate) mod devices;
pub(crate) mod disk;
pub(crate) mod fronts;
pub(crate) mod governor;
pub(crate) mod lost_news;
pub mod meters;
pub(crate) mod mirror;
pub(crate) mod repairs;
pub(crate) mod server;
pub(crate) mod tasks;
