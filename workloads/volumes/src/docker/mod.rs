//! Docker's volume plugin: each call is a POST of JSON on a Unix socket.
//!
//! Invariants:
//! - A request has at most [`REQUEST_BYTES_MAX`], and at most [`CALLS_MAX`] run at once.
//! - `Get`, `List` and `Path` answer within 2 s, whatever the cluster and the other calls do.

mod engine;
mod names;
mod outage;

use crate::binds::{Client, Record};
use crate::error::if_found;
use crate::heal::containers;
use crate::store::in_use;
use crate::{Context, Error, FS_NAME, Handle, Kind, Name, Part, Result, Spec, Volumes, socket};
use nix::sys::socket::{Shutdown, getsockopt, shutdown, sockopt};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const REQUEST_BYTES_MAX: usize = 64 << 10;
const CALLS_MAX: usize = 1000;
/// The most calls that may wait long. The other places stay free for the look-ups.
const CHANGES_MAX: usize = 500;
/// How long a client may pause within its request.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The pause before the next attempt to accept a call.
const RETRY: Duration = Duration::from_millis(50);

struct Plugin {
    volumes: Arc<Volumes>,
    listener: UnixListener,
    inode: u64,
    is_stopped: AtomicBool,
    /// Held while a thread writes the names of the volumes.
    noting: Mutex<()>,
    /// Held while a thread changes the note of a failed `Mount`.
    noting_failure: Mutex<()>,
    calls: Slots,
    changes: Slots,
    lookups: Slots,
}

/// Limits the threads of one kind. Each holds a reference.
#[derive(Default)]
struct Slots(Arc<()>);

impl Slots {
    fn take(&self, limit: usize) -> Option<Arc<()>> {
        let slot = self.0.clone();
        (Arc::strong_count(&slot) <= limit + 1).then_some(slot)
    }
}

struct Running(Arc<Plugin>);

pub(crate) fn start(volumes: &Arc<Volumes>, _: &str) -> Result<Box<dyn Part>> {
    let socket = &volumes.site.docker_socket;
    let listener = socket::listen(socket)?;
    let inode = socket
        .metadata()
        .context(|| format!("cannot listen on {}", socket.display()))?
        .ino();
    let plugin = Arc::new(Plugin {
        volumes: volumes.clone(),
        listener,
        inode,
        is_stopped: false.into(),
        noting: Mutex::new(()),
        noting_failure: Mutex::new(()),
        calls: Slots::default(),
        changes: Slots::default(),
        lookups: Slots::default(),
    });
    let running = Running(plugin.clone());
    plugin.note_missed_mounts();

    let follower = plugin.clone();
    std::thread::Builder::new()
        .spawn(move || follower.follow_cluster())
        .context(|| "cannot start a thread".into())?;
    std::thread::Builder::new()
        .spawn(move || plugin.accept())
        .context(|| "cannot start a thread".into())?;
    Ok(Box::new(running))
}

impl Part for Running {
    fn trouble(&self) -> Option<String> {
        None
    }

    /// Some versions of Docker's unit remove the directory of the socket when they stop.
    fn must_start_again(&self) -> bool {
        !self
            .0
            .volumes
            .site
            .docker_socket
            .metadata()
            .is_ok_and(|socket| socket.ino() == self.0.inode)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
        let _ = shutdown(self.0.listener.as_raw_fd(), Shutdown::Both);
        let _ = std::fs::remove_file(&self.0.volumes.site.docker_socket);
    }
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(Kind::Invalid, text)
}

