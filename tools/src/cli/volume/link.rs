//! Gives the crate `volumes` its daemon, through the control socket.

use crate::cli::cluster::{CHANGE, unexpected};
use daemon::control::Request;
use daemon::control::client::{Client, NoAnswer, QUICK};
use linux::Device;
use linux::mounts::{self, Mounted};
use reports::answer::Answer;
use reports::losses::BlockReason;
use reports::quotas::{NewLimit, QuotaOrder, Subject};
use reports::size::Size;
use reports::snapshots::SnapshotOrder;
use reports::tenancies::{self, TenancyList, TenancyOrder, TenancyStanding, TenancyStatus};
use reports::volumes::{DriverPart, DriverReport, Secret, VolumeAnswer, VolumeOrder};
use rustix::fs::{FlockOperation, StatVfsMountFlags, flock, statvfs};
use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use volumes::{
    Access, Blocked, Broken, Context, Daemon, Error, Grant, Kind, PartReport, Replica, Report,
    Result, Snapshot, Space, Tenancy, Usage,
};

/// How long a list of volumes waits for the space of their snapshots. The count reads each file
/// that has changed since the oldest snapshot, which can take minutes.
const COUNT_TIME_MAX: Duration = Duration::from_secs(5);

/// How often a request waits for a daemon that is starting.
const WAITS_MAX: u32 = 240;
/// The length of one such wait.
const WAIT_TIME: Duration = Duration::from_millis(250);
/// A volume may have one file for each such part of its size. Without a limit, `statfs` shows the
/// inodes of the whole file system.
const BYTES_PER_FILE: u64 = 4096;
/// With this label, no runtime has to relabel the files.
const SELINUX_LABEL: &str = "context=system_u:object_r:container_file_t:s0";

pub(super) struct Link {
    pub client: Client,
    pub config: PathBuf,
    /// The directory with one mount for each file system that had none.
    pub mounts: PathBuf,
}

fn strange(answer: &Answer) -> Error {
    Error::new(Kind::Failed, unexpected(answer).message)
}

fn tenancy(
    TenancyStatus {
        dir,
        node,
        is_here,
        is_up,
        user,
        access,
        standing,
    }: TenancyStatus,
) -> Tenancy {
    let access = match access {
        tenancies::Access::Shared => Access::Shared,
        tenancies::Access::Exclusive => Access::Exclusive,
        tenancies::Access::Sole => Access::Sole,
    };
    Tenancy {
        dir,
        node,
        is_here,
        is_up,
        user,
        access,
        is_held: standing == TenancyStanding::Held,
    }
}

impl Link {
    /// Sends a request. A restart of the daemon only delays it.
    fn ask(&self, request: &Request) -> Result<Answer> {
        let mut patience = WAITS_MAX;
        let mut has_told = false;
        // The snapshot of a clone waits up to a minute for an absent node.
        let mut tell = |answer: Answer| {
            if let Answer::Progress { text, total: 0, .. } = answer
                && !text.is_empty()
                && !std::mem::replace(&mut has_told, true)
            {
                tell!("{text}");
            }
        };

        loop {
            let failure = match self
                .client
                .call_with(request.clone(), None, CHANGE, &mut tell)
            {
                Err(failure) => failure,
                Ok(answer) => return Ok(answer),
            };
            match self.client.try_call(Request::Ping, QUICK) {
                Ok(_) => return Err(Error::new(Kind::Failed, failure.message)),
                Err(NoAnswer::Starting | NoAnswer::Broken(_)) if patience > 0 => patience -= 1,
                Err(_) => return Err(Error::new(Kind::Unavailable, failure.message)),
            }

            std::thread::sleep(WAIT_TIME);
        }
    }

    pub(super) fn order(&self, order: VolumeOrder) -> Result<Answer> {
        self.ask(&Request::Volumes(order))
    }

