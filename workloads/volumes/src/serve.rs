//! The driver's process. It runs the parts that the cluster has enabled, heals the binds, and
//! empties the trash.
//!
//! Invariant: a mount that hangs stops neither the reports nor the start of a part. Each job that
//! touches a mount has its own thread.

use crate::binds::Client;
use crate::dir::if_there;
use crate::heal::Round;
use crate::{
    Bind, Blocked, Broken, Context, Error, Kind, PartReport, Report, Result, Trouble, Volumes,
    clock, docker, kubernetes,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Starts a part with the text of its setting.
type Start = fn(&Arc<Volumes>, &str) -> Result<Box<dyn Part>>;

/// Each part runs while the cluster has the setting of its name.
const PARTS: &[(&str, Start)] = &[("docker", docker::start), ("kubernetes", kubernetes::start)];

/// The pause of each thread.
const STEP: Duration = Duration::from_secs(1);
/// The time between two looks at all binds while nothing is broken.
const HEAL: Duration = Duration::from_secs(5);
/// The time between two looks for trash that other processes have left.
const TIDY: Duration = Duration::from_secs(60);
/// The time between two looks at the free space while removed volumes take some.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The service for one product. It stops when it is dropped.
pub trait Part: Send + Sync {
    /// Why it does not work. The call must not wait.
    fn trouble(&self) -> Option<String>;

    /// Whether this machine lacks the product.
    fn is_idle(&self) -> bool {
        false
    }

    /// Whether the driver must drop the part, and start a new one.
    fn must_start_again(&self) -> bool {
        false
    }

    /// Hears that the driver has killed a container of a bind's pod.
    fn restarted(&self, _bind: &Bind, _why: &str) {}
}

/// A part with its setting.
struct Started {
    setting: String,
    part: Result<Arc<dyn Part>>,
}

struct Driver {
    volumes: Arc<Volumes>,
    parts: Mutex<BTreeMap<&'static str, Started>>,
    /// The result of the last round of `heal`.
    healed: Mutex<Option<Vec<Trouble>>>,
    failure: Mutex<Option<Error>>,
}

/// Runs the driver until it has no work. Returns whether a part has run.
///
/// # Errors
/// If only a new process can continue.
pub fn serve(volumes: Volumes) -> Result<bool> {
    let driver = Driver {
        volumes: volumes.into(),
        parts: Mutex::default(),
        healed: Mutex::default(),
        failure: Mutex::default(),
    };
    let driver = Arc::new(driver);
    for job in [Driver::heal, Driver::tidy] {
        let driver = driver.clone();
        std::thread::Builder::new()
            .spawn(move || job(&driver))
            .context(|| "cannot start a thread".into())?;
    }

    let mut has_served = false;
    loop {
        driver.follow_settings()?;
        let (report, clients) = driver.report()?;
        driver.volumes.daemon.report(&report);
        has_served |= !report.parts.is_empty();

        // The mounts of fstab need only one round after each start of the daemon.
        let is_healed = driver.healed.lock().as_ref().is_some_and(Vec::is_empty);
        if report.parts.is_empty()
            && clients
                .iter()
                .all(|client| *client == Client::Mount && is_healed)
        {
            return Ok(has_served);
        }

        if let Some(failure) = driver.failure.lock().take() {
            return Err(failure);
        }
        std::thread::sleep(STEP);
    }
}

/// Logs an error once, however often it comes.
pub(crate) fn log(last: &mut Option<Error>, result: Result<()>) {
    let error = result.err();
    if let Some(error) = error.as_ref().filter(|error| last.as_ref() != Some(error)) {
        // `eprintln!` would panic if the log's file system were full.
        let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("{error}\n").as_bytes());
    }
    *last = error;
}

