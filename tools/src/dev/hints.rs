//! The commands that `pulsar dev` suggests. They repeat the way in which the user has started it,
//! because neither a checkout nor an unpacked tarball puts `pulsar` on the `PATH`.

use super::DIR;
use reports::names::shell_word;
use std::path::Path;

/// The script `dev` passes its own name in this variable.
const SCRIPT: &str = "PULSAR_DEV_SCRIPT";

/// The words with which the user runs `pulsar dev`, such as `./dev` or `sudo ./pulsar dev`.
pub(super) fn launcher() -> String {
    if let Ok(script) = std::env::var(SCRIPT) {
        return shell_word(&script);
    }

    let program = std::env::args_os().next().unwrap_or("pulsar".into());
    let program = shell_word(&program.to_string_lossy());
    if std::env::var_os("SUDO_UID").is_some() {
        return format!("sudo {program} dev");
    }
    format!("{program} dev")
}

/// The beginning of each command for the cluster in `dir`.
pub(super) fn command_for(dir: &Path) -> String {
    let dir = short_path(dir);
    if dir == DIR {
        return launcher();
    }
    format!("{} --dir {dir}", launcher())
}

/// A path as a word of the shell. It is relative if it lies below the current directory.
pub(super) fn short_path(path: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_default();
    let below = path.strip_prefix(here).unwrap_or(path).to_string_lossy();
    // A leading dash would look like an option.
    if below.is_empty() || below.starts_with('-') {
        return shell_word(&path.to_string_lossy());
    }
    shell_word(&below)
}