    fn require_filesystem(&self, fs: &str) -> Result<()> {
        match self.order(VolumeOrder::Exists(fs.into()))? {
            Answer::Volumes(VolumeAnswer::Exists(true)) => Ok(()),
            _ => Err(Error::new(
                Kind::NotFound,
                format!("there is no file system {fs}; see 'pulsar fs list'"),
            )),
        }
    }

    fn tenancy_order(&self, fs: &str, order: TenancyOrder) -> Result<TenancyList> {
        match self.ask(&Request::Tenancies(fs.into(), order))? {
            Answer::Tenancies(list) => Ok(list),
            other => Err(strange(&other)),
        }
    }

    fn state(&self) -> Result<tenancies::Broken> {
        match self.ask(&Request::Broken { follow: false })? {
            Answer::Broken(broken) => Ok(broken),
            other => Err(strange(&other)),
        }
    }

    /// A mount that this process can use. It waits for those that a new daemon still brings back,
    /// because a second mount on one node would lose the commits of SQLite.
    fn served(&self, fs: &str) -> Result<Option<Mounted>> {
        for _ in 0..WAITS_MAX {
            let state = self.state()?;
            let table = mounts::all().context(|| "cannot read the table of mounts".into())?;
            let find = |live: &tenancies::LiveMount| {
                let there = mounts::visible(
                    table
                        .iter()
                        .filter(|mount| mount.dir == live.dir)
                        .cloned()
                        .collect(),
                    &live.dir,
                )?;
                let is_writable = !there.has("ro") || there.dir.starts_with(&self.mounts);
                (there.name() == fs
                    && Some(there.device) == Device::parse(&live.device)
                    && is_writable)
                    .then_some(there)
            };

            let best = state
                .mounts
                .iter()
                .filter_map(find)
                .max_by_key(|mount| mount.dir.starts_with(&self.mounts));
            if best.is_some() || !state.is_restoring {
                return Ok(best);
            }
            std::thread::sleep(WAIT_TIME);
        }
        Err(Error::new(
            Kind::Unavailable,
            "pulsard still waits for its cluster; see 'pulsar status'",
        ))
    }

    fn snapshot_order(&self, fs: &str, order: SnapshotOrder) -> Result<()> {
        self.ask(&Request::Snapshots(fs.into(), order)).map(drop)
    }

    fn has_snapshot(&self, fs: &str, name: &str) -> Result<bool> {
        Ok(self
            .snapshots(fs)?
            .iter()
            .any(|snapshot| snapshot.name == name))
    }
}

impl Daemon for Link {
    fn mount(&self, fs: &str) -> Result<Mounted> {
        if let Some(mount) = self.served(fs)? {
            return Ok(mount);
        }

        self.require_filesystem(fs)?;
        let dir = self.mounts.join(fs);
        let what = || format!("cannot mount {fs} below {}", self.mounts.display());
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.mounts)
            .context(what)?;

        // The driver's threads and the commands may all want it at once.
        let exclusive = std::fs::File::open(&self.mounts).context(what)?;
        flock(&exclusive, FlockOperation::LockExclusive).context(what)?;
        if let Some(mount) = self.served(fs)? {
            return Ok(mount);
        }

        let _ = std::fs::create_dir(&dir);
        // The command takes over the signals of its process.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("pulsar")
            .arg("--config")
            .arg(&self.config)
            .args(["mount", fs])
            .arg(&dir)
            .args(["-o", "_netdev"]);
        command.args(
            ["-o", SELINUX_LABEL]
                .iter()
                .filter(|_| Path::new("/sys/fs/selinux/enforce").exists()),
        );

