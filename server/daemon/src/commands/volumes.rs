//! The daemon's part in volumes: the settings that all nodes share, the driver's process, and the
//! reports.
//!
//! Invariants:
//! - A cluster that has enabled nothing runs no driver, and writes nothing for one.
//! - A node without a majority keeps its copy of the settings, and its driver.
//!
//! Excludes: the volumes themselves (the crate `volumes`).

use super::Commands;
use crate::control::Request;
use crate::settings::Settings;
use crate::volumes::{Driver, SETTINGS_FILE};
use cluster::NodeId;
use failure::{Context, Outcome, bail};
use node::{Answers, Save, in_full};
use parking_lot::Mutex;
use reports::answer::{Answer, FsSetting};
use reports::events::Kind;
use reports::names::show_name;
use reports::volumes::{
    DriverReport, DriverStatus, FS_KEY, FS_NAME, OPTION_KEY, Secret, VolumeAnswer, VolumeOrder,
    VolumeStatus,
};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The key of the settings among the shared values.
const SETTINGS: &str = "volumes";
/// The interval between two looks at the settings and at the driver.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A driver that is silent for longer counts as absent.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// The longest pause between two starts of a driver that fails.
const PAUSE_MAX: Duration = Duration::from_secs(32);
/// How long the status waits for the reports of the other nodes.
const REPORT_TIME_MAX: Duration = Duration::from_millis(600);
/// How long the search for volumes waits for the replicas.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(5);
/// The most sentences about broken volumes that one node reports.
const BROKEN_MAX: usize = 20;

type Shared = BTreeMap<String, String>;

/// This node's knowledge of the volumes and their drivers.
pub(crate) struct Volumes {
    driver: Driver,
    state: Mutex<State>,
}

struct State {
    settings: Shared,
    report: DriverReport,
    /// When the driver has reported, or has become wanted.
    heard: Instant,
    /// Why the daemon cannot start the driver.
    start_failure: Option<String>,
    /// Why the daemon cannot give the driver its settings.
    save_failure: Option<String>,
    /// The last reports that this node has read.
    others: BTreeMap<NodeId, DriverReport>,
}

fn is_part(key: &str) -> bool {
    !key.starts_with(FS_KEY) && !key.starts_with(OPTION_KEY)
}

