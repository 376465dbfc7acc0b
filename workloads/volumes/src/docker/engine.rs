//! Starts the containers that an outage of the cluster has kept from starting. Docker tries only
//! once, whatever the policy says.
//!
//! Invariant: the driver starts only a container whose last start has failed at this plugin. Docker
//! keeps that error until the next start, so a container that somebody has stopped has none.

use crate::error::if_found;
use crate::{Context, Error, Kind, Result, Volumes};
use serde_json::Value;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

pub(super) const SOCKET: &str = "/run/docker.sock";
/// The error of a `Mount` during an outage begins with this.
pub(super) const OUTAGE: &str = "Pulsar is not ready";
/// Docker's own error has this path if a plugin has not answered. The host before it is the same
/// for all plugins since Docker 24.0.5.
const NO_ANSWER: &str = "/VolumeDriver.Mount";
const ANSWER_BYTES_MAX: u64 = 64 << 20;
const SILENCE_MAX: Duration = Duration::from_secs(150);

/// With HTTP/1.0, the engine sends no chunks, and closes the connection after the body.
fn exchange(socket: &Path, request: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(SILENCE_MAX))?;
    let head = format!("{request} HTTP/1.0\r\nHost: docker\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(head.as_bytes())?;

    let mut answer = String::new();
    stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer)?;
    Ok(answer)
}

fn call(socket: &Path, request: &str) -> Result<Value> {
    let answer = exchange(socket, request)
        .context(|| format!("cannot ask Docker at {}", socket.display()))?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    let body: Value = serde_json::from_str(body).unwrap_or_default();
    let kind = match head.split(' ').nth(1) {
        Some("200" | "204" | "304") => return Ok(body),
        Some("404") => Kind::NotFound,
        _ => Kind::Failed,
    };
    Err(Error::new(
        kind,
        format!("Docker refuses: {}", body["message"]),
    ))
}

/// Whether a container has a volume of the plugin at this socket, which gives the plugin its name.
fn uses_plugin(details: &Value, plugin: &Path) -> bool {
    let name = plugin.file_stem().unwrap_or_default().to_string_lossy();
    let mut mounts = details["Mounts"].as_array().into_iter().flatten();
    mounts.any(|mount| mount["Driver"] == *name)
}

fn waits_for_cluster(details: &Value, plugin: &Path) -> bool {
    let policy = &details["HostConfig"]["RestartPolicy"]["Name"];
    let error = details["State"]["Error"].as_str().unwrap_or_default();
    let is_wanted = policy == "always" || policy == "unless-stopped";
    let got_no_answer = error.contains(NO_ANSWER) && uses_plugin(details, plugin);
    is_wanted && (error.contains(OUTAGE) || got_no_answer)
}

/// Whether two containers run the same program on the same volume. Each repetition of a failed
/// `docker run` leaves such a twin, and two servers would ruin one database.
fn are_twins(one: &Value, other: &Value) -> bool {
    let volumes = |container: &Value| {
        let mounts = container["Mounts"].as_array().into_iter().flatten();
        Vec::from_iter(mounts.filter_map(|mount| mount["Name"].as_str().map(String::from)))
    };
    let is_alike = ["Image", "Command", "Labels"]
        .iter()
        .all(|key| one[key] == other[key]);
    is_alike
        && volumes(one)
            .iter()
            .any(|name| volumes(other).contains(name))
}

pub(super) fn start_waiting(volumes: &Volumes, socket: &Path) -> Result<()> {
    let list = call(socket, "GET /containers/json?all=1")?;
    let all = list.as_array().into_iter().flatten();
    let (mut running, mut stopped): (Vec<_>, Vec<_>) =
        all.partition(|container| container["State"] == "running");
    let has_never_run = |container: &Value| container["State"] == "created";
    stopped.sort_by_key(|container| has_never_run(container));

    // A twin keeps its error. At the next outage, its sibling may be stopped or have a new image.
    let twins_file = volumes.site.settings.with_file_name("docker-twins");
    let known_twins = std::fs::read_to_string(&twins_file).unwrap_or_default();
    let mut twins = String::new();

    for container in stopped {
        let id = container["Id"].as_str().unwrap_or_default();
        let is_twin = known_twins.lines().any(|known| known == id)
            || running.iter().any(|other| are_twins(container, other));
        if has_never_run(container) && is_twin {
            twins.extend([id, "\n"]);
            continue;
        }
        let details = if_found(call(socket, &format!("GET /containers/{id}/json")))?;
        let plugin = &volumes.site.docker_socket;
        if !details.is_some_and(|details| waits_for_cluster(&details, plugin)) {
            continue;
        }

        let started = call(socket, &format!("POST /containers/{id}/start"));
        let text = match &started {
            Ok(_) => format!("started the container {id:.12}, which has waited for its volume"),
            Err(error) => format!("cannot start the container {id:.12}: {error}"),
        };
        volumes.daemon.event(started.is_err(), &text);
        running.push(container);
    }

    if twins != known_twins {
        linux::files::replace(&twins_file, twins.as_bytes(), 0o600)
            .context(|| format!("cannot write {}", twins_file.display()))?;
    }
    Ok(())
}
