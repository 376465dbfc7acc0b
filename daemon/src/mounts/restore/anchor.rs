//! Calls `pulsar-anchor`, a process that a daemon up to 1.0.0-rc.1 leaves when it stops.
//!
//! Such a stop ends the connection, and the inner mounts vanish when this daemon replaces the
//! mount. So the anchor has copied them. It attaches the copies when a daemon connects to its
//! socket, and exits.

use linux::socket::short_path;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::io::AsyncReadExt;

/// The anchor of one directory, which may or may not run.
pub(crate) struct Anchor {
    socket: PathBuf,
}

impl Anchor {
    /// Its socket is in the state directory, because systemd removes the runtime directory at a
    /// stop.
    pub(crate) fn of(state_dir: &Path, dir: &Path) -> Anchor {
        let name = format!(
            "anchor-{:.16}.sock",
            blake3::hash(dir.as_os_str().as_bytes()).to_hex().as_str()
        );
        Anchor {
            socket: state_dir.join(name),
        }
    }

    pub(crate) fn was_started(&self) -> bool {
        self.socket.exists()
    }

    /// Lets the anchor attach its mounts. Returns when it has ended.
    pub(crate) async fn attach(&self) -> io::Result<()> {
        let (short, _directory) = short_path(&self.socket)?;
        let connected = tokio::net::UnixStream::connect(short).await;
        self.dismiss();
        connected?.read_to_end(&mut Vec::new()).await.map(drop)
    }

    /// Makes the anchor drop its mounts, and exit.
    pub(crate) fn dismiss(&self) {
        let _ = std::fs::remove_file(&self.socket);
    }
}