/// The settings that enable a part of the driver.
fn parts(settings: &Shared) -> Shared {
    settings
        .iter()
        .filter(|(key, _)| is_part(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

fn report_key(node: NodeId) -> String {
    format!("driver-{}", node.0)
}

impl Volumes {
    pub(crate) fn new(settings: &Settings) -> Volumes {
        let driver = Driver::of(settings);
        let copy = std::fs::read(&driver.settings)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let settings = copy.unwrap_or_default();
        let report = DriverReport::default();
        let heard = Instant::now();
        Volumes {
            driver,
            state: Mutex::new(State {
                settings,
                report,
                heard,
                start_failure: None,
                save_failure: None,
                others: BTreeMap::new(),
            }),
        }
    }

    fn is_enabled(&self) -> bool {
        self.state.lock().settings.keys().any(|key| is_part(key))
    }

    fn own_report(&self) -> DriverReport {
        let is_enabled = self.is_enabled();
        let state = self.state.lock();
        if let Some(why) = &state.save_failure {
            return DriverReport {
                absence: Some(why.clone()),
                ..state.report.clone()
            };
        }
        if state.heard.elapsed() < SILENCE_MAX {
            return state.report.clone();
        }

        let why = state
            .start_failure
            .as_deref()
            .unwrap_or("it has ended, or does not answer");
        DriverReport {
            absence: is_enabled.then(|| why.to_owned()),
            ..DriverReport::default()
        }
    }

    /// Leaves the settings of the parts for the driver.
    fn save(&self, parts: &Shared) -> Outcome<()> {
        let file = &self.driver.settings;
        let what = || format!("cannot write {}", self.driver.settings.display());
        match std::fs::read(file) {
            Err(error) if parts.is_empty() && error.kind() == ErrorKind::NotFound => Ok(()),
            _ if parts.is_empty() => std::fs::remove_file(file).context(what),
            Ok(old) if serde_json::from_slice::<Shared>(&old).is_ok_and(|old| old == *parts) => {
                Ok(())
            }
            _ => linux::files::replace(file, &serde_json::to_vec(parts).context(what)?, 0o600)
                .context(what),
        }
    }
}

impl Commands {
    async fn volume_settings(&self) -> Outcome<Shared> {
        Ok(Box::pin(self.services.shared(SETTINGS))
            .await?
            .unwrap_or_default())
    }

    pub(crate) async fn order_volumes(
        self: &Arc<Self>,
        order: VolumeOrder,
        answers: &Answers,
    ) -> Outcome<Answer> {
        let exists = |name: &str| {
            self.node
                .config()
                .fs_named(name)
                .is_some_and(|(_, fs)| fs.formatted)
        };
        match &order {
            VolumeOrder::Report(_) | VolumeOrder::Event(..) => {}
            VolumeOrder::Exists(name) if exists(name) => {}
            _ => self.node.base.until_member().await?,
        }

        let this = self.clone();
        let answers = answers.clone();
        match order {
            VolumeOrder::Settings => {
                let settings = Secret(self.volume_settings().await?);
                return Ok(Answer::Volumes(VolumeAnswer::Settings(settings)));
            }
            VolumeOrder::Exists(name) => {
                return Ok(Answer::Volumes(VolumeAnswer::Exists(exists(&name))));
            }
            VolumeOrder::Drivers => {
                return Ok(Answer::Volumes(VolumeAnswer::Drivers(self.drivers().await)));
            }
            VolumeOrder::Mounts(fs, name) => {
                let mounts = Box::pin(self.node.mounts.mounts_of_volume(&fs, &name)).await;
                return Ok(Answer::Volumes(VolumeAnswer::Mounts(mounts)));
            }
            VolumeOrder::IsSpacePartial(name) => {
                let is_partial = Box::pin(self.is_space_partial(&name)).await?;
                return Ok(Answer::Volumes(VolumeAnswer::IsSpacePartial(is_partial)));
            }
            VolumeOrder::Date => {
                let now_s = self.node.base.checked_date_s().await;
                return Ok(Answer::Volumes(VolumeAnswer::Date(now_s)));
            }
            VolumeOrder::TimeRemoved(fs, keys) => {
                let Some(id) = self.node.config().fs_named(&fs).map(|(id, _)| id) else {
                    bail!("there is no file system {fs}; 'pulsar fs list' shows them");
                };
                let times = self.node.base.time_removed_volumes(id, &keys);
                return Ok(Answer::Volumes(VolumeAnswer::RunningTimes(times)));
            }
            VolumeOrder::Copies => {
                let search = Box::pin(self.node.space.copied_volumes());
                let Ok(copies) = timeout(SEARCH_TIME_MAX, search).await else {
                    bail!("a replica that may have volumes does not answer; see 'pulsar status'");
                };
                return Ok(Answer::Volumes(VolumeAnswer::Copies(copies?)));
            }
            VolumeOrder::MakeFilesystem => {
                return in_full(async move { this.make_for_volumes().await })
                    .await
                    .map(Answer::done);
            }
            VolumeOrder::Set(key, Secret(value)) => {
                self.node.base.until_member().await?;
                let change = move |all: &mut Shared| {
                    if let Some(value) = value {
                        all.insert(key, value);
                    } else {
                        all.remove(&key);
                    }
                };
                in_full(async move {
                    this.services
                        .change_shared(SETTINGS, change, &answers)
                        .await
                })
                .await?;
            }
            VolumeOrder::Report(mut report) => {
                report.broken.truncate(BROKEN_MAX);
                report.broken_volumes.truncate(BROKEN_MAX);
                let troubles = report
                    .parts
                    .values_mut()
                    .filter_map(|part| part.trouble.as_mut());
                let volumes = report.broken_volumes.iter_mut().flatten();
                for text in troubles.chain(&mut report.broken).chain(volumes) {
                    *text = show_name(text.as_bytes());
                }
                let mut state = self.volumes.state.lock();
                state.report = report;
                state.heard = Instant::now();
            }
            VolumeOrder::Event(is_bad, text) => {
                self.node
                    .events()
                    .add(Kind::Volume, is_bad, show_name(text.as_bytes()))
            }
        }

        Ok(Answer::done(""))
    }

    async fn is_space_partial(&self, name: &str) -> Outcome<bool> {
        let (_, fs) = self.node.mounts.filesystem(name).await?;
        let usage = fs.disk().usage().await;
        let usage = usage.context(|| format!("cannot measure {name}"))?;
        Ok(usage.is_partial)
    }

    async fn make_for_volumes(&self) -> Outcome<String> {
        self.node.base.until_member().await?;
        let copies = Box::pin(self.services.create_as_safe(FS_NAME)).await?;
        Ok(match copies {
            None => String::new(),
            Some(1) => format!(
                "created the file system {FS_NAME}, with one copy; 'pulsar fs set {FS_NAME} \
                     copies=2' adds one"
            ),
            Some(copies) => format!("created the file system {FS_NAME}, with {copies} copies"),
        })
    }

    /// Refuses to take the settings away while they enable something.
    pub(crate) async fn guard_volumes(&self, request: &Request) -> Outcome<()> {
        let (Request::FsDelete { fs, .. }
        | Request::FsSet {
            fs,
            setting: FsSetting::Name(_),
            ..
        }) = request
        else {
            return Ok(());
        };

        // Settings that no node can read any more must not stay for ever.
        if [FS_NAME, services::FS_NAME].contains(&&**fs)
            && let Ok(Ok(settings)) = timeout(SILENCE_MAX, self.volume_settings()).await
            && let Some(part) = parts(&settings).keys().next()
        {
            bail!("the driver of the volumes needs {fs}; run 'pulsar {part} disable' first");
        }
        Ok(())
    }

    /// Follows the settings, and publishes the report of this node's driver. Never returns.
    pub(crate) async fn follow_volumes(self: Arc<Self>) {
        let cluster = self.node.cluster();
        let volumes = &self.volumes;
        let mut published = None;
        let mut is_saved = false;
        loop {
            sleep(POLL_INTERVAL).await;
            if !cluster.lease_valid() || !cluster.view().borrow().member {
                continue;
            }
            let Ok(settings) = self.volume_settings().await else {
                continue;
            };

            if !is_saved || settings != volumes.state.lock().settings {
                let saved = tokio::task::block_in_place(|| volumes.save(&parts(&settings)));
                let failure = saved.err().map(|error| error.message);
                self.node
                    .health
                    .note_save(Save::File(SETTINGS_FILE), failure.clone());

                let was_enabled = volumes.is_enabled();
                let mut state = volumes.state.lock();
                if !was_enabled && !parts(&settings).is_empty() {
                    // The silence of a driver counts from the moment at which it becomes wanted.
                    state.heard = Instant::now();
                }
                is_saved = failure.is_none();
                state.settings = settings;
                state.save_failure = failure;
            }

            // The last report of a disabled driver is empty, or the next `enable` would believe it.
            let report = volumes.is_enabled().then(|| volumes.own_report());
            if published != report {
                let key = report_key(cluster.local());
                let value = report.clone().unwrap_or_default();
                let shared = Box::pin(self.services.share_own(&key, &value)).await;
                if shared.is_ok() || report.is_none() {
                    published = report;
                }
            }
        }
    }

    /// Keeps the driver running while the cluster wants it. Never returns.
    pub(crate) async fn keep_driver(self: Arc<Self>) {
        let volumes = &self.volumes;
        let driver = &self.volumes.driver;
        // The mounts of fstab need one run after each start of the daemon, and after an abort.
        let mut must_start = driver.has_binds() || !matches!(driver.process(), Ok(None));
        let mut was_enabled = false;
        let mut has_unit = None;
        let mut pause = POLL_INTERVAL;
        let mut next = Instant::now();
        let mut aborts_seen = 0;
        loop {
            let is_enabled = volumes.is_enabled();
            let aborts = self.mounts.aborts_handled();
            must_start |= aborts != aborts_seen && !is_enabled && driver.has_binds();
            aborts_seen = aborts;

            // A driver that still reports after the pause has started well.
            if volumes.state.lock().heard > next {
                pause = POLL_INTERVAL;
            }

            must_start |=
                is_enabled && Instant::now() >= next && matches!(driver.process(), Ok(None));
            if must_start || is_enabled != was_enabled {
                let result = tokio::task::block_in_place(|| {
                    let has_unit = *has_unit.get_or_insert_with(|| Driver::has_unit(&self.config));
                    if has_unit && let Err(error) = Driver::set_at_boot(is_enabled) {
                        tracing::warn!("{error}");
                    }
                    if must_start {
                        driver.start(&self.config, has_unit)
                    } else {
                        Ok(())
                    }
                });
                must_start &= result.is_err();
                volumes.state.lock().start_failure = result.err().map(|error| error.message);
                pause = (pause * 2).min(PAUSE_MAX);
                was_enabled = is_enabled;
                next = Instant::now() + pause;
            }

            sleep(if must_start { pause } else { POLL_INTERVAL }).await;
        }
    }

    /// The last report of each node. This never waits long.
    async fn drivers(&self) -> Vec<DriverStatus> {
        let config = self.node.config();
        let me = self.node.cluster().local();
        let read = async {
            for (id, _) in config
                .nodes
                .iter()
                .filter(|(id, node)| node.up && **id != me)
            {
                if let Ok(report) = Box::pin(self.services.shared(&report_key(*id))).await {
                    self.volumes
                        .state
                        .lock()
                        .others
                        .insert(*id, report.unwrap_or_default());
                }
            }
        };

        let _ = timeout(REPORT_TIME_MAX, read).await;
        let own = self.volumes.own_report();
        let mut state = self.volumes.state.lock();
        state.others.retain(|id, _| config.nodes.contains_key(id));
        state.others.insert(me, own);

        let report = |id| state.others.get(id).cloned().unwrap_or_default();
        config
            .nodes
            .iter()
            .map(|(id, node)| DriverStatus {
                node: node.name.clone(),
                is_up: node.up,
                report: report(id),
            })
            .collect()
    }

    /// The volumes and the drivers, for the status. This never waits long.
    pub(crate) async fn volumes_overview(
        &self,
        fresh: Duration,
    ) -> (Vec<VolumeStatus>, Vec<DriverStatus>) {
        if !self.node.cluster().lease_valid() {
            return (Vec::new(), Vec::new());
        }

        let known = self.volumes.state.lock().settings.clone();
        let has_volumes =
            |name: &str| name == FS_NAME || known.contains_key(&format!("{FS_KEY}{name}"));
        let drivers = async {
            if self.volumes.is_enabled() {
                self.drivers().await
            } else {
                Vec::new()
            }
        };
        tokio::join!(
            self.quotas.volumes(&self.node, &has_volumes, fresh),
            drivers
        )
    }
}