        let why = command.output().context(what)?.stderr;
        let why = || {
            format!(
                "{}: {}",
                what(),
                String::from_utf8_lossy(&why)
                    .trim()
                    .trim_start_matches("pulsar: ")
            )
        };
        self.served(fs)?
            .ok_or_else(|| Error::new(Kind::Unavailable, why()))
    }

    fn make_filesystem(&self) -> Result<()> {
        if let Answer::Done { text } = self.order(VolumeOrder::MakeFilesystem)?
            && !text.is_empty()
        {
            say!("{text}");
        }
        Ok(())
    }

    fn replicas(&self) -> Result<Vec<Replica>> {
        let copies = match self.order(VolumeOrder::Copies)? {
            Answer::Volumes(VolumeAnswer::Copies(copies)) => copies,
            other => return Err(strange(&other)),
        };
        let replicas = copies.into_iter().map(|copy| Replica {
            fs: copy.fs,
            is_promoted: copy.is_promoted,
            names: copy.names,
        });
        Ok(replicas.collect())
    }

    fn flush(&self) -> Result<()> {
        self.ask(&Request::FlushIfPossible).map(drop)
    }

    fn limit(&self, fs: &str, dir: u64, size_bytes: Option<u64>) -> Result<()> {
        let [bytes, files] = [1, BYTES_PER_FILE]
            .map(|unit| size_bytes.map_or(NewLimit::Unlimited, |size| NewLimit::Of(size / unit)));
        self.ask(&Request::Quotas(
            fs.into(),
            QuotaOrder::Set {
                subject: Subject::Directory(dir),
                bytes,
                files,
            },
        ))
        .map(drop)
    }

    fn usage(&self, fs: &str, dir: Option<u64>) -> Result<Vec<Usage>> {
        let list = match self.ask(&Request::Quotas(
            fs.into(),
            QuotaOrder::List(dir.map(Subject::Directory)),
        ))? {
            Answer::Quotas(list) => list,
            other => return Err(strange(&other)),
        };
        let usage = list.accounts.into_iter().filter_map(|account| {
            let Subject::Directory(dir) = account.subject else {
                return None;
            };
            Some(Usage {
                dir,
                path: account.path?,
                used_bytes: account.used_bytes,
                size_bytes: account.limit_bytes,
            })
        });
        Ok(usage.collect())
    }

    fn space(&self, fs: &str) -> Result<Space> {
        let found = statvfs(self.mount(fs)?.dir).context(|| format!("cannot measure {fs}"))?;
        let is_partial = match self.order(VolumeOrder::IsSpacePartial(fs.into()))? {
            Answer::Volumes(VolumeAnswer::IsSpacePartial(is_partial)) => is_partial,
            other => return Err(strange(&other)),
        };

        Ok(Space {
            size_bytes: found.f_blocks.saturating_mul(found.f_frsize),
            free_bytes: found.f_bfree.saturating_mul(found.f_frsize),
            is_partial,
            is_read_only: found.f_flag.contains(StatVfsMountFlags::RDONLY),
        })
    }

    fn parse_size(&self, text: &str) -> Result<u64> {
        // Docker repeats the options of a saved Compose file or service.
        Size::ignoring_plus(text)
            .and_then(Size::of_storage)
            .map_err(|why| Error::new(Kind::Invalid, why))
    }

    fn take(
        &self,
        fs: &str,
        dir: u64,
        user: &str,
        access: Access,
        pid: Option<u32>,
    ) -> Result<Grant> {
        let access = match access {
            Access::Shared => tenancies::Access::Shared,
            Access::Exclusive => tenancies::Access::Exclusive,
            Access::Sole => tenancies::Access::Sole,
        };
        let list = self.tenancy_order(
            fs,
            TenancyOrder::Take {
                dir,
                user: user.into(),
                access,
                pid,
            },
        )?;

        Ok(Grant {
            in_the_way: list.in_the_way.into_iter().map(tenancy).collect(),
            is_fenced: list.is_fenced,
        })
    }

    fn announce(&self, fs: &str, user: &str) -> Result<()> {
        self.tenancy_order(
            fs,
            TenancyOrder::Announce {
                user: user.into(),
                pid: std::process::id(),
            },
        )
        .map(drop)
    }

    fn lift(&self, fs: &str, dir: u64, user: &str) -> Result<()> {
        self.tenancy_order(
            fs,
            TenancyOrder::Lift {
                dir,
                user: user.into(),
            },
        )
        .map(drop)
    }

    fn release(&self, fs: &str, user: &str) -> Result<()> {
        self.tenancy_order(
            fs,
            TenancyOrder::Release {
                dir: None,
                user: user.into(),
            },
        )
        .map(drop)
    }

    fn tenancies(&self, fs: &str) -> Result<Vec<Tenancy>> {
        // The end of a pod must not wait for a daemon that is starting.
        self.client
            .try_call(Request::Ping, CHANGE)
            .map_err(|why| Error::new(Kind::Unavailable, why.to_string()))?;
        let list = self
            .tenancy_order(fs, TenancyOrder::List)
            .map_err(|error| self.require_filesystem(fs).err().unwrap_or(error))?;
        Ok(list.tenancies.into_iter().map(tenancy).collect())
    }

    fn broken(&self) -> Result<Broken> {
        let state = self.state()?;
        let processes = state.programs.into_iter().map(|program| {
            (
                program.fs,
                Blocked::Process {
                    pid: program.pid,
                    has_only_lost_lock: program.reason == BlockReason::LostLock,
                },
            )
        });

        let groups = state.refused_groups.into_iter();
        let groups = groups.map(|group| {
            (
                group.fs,
                Blocked::Group {
                    path: group.control_group,
                    age: Duration::from_millis(group.age_ms),
                },
            )
        });
        let resumed = state.mounts.iter().filter_map(|mount| {
            let at = Duration::from_millis(mount.resumed_at_ms?);
            Some((Device::parse(&mount.device)?, at))
        });
        Ok(Broken {
            resumed: resumed.collect(),
            blocked: processes.chain(groups).collect(),
            fenced: state
                .tenancies
                .into_iter()
                .map(|(fs, tenancy)| (fs, tenancy.user))
                .collect(),
            live: state
                .mounts
                .into_iter()
                .filter_map(|mount| Some((mount.fs, Device::parse(&mount.device)?)))
                .collect(),
            is_restoring: state.is_restoring,
        })
    }

    fn nodes_down(&self) -> Result<Vec<String>> {
        let drivers = match self.order(VolumeOrder::Drivers)? {
            Answer::Volumes(VolumeAnswer::Drivers(drivers)) => drivers,
            other => return Err(strange(&other)),
        };
        let down = drivers.into_iter().filter(|driver| !driver.is_up);
        Ok(down.map(|driver| driver.node).collect())
    }

    fn snapshots(&self, fs: &str) -> Result<Vec<Snapshot>> {
        self.require_filesystem(fs)?;
        match self.ask(&Request::Snapshots(
            fs.into(),
            SnapshotOrder::List { with_space: false },
        ))? {
            Answer::Snapshots(list) => Ok(list
                .snapshots
                .into_iter()
                .map(|own| Snapshot {
                    name: own.name,
                    taken_s: own.taken,
                    holds: own.holds,
                    paths: own.paths,
                })
                .collect()),
            other => Err(strange(&other)),
        }
    }

    fn held_bytes(&self, fs: &str) -> Result<BTreeMap<String, u64>> {
        let order = SnapshotOrder::List { with_space: true };
        // Unlike `ask`, this shows no progress, because a list follows.
        let request = Request::Snapshots(fs.into(), order);
        let answer = self.client.call_within(request, COUNT_TIME_MAX);
        match answer.map_err(|failure| Error::new(Kind::Failed, failure.message))? {
            Some(Answer::Snapshots(list)) => Ok(list.held_bytes_by_path),
            Some(other) => Err(strange(&other)),
            None => Err(Error::new(
                Kind::Failed,
                format!("the count takes too long; 'pulsar snapshot list {fs}' waits for it"),
            )),
        }
    }

    fn take_snapshot(&self, fs: &str, name: &str, only: Option<&Path>) -> Result<()> {
        let whole = Request::Snapshots(fs.into(), SnapshotOrder::Create(Some(name.into())));
        let taken = match only.and_then(Path::to_str) {
            Some(path) => {
                let order = SnapshotOrder::CreateScoped {
                    name: Some(name.into()),
                    paths: vec![path.into()],
                    or_whole: true,
                };
                self.ask(&Request::Snapshots(fs.into(), order))
            }
            None => self.ask(&whole),
        };
        taken.map(drop).or_else(|error| {
            if self.has_snapshot(fs, name)? {
                Ok(())
            } else {
                Err(error)
            }
        })
    }

    fn delete_snapshot(&self, fs: &str, name: &str) -> Result<()> {
        // The daemon reads two dots as a range.
        if name.contains("..") {
            return Ok(());
        }

        let deleted = self.snapshot_order(
            fs,
            SnapshotOrder::Delete {
                names: vec![name.into()],
                dry_run: false,
            },
        );
        deleted.or_else(|error| {
            if self.has_snapshot(fs, name)? {
                Err(error)
            } else {
                Ok(())
            }
        })
    }

    fn hold_snapshot(&self, fs: &str, name: &str, tag: &str, holds: bool) -> Result<()> {
        let names = vec![name.into()];
        let tag = tag.into();
        self.snapshot_order(
            fs,
            if holds {
                SnapshotOrder::Hold { names, tag }
            } else {
                SnapshotOrder::Release { names, tag }
            },
        )
    }

    fn while_holding(&self, fs: &str, name: &str, work: &dyn Fn() -> Result<()>) -> Result<()> {
        super::hold::during(&self.client, fs, name, work)
    }

    fn date_s(&self) -> Result<u64> {
        match self.order(VolumeOrder::Date)? {
            Answer::Volumes(VolumeAnswer::Date(seconds)) => Ok(seconds),
            other => Err(strange(&other)),
        }
    }

    fn time_removed(&self, fs: &str, keys: &[u64]) -> Result<Vec<Duration>> {
        match self.order(VolumeOrder::TimeRemoved(fs.into(), keys.to_vec()))? {
            Answer::Volumes(VolumeAnswer::RunningTimes(times)) if times.len() == keys.len() => {
                Ok(times.into_iter().map(Duration::from_secs).collect())
            }
            other => Err(strange(&other)),
        }
    }

    fn settings(&self) -> Result<BTreeMap<String, String>> {
        match self.order(VolumeOrder::Settings)? {
            Answer::Volumes(VolumeAnswer::Settings(Secret(settings))) => Ok(settings),
            other => Err(strange(&other)),
        }
    }

    fn set_setting(&self, key: &str, value: Option<&str>) -> Result<()> {
        if self.setting(key)?.as_deref() == value {
            return Ok(());
        }
        self.order(VolumeOrder::Set(
            key.into(),
            Secret(value.map(String::from)),
        ))
        .map(drop)
    }

    fn event(&self, is_bad: bool, text: &str) {
        let _ = self.client.try_call(
            Request::Volumes(VolumeOrder::Event(is_bad, text.into())),
            QUICK,
        );
    }

    fn report(&self, report: &Report) {
        let Report { parts, broken } = report.clone();
        let part = |(
            name,
            PartReport {
                trouble,
                is_idle,
                is_used,
            },
        )| {
            (
                name,
                DriverPart {
                    trouble,
                    is_idle,
                    is_used,
                },
            )
        };

        let troubles = broken
            .into_iter()
            .map(|trouble| (trouble.text, trouble.volume));
        let (broken, broken_volumes) = troubles.unzip();
        let report = DriverReport {
            absence: None,
            parts: parts.into_iter().map(part).collect(),
            broken,
            broken_volumes,
        };
        let _ = self
            .client
            .try_call(Request::Volumes(VolumeOrder::Report(report)), QUICK);
    }
}