/// Reads a request. Returns its path and its body.
fn read_request(stream: &mut dyn Read) -> Result<(String, Value)> {
    let mut bytes = Vec::new();
    let mut piece = [0; 4096];
    loop {
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut request = httparse::Request::new(&mut headers);
        if let httparse::Status::Complete(start) = request
            .parse(&bytes)
            .map_err(|e| invalid(format!("this is no HTTP: {e}")))?
        {
            let header = |name: &str| {
                request
                    .headers
                    .iter()
                    .find(|header| header.name.eq_ignore_ascii_case(name))
            };
            let length = header("content-length").map_or(Some(0), |header| {
                str::from_utf8(header.value).ok()?.parse().ok()
            });
            let length = length.filter(|length| {
                *length <= REQUEST_BYTES_MAX && header("transfer-encoding").is_none()
            });
            let length: usize =
                length.ok_or_else(|| invalid("the request is too long, or lacks its length"))?;

            if let Some(body) = bytes.get(start..start + length).map(<[u8]>::trim_ascii) {
                let body = if body.is_empty() {
                    Ok(Value::Null)
                } else {
                    serde_json::from_slice(body)
                };
                let body =
                    body.map_err(|error| invalid(format!("the request is no JSON: {error}")))?;
                return Ok((request.path.unwrap_or_default().into(), body));
            }
        } else if bytes.len() > REQUEST_BYTES_MAX {
            return Err(invalid("the request is too long"));
        }

        match stream
            .read(&mut piece)
            .context(|| "cannot read the request".into())?
        {
            0 => return Err(invalid("the request has no end")),
            count => bytes.extend_from_slice(&piece[..count]),
        }
    }
}

