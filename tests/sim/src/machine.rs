//! A simulated machine offers its node a wall clock, random bytes, and a state directory.

use super::clocks::WallClock;
use cluster::BoxFuture;
use cluster::config::{Class, Level};
use cluster::testing::Rng;
use parking_lot::Mutex;
use sld::absence::{GrantStore, MemoryGrants};
use std::collections::BTreeMap;
use std::io;

/// It outlives the node's processes. Its files are durable at once.
pub(super) struct SimHost {
    pub wall: WallClock,
    /// The feature level of the installed program.
    pub level: Mutex<Level>,
    /// What the kernel says of the machine's disks.
    pub class: Mutex<Option<Class>>,
    /// The number of times that the machine has lost power.
    pub boots: Mutex<u64>,
    /// A power failure empties it.
    pub grants: Mutex<MemoryGrants>,
    rng: Mutex<Rng>,
    pub files: Mutex<BTreeMap<String, Vec<u8>>>,
}

impl SimHost {
    pub(super) fn new(rng: Rng) -> SimHost {
        let wall = WallClock::default();
        let level = Level::OWN.into();
        SimHost {
            wall,
            level,
            class: Mutex::default(),
            boots: Mutex::default(),
            grants: Mutex::default(),
            rng: rng.into(),
            files: Mutex::default(),
        }
    }
}

impl node::Host for SimHost {
    fn wall_ns(&self) -> u64 {
        self.wall.now()
    }

    fn random(&self) -> [u8; 16] {
        let mut rng = self.rng.lock();
        (u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64())).to_le_bytes()
    }

    fn read(&self, file: &str) -> io::Result<Vec<u8>> {
        self.files
            .lock()
            .get(file)
            .cloned()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn save(&self, file: &'static str, bytes: Vec<u8>) -> BoxFuture<'static, ()> {
        self.files.lock().insert(file.into(), bytes);
        Box::pin(std::future::ready(()))
    }

    fn write_vital(
        &self,
        file: &'static str,
        bytes: Vec<u8>,
    ) -> BoxFuture<'static, io::Result<()>> {
        self.files.lock().insert(file.into(), bytes);
        Box::pin(std::future::ready(Ok(())))
    }

    fn grant_store(&self) -> Box<dyn GrantStore> {
        // Each process gets a copy, because the tasks of a killed one can still take a step.
        let mut grants = self.grants.lock();
        let left = std::mem::take(&mut *grants).load();
        grants.replace(&left);
        Box::new(grants.clone())
    }

    fn level(&self) -> Level {
        *self.level.lock()
    }

    fn guess_class(&self, _path: &str) -> BoxFuture<'static, Option<Class>> {
        Box::pin(std::future::ready(*self.class.lock()))
    }

    fn boot(&self) -> u64 {
        *self.boots.lock()
    }

    fn program_name(&self, _pid: u32) -> Option<Vec<u8>> {
        None
    }
}
