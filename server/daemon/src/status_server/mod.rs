//! Serves the public reports of a node: the status page, `/metrics`, and `pulsar status` and
//! `quota list` for ordinary users.
//!
//! Invariants:
//! - No request changes anything.
//! - The snapshot has passed `reports::public`, and each JSON has passed a list in `keys`.
//! - All readers share one snapshot, so their number does not change the load on the cluster.
//! - The daemon also runs if it cannot listen.

mod http;
mod keys;
mod metrics;
mod owners;

use crate::address;
use crate::commands::Commands;
use crate::control::Request;
use crate::control::server::{Handler, Server};
use crate::quotas::{FRESH, Fullest, QuotaCount};
use crate::rates::Report;
use crate::settings::{HTTP_PORTS, Http, Settings};
use cluster::{BoxFuture, Instant};
use linux::socket::Peer;
use node::{Answers, ClusterMount, Node};
use owners::{OwnerNames, Owners};
use reports::answer::{Answer, TaskAction, TaskReport, Work};
use reports::events::{Event, Kind};
use reports::public;
use reports::quotas::QuotaOrder;
use reports::status::{MountInfo, Status};
use serde::Serialize;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

/// How long readers share a snapshot.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_millis(500);
/// How long a snapshot waits for the progress of the scrub on other nodes.
const SCRUB_TIME_MAX: Duration = Duration::from_millis(600);
/// The number of events on the page.
const EVENTS_MAX: usize = 30;
/// The pause between attempts to listen.
const RETRY: Duration = Duration::from_secs(2);
const NO_STATUS: &str = "cannot make the status for all users";

/// The state of the cluster and the work of this node at one moment.
#[derive(Serialize)]
struct Snapshot {
    status: Status,
    /// The work since the previous snapshot.
    rates: Report,
    tasks: Vec<TaskReport>,
    /// The mounts of all nodes.
    mounts: Vec<ClusterMount>,
    /// The newest event comes first.
    events: Vec<Event>,
    #[serde(skip)]
    work: Work,
    #[serde(skip)]
    taken: Instant,
}

/// The data of the status page.
#[derive(Serialize)]
struct Page<'a> {
    #[serde(flatten)]
    snapshot: &'a Snapshot,
    quota_counts: Vec<QuotaCount>,
    quotas: Fullest,
    owners: Option<OwnerNames>,
}

/// What one reader sees of the quotas.
#[derive(Default)]
struct SeenQuotas {
    counts: Vec<QuotaCount>,
    fullest: Fullest,
}

/// The reader of the page. Nobody logs in, so no reader counts as root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    /// Some user of this machine, perhaps through a tunnel. Each of those can list its users, and
    /// the public directories of its mounts.
    Local,
    Remote,
}

struct StatusServer {
    commands: Arc<Commands>,
    last: Mutex<Option<Arc<Snapshot>>>,
    owners: Owners,
    /// Whether the administrator lets all readers see single accounts.
    has_public_quotas: bool,
}

/// Serves readers until the node stops.
pub(super) fn start(commands: &Arc<Commands>, settings: &Settings) {
    let node = &commands.node;
    let status_server = Arc::new(StatusServer {
        commands: commands.clone(),
        last: Mutex::default(),
        owners: Owners::default(),
        has_public_quotas: settings.public_quotas,
    });
    match Server::bind_public(&settings.control) {
        Ok(server) => {
            let status_server = status_server.clone();
            node.spawn(async move { server.run(status_server).await });
        }
        Err(e) => node.events().warn(
            Kind::Daemon,
            format!("only root can run 'pulsar status': {e}"),
        ),
    }

    let wanted = match &settings.http {
        None => None,
        Some(Http::At(address)) => Some(address.clone()),
        Some(Http::Off) => return,
    };
    node.spawn(async move {
        let node = &status_server.commands.node;
        let (address, listener) = listen(node, wanted.as_deref()).await;
        let page = format!("http://{address}/");
        node.set_page(page.clone());
        node.events()
            .inform(Kind::Daemon, format!("the status page is at {page}"));
        http::serve(listener, address.ip().is_loopback(), status_server).await;
    });
}

/// Waits until the daemon can listen. The address may be busy, or the name server may start later
/// than this machine.
async fn listen(node: &Node, wanted: Option<&str>) -> (SocketAddr, TcpListener) {
    let mut is_told = false;
    loop {
        match bind(wanted).await {
            Ok(bound) => return bound,
            Err(why) if !std::mem::replace(&mut is_told, true) => {
                let at = wanted.unwrap_or("127.0.0.1");
                node.events().warn(
                    Kind::Daemon,
                    format!("cannot serve the status page at {at}: {why}"),
                );
            }
            Err(_) => {}
        }
        sleep(RETRY).await;
    }
}

/// Listens at the address of the setting `http`, or else at the first free default port.
async fn bind(wanted: Option<&str>) -> Result<(SocketAddr, TcpListener), String> {
    let addresses: Vec<SocketAddr> = match wanted.map(str::to_owned) {
        None => HTTP_PORTS
            .map(|port| (Ipv4Addr::LOCALHOST, port).into())
            .collect(),
        Some(text) => {
            let resolving =
                tokio::task::spawn_blocking(move || address::resolve(&text, HTTP_PORTS.start));
            vec![resolving.await.map_err(|e| e.to_string())??]
        }
    };
    let bound = TcpListener::bind(&addresses[..])
        .await
        .and_then(|listener| Ok((listener.local_addr()?, listener)));
    bound.map_err(|error| format!("{error}; free the address, or change the setting 'http'"))
}

