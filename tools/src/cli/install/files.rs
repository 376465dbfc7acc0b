//! The files of an installation. `pulsar install`, `pulsar uninstall` and the packages all use this
//! one list.

use crate::cli::{help, other_programs};
use clap::Command;
use clap_complete::Shell;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::{fs, io};

/// The place of the unit in a package.
pub(super) const PACKAGED_UNIT: &str = "usr/lib/systemd/system/pulsard.service";

/// The target of the link in `/usr/bin`.
const PROGRAM_FROM_BIN: &str = "../sbin/pulsar";
const UNIT: &str = include_str!("../../../../packaging/pulsard.service");
const DRIVER_UNIT: &str = include_str!("../../../../packaging/pulsar-volumes.service");
const ROTATION: &str = include_str!("../../../../packaging/logrotate");
const NEEDRESTART: &str = include_str!("../../../../packaging/needrestart.conf");
const EXAMPLE: &str = include_str!("../../../../packaging/pulsar.toml");

/// The contents of an installed file.
pub(super) enum Contents {
    Program,
    Link,
    /// A link for ordinary users, whose search path lacks `/usr/sbin`.
    UserLink,
    Unit,
    DriverUnit,
    Rotation,
    Needrestart,
    Example,
    Completions(Shell),
    Manual(Box<Command>),
}

/// All files, with their paths below the root.
pub(super) fn all(packaged: bool) -> Vec<(String, Contents)> {
    let others = other_programs();
    let mut files = vec![("usr/sbin/pulsar".into(), Contents::Program)];
    files.extend(
        others
            .iter()
            .map(|command| (format!("usr/sbin/{}", command.get_name()), Contents::Link)),
    );
    files.extend([
        ("usr/bin/pulsar".into(), Contents::UserLink),
        (
            if packaged {
                PACKAGED_UNIT
            } else {
                "etc/systemd/system/pulsard.service"
            }
            .into(),
            Contents::Unit,
        ),
        (
            format!(
                "{}/systemd/system/{}",
                if packaged { "usr/lib" } else { "etc" },
                daemon::volumes::UNIT
            ),
            Contents::DriverUnit,
        ),
        ("etc/logrotate.d/pulsarfs".into(), Contents::Rotation),
        (
            "etc/needrestart/conf.d/pulsarfs.conf".into(),
            Contents::Needrestart,
        ),
        (
            "usr/share/doc/pulsarfs/pulsar.toml".into(),
            Contents::Example,
        ),
        (
            "usr/share/bash-completion/completions/pulsar".into(),
            Contents::Completions(Shell::Bash),
        ),
        (
            "usr/share/zsh/vendor-completions/_pulsar".into(),
            Contents::Completions(Shell::Zsh),
        ),
        (
            "usr/share/fish/vendor_completions.d/pulsar.fish".into(),
            Contents::Completions(Shell::Fish),
        ),
    ]);

    let helpers = crate::cli::umount::NAMES
        .into_iter()
        .chain(crate::cli::mount::KERNEL_NAMES);
    files.extend(helpers.map(|name| (format!("usr/sbin/{name}"), Contents::Link)));

    let mut commands = Vec::from(others);
    commands.push(help::command());
    while let Some(mut command) = commands.pop() {
        // This gives the subcommands their full names, such as pulsar-disk-add.
        command.build();
        commands.extend(
            command
                .get_subcommands()
                .filter(|below| !below.is_hide_set())
                .cloned(),
        );

        let name = command.get_display_name().unwrap_or(command.get_name());
        files.push((
            format!("usr/share/man/man8/{name}.8"),
            Contents::Manual(Box::new(command)),
        ));
    }

    files
}

impl Contents {
    pub(super) fn description(&self) -> &'static str {
        match self {
            Contents::Program => "the program",
            Contents::Link => "a link to it",
            Contents::UserLink => "a link for all users",
            Contents::Unit => "the systemd unit",
            Contents::DriverUnit => "the unit of the driver for Docker and Kubernetes",
            Contents::Rotation => "log rotation",
            Contents::Needrestart => "a rule that keeps needrestart from stopping services",
            Contents::Example => "example settings",
            Contents::Completions(_) => "shell completions",
            Contents::Manual(_) => "a manual page",
        }
    }

    /// Whether something else is at the path, and must stay. That is another program of the same
    /// name, or this program itself where `bin` and `sbin` are one directory.
    pub(super) fn is_taken(&self, path: &Path) -> bool {
        let is_ours = || {
            path.read_link()
                .is_ok_and(|target| target == Path::new(PROGRAM_FROM_BIN))
        };
        matches!(self, Contents::UserLink) && path.symlink_metadata().is_ok() && !is_ours()
    }

    /// Replaces the file in one step, because the program may be running.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let draft = path.with_file_name(".pulsar.new");
        linux::files::replace_with(path, &draft, |draft| self.create(draft))
    }

    fn create(&self, path: &Path) -> io::Result<()> {
        match self {
            Contents::Program => {
                fs::copy("/proc/self/exe", path)?;
                fs::set_permissions(path, fs::Permissions::from_mode(0o755))
            }
            Contents::Link => symlink("pulsar", path),
            Contents::UserLink => symlink(PROGRAM_FROM_BIN, path),
            Contents::Unit => fs::write(path, UNIT),
            Contents::DriverUnit => fs::write(path, DRIVER_UNIT),
            Contents::Rotation => fs::write(path, ROTATION),
            Contents::Needrestart => fs::write(path, NEEDRESTART),
            Contents::Example => fs::write(path, EXAMPLE),
            Contents::Completions(shell) => {
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut help::command(), "pulsar", &mut script);
                fs::write(path, script)
            }
            Contents::Manual(command) => {
                let page = clap_mangen::Man::new(Command::clone(command)).section("8");
                page.source(concat!("Pulsar ", env!("CARGO_PKG_VERSION")))
                    .render(&mut fs::File::create(path)?)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use daemon::settings::Settings;

    #[test]
    fn example_settings_show_the_defaults() {
        let parse = |text| toml::from_str::<Settings>(text).unwrap();
        assert_eq!(
            parse(super::EXAMPLE),
            parse("name = 'a'\nlisten = '10.0.0.1:7440'")
        );
    }
}
