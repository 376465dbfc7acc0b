//! The sockets on which the parts of the driver listen.

use crate::dir::if_there;
use crate::{Context, Result};
use linux::socket::short_path;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

/// Listens in the place of any earlier socket. Only root can connect.
pub(crate) fn listen(socket: &Path) -> Result<UnixListener> {
    let bind = || {
        socket.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        if_there(std::fs::remove_file(socket))?;
        let (short, _dir) = short_path(socket)?;
        // The driver's mask keeps other users out until the mode is set.
        let listener = UnixListener::bind(short)?;
        std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600)).map(|()| listener)
    };
    bind().context(|| format!("cannot listen on {}", socket.display()))
}
