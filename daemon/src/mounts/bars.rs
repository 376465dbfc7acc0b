//! Lets `pulsar losses` list and lift the bars of this daemon's mounts.

use fuse::Server;
use node::report::losses::{BarredProgram, Bars};
use node::report::names::show_name;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// The servers of the mounts, each with the name under which it reports losses.
#[derive(Default)]
pub(super) struct MountBars(Mutex<Vec<(String, Weak<Server>)>>);

impl MountBars {
    pub(super) fn add(&self, fs: &str, server: &Arc<Server>) {
        let mut servers = self.0.lock();
        servers.retain(|(_, server)| server.strong_count() > 0);
        servers.push((fs.to_owned(), Arc::downgrade(server)));
    }

    fn servers(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Arc<Server>> {
        self.0.lock().iter().filter(|(fs, _)| is_wanted(fs)).filter_map(|(_, server)| server.upgrade()).collect()
    }
}

impl Bars for MountBars {
    fn barred(&self, fs: &str) -> Vec<BarredProgram> {
        let programs = self.servers(|name| name == fs).into_iter().flat_map(|server| server.barred());
        programs.map(|p| BarredProgram { pid: p.pid, session: p.session, command: show_name(p.name.as_bytes()), ..Default::default() }).collect()
    }

    fn lift(&self) {
        self.servers(|_| true).iter().for_each(|server| server.lift_bars());
    }
}