impl Driver {
    fn follow_settings(&self) -> Result<()> {
        let file = &self.volumes.site.settings;
        let what = || format!("cannot read {}", file.display());
        let bytes = if_there(linux::look::patiently(|| std::fs::read(file))).context(what)?;
        let settings: BTreeMap<String, String> =
            serde_json::from_slice(bytes.as_deref().unwrap_or(b"{}")).context(what)?;
        for (name, start) in PARTS {
            let wanted = settings.get(*name);
            let mut parts = self.parts.lock();
            let is_current = |old: &Started| {
                Some(&old.setting) == wanted
                    && old.part.as_ref().is_ok_and(|part| !part.must_start_again())
            };
            if !parts.get(name).is_some_and(is_current) {
                // The old part removes its socket, so it must end first.
                parts.remove(name);
                if let Some(setting) = wanted {
                    let part = start(&self.volumes, setting).map(Arc::from);
                    parts.insert(
                        name,
                        Started {
                            setting: setting.clone(),
                            part,
                        },
                    );
                }
            }
        }

        Ok(())
    }

    /// Returns the client of each bind too.
    fn report(&self) -> Result<(Report, Vec<Client>)> {
        let clients = self.volumes.clients()?;
        let describe = |(name, started): (&&str, &Started)| {
            let is_used = clients.iter().any(|client| client.name() == *name);
            let report = match &started.part {
                Ok(part) => PartReport {
                    trouble: part.trouble(),
                    is_idle: part.is_idle(),
                    is_used,
                },
                Err(error) => PartReport {
                    trouble: Some(error.message.clone()),
                    is_idle: false,
                    is_used,
                },
            };
            ((*name).to_owned(), report)
        };

        let parts = self.parts.lock().iter().map(describe).collect();
        let broken = self.healed.lock().clone().unwrap_or_default();
        Ok((Report { parts, broken }, clients))
    }

    fn heal(&self) {
        let mut last = Broken::default();
        let mut due = Duration::ZERO;
        let mut logged = None;
        let tell = |bind: &Bind, why: &str| {
            let part = self
                .parts
                .lock()
                .get(Client::Kubernetes.name())
                .and_then(|started| started.part.clone().ok());
            if let Some(part) = part {
                part.restarted(bind, why);
            }
        };

        loop {
            // Nothing can heal without the daemon.
            if let Ok(broken) = self.volumes.daemon.broken() {
                let own = Blocked::Process {
                    pid: std::process::id(),
                    has_only_lost_lock: false,
                };
                if broken.blocked.iter().any(|(_, blocked)| *blocked == own) {
                    *self.failure.lock() = Some(Error::new(
                        Kind::Failed,
                        "the driver has lost data, and must start afresh",
                    ));
                }

                if broken != last || !broken.fenced.is_empty() || clock::now() >= due {
                    let round = Round::run(&self.volumes, &broken, &tell);
                    let troubles = round.clone().unwrap_or_else(|error| {
                        let text = error.message;
                        vec![Trouble { text, volume: None }]
                    });
                    *self.healed.lock() = (!broken.is_restoring).then_some(troubles);
                    log(&mut logged, round.map(drop));
                    last = broken;
                    due = clock::now() + HEAL;
                }
            }
            std::thread::sleep(STEP);
        }
    }

    fn tidy(&self) {
        let mut due = Duration::ZERO;
        let mut logged = None;
        loop {
            std::thread::sleep(STEP);
            if self.volumes.has_trash.swap(false, Ordering::Relaxed) || clock::now() >= due {
                let result = self.tidy_all();
                due = clock::now() + *result.as_ref().unwrap_or(&HEAL);
                log(&mut logged, result.map(drop));
            }
        }
    }

    /// Returns the time until the next look.
    fn tidy_all(&self) -> Result<Duration> {
        let volumes = &self.volumes;
        let live = volumes.daemon.broken()?.live;
        let mut pause = TIDY;
        let mut failure = None;
        for fs in volumes.filesystems()? {
            // A node that uses no volume needs no mount.
            if live.iter().all(|(mounted, _)| *mounted != fs) {
                continue;
            }
            if let Err(error) = volumes.tidy(&fs) {
                failure = Some(error);
            }
            match volumes.expire(&fs) {
                Ok(true) => pause = SPACE_POLL_INTERVAL,
                Ok(false) => {}
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(pause), Err)
    }
}