impl StatusServer {
    async fn snapshot(&self) -> serde_json::Result<Arc<Snapshot>> {
        let node = &self.commands.node;
        let mut last = self.last.lock().await;
        if let Some(fresh) = last
            .as_ref()
            .filter(|last| node.cluster().now().since(last.taken) < SNAPSHOT_AGE_MAX)
        {
            return Ok(fresh.clone());
        }

        let scrub = timeout(SCRUB_TIME_MAX, node.redundancy.scrub(TaskAction::Status));
        let (status, work, mounts, scrub) = tokio::join!(
            self.commands.status(),
            node.health.work(),
            node.mounts.mounts_of_all(),
            scrub
        );
        let status = public::status(status)?;

        let tasks = scrub
            .into_iter()
            .flatten()
            .chain([node.space.collector_report()]);
        let events = node
            .events()
            .since(0)
            .into_iter()
            .rev()
            .filter(|event| !event.kind.is_routine());
        let mut events: Vec<Event> = events.map(public::event).collect();
        events.dedup_by(|a, b| a.text == b.text);
        events.truncate(EVENTS_MAX);

        let snapshot = Snapshot {
            status,
            rates: Report::new(
                last.as_ref().map_or(&Work::default(), |last| &last.work),
                &work,
            ),
            tasks: tasks
                .map(|task| TaskReport {
                    lines: Vec::new(),
                    ..task
                })
                .collect(),
            mounts,
            events,
            work,
            taken: node.cluster().now(),
        };
        Ok(last.insert(Arc::new(snapshot)).clone())
    }

    /// The quotas that a reader sees depend on its mounts, so they are no part of the snapshot.
    async fn with_quotas(&self, mounts: &[MountInfo]) -> Option<(Arc<Snapshot>, SeenQuotas)> {
        let Commands { node, quotas, .. } = &*self.commands;
        let fullest = async {
            if !self.has_public_quotas {
                return Fullest::new();
            }
            quotas.fullest(node, mounts, FRESH).await
        };
        let (snapshot, counts, fullest) =
            tokio::join!(self.snapshot(), quotas.counts(node, FRESH), fullest);

        let snapshot = snapshot.inspect_err(|error| tracing::error!("{NO_STATUS}: {error}"));
        let snapshot = snapshot.ok()?;
        if !snapshot.status.current {
            return Some((snapshot, SeenQuotas::default()));
        }
        Some((snapshot, SeenQuotas { counts, fullest }))
    }

    async fn page(&self, reader: Reader) -> Option<String> {
        let mounts = match reader {
            Reader::Local => self.commands.mounts.list(),
            Reader::Remote => Vec::new(),
        };
        let (snapshot, quotas) = self.with_quotas(&mounts).await?;
        let owners = match reader {
            Reader::Local if self.has_public_quotas => self.owners.names(&quotas.fullest).await,
            Reader::Local | Reader::Remote => None,
        };

        let page = Page {
            snapshot: &snapshot,
            quota_counts: quotas.counts,
            quotas: quotas.fullest,
            owners,
        };
        Some(keys::PAGE.json_of(&page).ok()?.to_string())
    }

    /// The media type and the contents at a path.
    async fn get(&self, path: &str, reader: Reader) -> Option<(&'static str, String)> {
        Some(match path {
            "/" => ("text/html", include_str!("page.html").into()),
            "/page.css" => ("text/css", include_str!("page.css").into()),
            "/page.js" => ("text/javascript", include_str!("page.js").into()),
            "/page.json" => ("application/json", self.page(reader).await?),
            "/parts.js" => ("text/javascript", include_str!("parts.js").into()),
            "/charts.js" => ("text/javascript", include_str!("charts.js").into()),
            "/charts.json" => {
                let data = self.commands.charts.data();
                (
                    "application/json",
                    keys::CHARTS.json_of(&data).ok()?.to_string(),
                )
            }
            "/metrics" => {
                let (snapshot, quotas) = self.with_quotas(&[]).await?;
                let cluster = &snapshot.status.cluster;
                (
                    "text/plain; version=0.0.4",
                    metrics::render(&snapshot.status, &snapshot.work)
                        + &metrics::of_quota_counts(cluster, &quotas.counts)
                        + &metrics::of_quotas(cluster, &quotas.fullest),
                )
            }
            _ => return None,
        })
    }
}

impl Handler for StatusServer {
    fn handle(
        self: Arc<Self>,
        request: Request,
        peer: Peer,
        _: Option<OwnedFd>,
        answers: Answers,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let answer = match request {
                Request::Status => match self.snapshot().await {
                    Ok(snapshot) => Answer::Status(Box::new(snapshot.status.clone())),
                    Err(error) => Answer::error(format!("{NO_STATUS}: {error}; try with sudo")),
                },
                Request::Quotas(fs, QuotaOrder::List(only)) => {
                    let list = self
                        .commands
                        .quotas
                        .of_user(
                            &self.commands.node,
                            &self.commands.mounts.list(),
                            &peer,
                            &fs,
                            only,
                        )
                        .await;
                    list.map_or_else(Answer::from, Answer::Quotas)
                }
                _ => Answer::error("this command needs root; try with sudo"),
            };
            let _ = answers.send(answer).await;
        })
    }
}