impl Plugin {
    fn accept(self: Arc<Self>) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            if self.accept_one().is_err() {
                std::thread::sleep(RETRY);
            }
        }
    }

    fn accept_one(self: &Arc<Self>) -> io::Result<()> {
        let slot = self
            .calls
            .take(CALLS_MAX)
            .ok_or(io::ErrorKind::WouldBlock)?;
        let (stream, _) = self.listener.accept()?;
        let plugin = self.clone();
        std::thread::Builder::new().spawn(move || {
            let _ = plugin.converse(stream);
            drop(slot);
        })?;
        Ok(())
    }

    fn converse(self: &Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        stream.set_read_timeout(Some(SILENCE_MAX))?;
        stream.set_write_timeout(Some(SILENCE_MAX))?;
        let caller = getsockopt(&stream, sockopt::PeerCredentials)?
            .pid()
            .cast_unsigned();
        let (status, answer) = match read_request(&mut stream)
            .and_then(|(path, body)| self.answer(&path, &body, caller))
        {
            Ok(answer) => ("200 OK", answer.to_string()),
            Err(error) => (
                "500 Internal Server Error",
                json!({ "Err": error.message }).to_string(),
            ),
        };

        let head = "Content-Type: application/vnd.docker.plugins.v1.2+json\r\nConnection: close";
        stream.write_all(
            format!(
                "HTTP/1.1 {status}\r\n{head}\r\nContent-Length: {}\r\n\r\n{answer}",
                answer.len()
            )
            .as_bytes(),
        )
    }

    fn answer(self: &Arc<Self>, path: &str, body: &Value, caller: u32) -> Result<Value> {
        let name = || Name::new(FS_NAME, body["Name"].as_str().unwrap_or_default());
        let user = |name: &Name| {
            Client::Docker
                .user(format!("{name}/{}", body["ID"].as_str().unwrap_or_default()).as_bytes())
        };
        match path {
            "/Plugin.Activate" => return Ok(json!({ "Implements": ["VolumeDriver"] })),
            "/VolumeDriver.Capabilities" => {
                return Ok(json!({ "Capabilities": { "Scope": "global" } }));
            }
            "/VolumeDriver.List" => return self.list(),
            "/VolumeDriver.Get" => return Ok(json!({ "Volume": self.describe(&name()?)? })),
            "/VolumeDriver.Path" => {
                let volume = self.describe(&name()?)?;
                let path = volume["Mountpoint"].as_str().unwrap_or_default();
                return Ok(json!({ "Mountpoint": path }));
            }
            _ => {}
        }

        let Some(_slot) = self.changes.take(CHANGES_MAX) else {
            let text = format!("{}: too many calls wait for it", engine::OUTAGE);
            return Err(Error::new(Kind::Busy, text));
        };
        match path {
            "/VolumeDriver.Mount" if body.is_null() => {
                return Err(self.refuse_repeated_mount(caller));
            }
            "/VolumeDriver.Mount" => {
                let name = name()?;
                let path = self.mount(&name, &user(&name), caller)?;
                return Ok(json!({ "Mountpoint": path }));
            }
            "/VolumeDriver.Unmount" => {
                name().and_then(|name| self.take_back(&name, Some(&user(&name))))?
            }
            "/VolumeDriver.Create" => self.create(&self.resolve(&name()?)?, &body["Opts"])?,
            "/VolumeDriver.Remove" => self.remove(&self.resolve(&name()?)?)?,
            _ => return Err(invalid(format!("this plugin has no call {path:?}"))),
        }

        Ok(json!({}))
    }

    fn create(&self, name: &Name, options: &Value) -> Result<()> {
        let mut spec = Spec {
            owner: Client::Docker.name().into(),
            // A database on a second node would destroy the data of the first.
            is_exclusive: true,
            ..Spec::default()
        };
        let mut from = None::<Handle>;
        for (key, value) in options.as_object().into_iter().flatten() {
            let value = value
                .as_str()
                .ok_or_else(|| invalid(format!("the option {key:?} is no text")))?;
            let flag = || {
                value.parse::<bool>().map_err(|_| {
                    invalid(format!("the option {key} is true or false, not {value:?}"))
                })
            };
            match &**key {
                "size" => spec.size_bytes = Some(self.volumes.daemon.parse_size(value)?),
                "exclusive" => spec.is_exclusive = flag()?,
                "restart" => spec.never_restarts = !flag()?,
                "from" => from = Some(value.parse()?),
                _ => {
                    return Err(invalid(format!(
                        "a volume has no option {key:?}; it has size, exclusive, restart and from"
                    )));
                }
            }
        }

        // The nodes of a swarm all create the same volume. But a database must not take a shared
        // one for its own.
        let demands_exclusive = spec.is_exclusive && options.get("exclusive").is_some();
        if !self.volumes.create(name, &spec, from.as_ref())?
            && demands_exclusive
            && !self.volumes.spec(name)?.is_exclusive
        {
            return Err(invalid(format!(
                "the volume {name} exists already, and is not exclusive; see 'pulsar volume set'"
            )));
        }

        self.refresh_names().map(drop)
    }

    fn remove(&self, name: &Name) -> Result<()> {
        if let Some(Spec {
            kubernetes: Some(_),
            owner,
            ..
        }) = if_found(self.volumes.spec(name))?
        {
            return Err(invalid(format!(
                "the volume {name} belongs to the claim {owner:?} of Kubernetes"
            )));
        }

        // Docker asks only if none of its containers has the volume.
        self.take_back(name, None)?;
        // A removal would evict a node that is down, whose containers still need the volume.
        let handle = Handle::Volume(name.clone());
        let opened = match self.volumes.open(&handle) {
            // Nobody can bind a volume whose directory is missing or a link.
            Err(error) if matches!(error.kind, Kind::NotFound | Kind::Invalid) => None,
            opened => Some(opened?),
        };
        if let Some(opened) = opened {
            let dir = opened.dir.ino().context(|| format!("cannot open {name}"))?;
            let tenants = Vec::from_iter(
                self.volumes
                    .daemon
                    .tenancies(name.fs())?
                    .into_iter()
                    .filter(|tenancy| tenancy.dir == dir),
            );
            if !tenants.is_empty() {
                return Err(in_use(&handle, &tenants));
            }
        }

        self.volumes.retire(name)?;
        self.refresh_names().map(drop)
    }

    /// Ends one record of a volume, or all. `docker cp` unmounts in the name of a container that
    /// still runs. So the last record stays until no container has the volume.
    fn take_back(&self, name: &Name, user: Option<&str>) -> Result<()> {
        // The volume may lie in a promoted replica, and only the daemon could tell.
        let is_meant =
            |handle: &Handle| matches!(handle, Handle::Volume(own) if own.name() == name.name());
        let mut records = self.volumes.records()?;
        records.retain(|record| record.client == Client::Docker && is_meant(&record.bind.handle));
        let containers = containers::namespaces(&records)?;
        for record in records
            .iter()
            .filter(|record| user.is_none_or(|user| user == record.user))
        {
            let bind_lock = self.volumes.bind_lock(&record.user)?;
            let users = containers
                .iter()
                .filter(|container| container.uses(record))
                .count();
            let is_wanted = |other: &&Record| {
                other.user != record.user && other.expires != Some(Duration::ZERO)
            };
            if users > records.iter().filter(is_wanted).count() || users > 0 && user.is_none() {
                self.volumes.note(&Record {
                    expires: Some(Duration::ZERO),
                    ..record.clone()
                })?;
            } else {
                self.volumes.end(record, &bind_lock)?;
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests;
