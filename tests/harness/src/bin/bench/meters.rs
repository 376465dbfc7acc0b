//! Reads the meters of a cluster of `pulsar dev`. Unlike a time, a count is the same on each
//! machine.

use cluster::shell::meter::Reading;
use serde_json::{Value, json};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

const ANSWER_MAX: Duration = Duration::from_secs(30);

/// The layer and the name of a meter.
pub(crate) type Meter = (&'static str, &'static str);

pub(crate) const HAND_OVERS: Meter = ("tokens", "give up a token");
pub(crate) const DISK_READS: Meter = ("mirrors", "read from a copy");

/// The daemons behind the file system with this label.
#[derive(Clone, Debug)]
pub(crate) struct Meters {
    pub(crate) label: String,
    sockets: Vec<PathBuf>,
}

impl FromStr for Meters {
    type Err = String;

    fn from_str(text: &str) -> Result<Meters, String> {
        let (label, dir) = text
            .split_once('=')
            .ok_or("a label and '=' must precede the directory")?;
        let sockets = (1..).map(|node| Path::new(dir).join(format!("state/n{node}/control.sock")));
        let sockets: Vec<PathBuf> = sockets.take_while(|socket| socket.exists()).collect();
        if sockets.is_empty() {
            return Err(format!("no cluster of 'pulsar dev' runs in {dir:?}"));
        }
        Ok(Meters {
            label: label.into(),
            sockets,
        })
    }
}

impl Meters {
    /// The sum over all daemons.
    pub(crate) fn count(&self, meter: Meter) -> io::Result<u64> {
        let named = |socket: &Path, e: io::Error| {
            io::Error::other(format!(
                "cannot read the meters at {}: {e}",
                socket.display()
            ))
        };
        self.sockets
            .iter()
            .map(|socket| count(socket, meter).map_err(|e| named(socket, e)))
            .sum()
    }
}

fn count(socket: &Path, (layer, name): Meter) -> io::Result<u64> {
    let mut socket = UnixStream::connect(socket)?;
    let mut line = String::new();
    socket.set_read_timeout(Some(ANSWER_MAX))?;
    writeln!(
        socket,
        "{}",
        json!({ "schema_version": 1, "request": "work" })
    )?;
    BufReader::new(socket).read_line(&mut line)?;

    let answer: Value = serde_json::from_str(&line)?;
    let readings: Vec<Reading> =
        serde_json::from_value(answer["answer"]["work"]["meters"].clone())?;
    let found = readings
        .iter()
        .find(|reading| reading.layer == layer && reading.name == name);
    found
        .map(Reading::count)
        .ok_or_else(|| io::Error::other(format!("the daemon has no meter {name:?}")))
}
