//! Starts and ends the null server, whose speed is the ceiling for any server on `fuser`.
//!
//! The server is a process of its own. A process that dies while it waits for its own reply would
//! never end.

mod requests;
mod store;

use fuser::{Config, MountOption, SessionACL};
use nix::mount::{MntFlags, umount2};
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A running server. It removes its mount when its input closes, so it also cleans up after a
/// `bench` that was killed.
pub(crate) struct Server {
    child: Child,
    dir: PathBuf,
}

impl Server {
    pub(crate) fn start() -> Result<Server, String> {
        let start = || -> io::Result<Server> {
            let dir = tempfile::Builder::new().prefix("bench-null-").tempdir()?;
            let mut command = Command::new(std::env::current_exe()?);
            // Ctrl-C must not reach the server.
            command
                .arg("--serve-null")
                .arg(dir.path())
                .process_group(0)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());

            let mut child = command.spawn()?;
            if child
                .stdout
                .take()
                .is_none_or(|mut ready| ready.read_exact(&mut [0]).is_err())
            {
                return Err(io::Error::other(child.wait()?.to_string()));
            }

            Ok(Server {
                child,
                dir: dir.keep(),
            })
        };
        start().map_err(|e| format!("cannot start the null server: {e}"))
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // `wait` first closes the input.
        let _ = self.child.wait();
    }
}

/// The life of the server's process.
pub(crate) fn serve(dir: &Path) -> Result<(), String> {
    let serve = || -> io::Result<()> {
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("null".into()),
            MountOption::DefaultPermissions,
        ];
        config.acl = SessionACL::All;
        let session = fuser::Session::new(requests::Null::default(), dir, &config)?;
        std::thread::spawn(move || session.run());
        println!("ready");
        io::copy(&mut io::stdin(), &mut io::sink())?;
        umount2(dir, MntFlags::MNT_DETACH)?;
        std::fs::remove_dir(dir)
    };
    serve().map_err(|e| format!("cannot serve {}: {e}", dir.display()))
}
