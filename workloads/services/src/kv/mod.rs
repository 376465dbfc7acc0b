//! The stores of `pulsar kv`, as the sessions on any node reach them. Each partition is a resource
//! group, whose owner runs it in its daemon (`owner`).

mod command;
mod owner;
mod report;
pub(crate) mod shell;

pub(crate) use owner::{load, own};

use crate::base::Services;
use crate::catalog::listen_address::ListenAddress;
use crate::catalog::{Edition, Service};
use crate::name::Name;
use kv::{Ending, Owners, Reply, Request, Session, Settings};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// A session ends after it has waited this long for an owner.
const PATIENCE: Duration = Duration::from_secs(30);
/// The memory that each session may take for commands and replies.
const SESSION_BYTES: usize = 64 << 10;
/// The further memory that all sessions of a node share.
const SHARED_BYTES_MAX: usize = 512 << 20;

impl Service {
    fn settings(&self) -> Option<Settings> {
        let store = self.spec.store.as_ref()?;
        let password = self.spec.password.clone();
        Some(Settings {
            name: self.name.to_string(),
            partitions: store.partitions,
            bytes_max: store.max_memory,
            password,
        })
    }
}

/// One session's way to a store.
struct Gateway<'a> {
    services: &'a Services,
    listen_address: &'a ListenAddress,
    /// With the catalog from which they stem.
    settings: Mutex<(Edition, Arc<Settings>)>,
    /// Its part of the shared memory.
    shared_bytes: AtomicUsize,
}

impl Owners for Gateway<'_> {
    fn settings(&self) -> Arc<Settings> {
        let world = self.services.world.borrow();
        let mut known = self.settings.lock();
        if let Some(catalog) = world
            .as_ref()
            .map(|world| &world.catalog)
            .filter(|catalog| catalog.edition != known.0)
            && let Some(settings) = catalog
                .behind(self.listen_address)
                .and_then(Service::settings)
        {
            *known = (catalog.edition, Arc::new(settings));
        }

        known.1.clone()
    }

    fn wall(&self) -> i64 {
        (self.services.node.base.wall_clock() / 1_000_000).cast_signed()
    }

    async fn call(&self, partition: u16, request: Request) -> Option<Vec<Reply>> {
        let group: Name = self.listen_address.name.part(partition);
        let body = postcard::to_vec(&request).expect("a vector takes any value");
        drop(request);
        postcard::from_bytes(
            &self
                .services
                .calls
                .call(&group, self.listen_address.born, body.into(), PATIENCE)
                .await?,
        )
        .ok()
    }

    fn can_hold(&self, bytes: usize) -> bool {
        let new = bytes.saturating_sub(SESSION_BYTES);
        let all = &self.services.session_bytes;
        let old = self.shared_bytes.swap(new, Ordering::Relaxed);
        if new < old {
            all.fetch_sub(old - new, Ordering::Relaxed);
        }
        new <= old || all.fetch_add(new - old, Ordering::Relaxed) + new - old <= SHARED_BYTES_MAX
    }
}

impl Drop for Gateway<'_> {
    fn drop(&mut self) {
        self.can_hold(0);
    }
}

impl Services {
    /// Serves a client of a store, until its connection must end or `pause` has returned.
    pub async fn serve_store(
        &self,
        listen_address: &ListenAddress,
        session: &mut Session,
        stream: (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
        pause: impl Future<Output = ()>,
    ) -> Ending {
        let world = self.world.borrow().clone();
        let settings = world.and_then(|world| {
            Some((
                world.catalog.edition,
                Arc::new(world.catalog.behind(listen_address)?.settings()?),
            ))
        });
        let Some(settings) = settings else {
            return Ending::Closed;
        };

        let gateway = Gateway {
            services: self,
            listen_address,
            settings: settings.into(),
            shared_bytes: AtomicUsize::new(0),
        };
        session.serve(stream, &gateway, pause).await
    }
}
