//! `mkfs.pulsarfs NAME`, the settings of `pulsar fs set`, and the labels by which copies spread.

use super::DaemonChoice;
use super::cluster::{CHANGE, say_done};
use clap::Args;
use cluster::config::{Choice, Class};
use daemon::control::{MkfsOrder, Request};
use failure::{EXIT_USAGE, Failure, Outcome};
use reports::answer::{Answer, FsSetting};
use reports::size::Size;
use std::time::Duration;

/// `mkfs.pulsarfs`.
#[derive(Clone, Debug, Args)]
pub struct MkfsArgs {
    /// Name of the new file system, as in 'mount -t pulsarfs NAME DIR'
    pub name: String,
    /// The same as --spread KEY
    #[arg(value_name = "spread=KEY", value_parser = spread_setting, conflicts_with = "spread")]
    pub setting: Option<String>,
    /// Keep the copies on nodes whose labels with this key differ, such as rack; see 'pulsar node
    /// label'
    #[arg(long, value_name = "KEY")]
    pub spread: Option<String>,
    /// Copies of every block, each on a different node
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub copies: u8,
    /// Limit of the usable size [default: none]
    #[arg(long)]
    pub size: Option<Size>,
    /// Take all space up to the limit at once, so that no other file system can use it
    #[arg(long)]
    pub reserve: bool,
    /// Like --reserve, but leave space on the other nodes for the copies of a lost one
    #[arg(long, conflicts_with = "size")]
    pub spare: bool,
    /// Use only the disks of this class, ssd or hdd; see 'pulsar disk list' [default: all disks]
    #[arg(long)]
    pub class: Option<Class>,
    /// Keep the metadata (inodes, directories and tiny files) on the disks of this class, such as
    /// ssd
    #[arg(long, value_name = "CLASS")]
    pub structures: Option<Class>,
}

pub(super) fn run(place: &DaemonChoice, args: &MkfsArgs) -> Outcome<u8> {
    if args.name.is_empty()
        || args.name.len() > 64
        || args.name.contains(['/', ',', ' ', '\n', '\\'])
    {
        return Err(
            Failure::new("a file system's name must have 1 to 64 of a-z A-Z 0-9 . _ -")
                .code(EXIT_USAGE),
        );
    }

    let size_bytes = args.size.map(|size| size.0);
    let MkfsArgs {
        copies,
        spare,
        reserve,
        ..
    } = args;

    if let Some(size @ ..Size::LEAST) = size_bytes {
        let text =
            format!("--size {size} means {size} bytes: write {size}G for GiB or {size}M for MiB");
        return Err(Failure::new(text).code(EXIT_USAGE));
    }

    let choice = Choice {
        data: args.class,
        structures: args.structures,
    };
    if choice != Choice::default() {
        place.client()?.call(Request::KnowsClasses, CHANGE)?;
    }

    let order = MkfsOrder {
        name: args.name.clone(),
        copies: *copies,
        size_bytes,
        spare: *spare,
        reserve: *reserve,
        choice,
    };
    let request = match args
        .spread
        .as_ref()
        .or(args.setting.as_ref())
        .filter(|key| !key.eq_ignore_ascii_case("none"))
    {
        Some(key) => Request::MkfsWithSpread(order, key.clone()),
        None => Request::Mkfs(order),
    };
    say_done(
        place.call_with_bar(request, Duration::from_secs(60), |bar, answer| {
            if let Answer::Progress { text, done, total } = answer {
                bar.show(&text, done, total);
            }
        })?,
    )
}

/// Parses `rack=a`. `rack=` has no value, and removes the label.
pub(super) fn label(text: &str) -> Result<(String, Option<String>), String> {
    match text
        .split_once('=')
        .map(|(key, value)| (key.trim(), value.trim()))
    {
        None | Some(("", _)) => {
            Err("write KEY=VALUE, such as rack=a, or KEY= to remove a label".into())
        }
        Some((key, value)) => Ok((key.into(), (!value.is_empty()).then(|| value.into()))),
    }
}

/// Parses `spread=rack`. The key keeps its case, as in a label.
fn spread_setting(text: &str) -> Result<String, String> {
    match label(text) {
        Ok((name, Some(key))) if name.eq_ignore_ascii_case("spread") => Ok(key),
        _ => Err(
            "only spread=KEY may follow the name, such as spread=rack; use --copies, --size \
             and --class for the rest"
                .into(),
        ),
    }
}

/// Parses the `class=ssd` of a disk.
pub(super) fn disk_setting(text: &str) -> Result<Class, String> {
    match label(text) {
        Ok((key, Some(class))) if key.eq_ignore_ascii_case("class") => class.parse(),
        _ => Err("write class=ssd or class=hdd".into()),
    }
}

fn class_or_none(text: &str) -> Result<Option<Class>, String> {
    match text {
        "none" | "any" => Ok(None),
        _ => text.parse().map(Some),
    }
}

/// Parses a setting of a file system, such as `copies=3`.
pub(super) fn setting(text: &str) -> Result<FsSetting, String> {
    if let Ok(key) = spread_setting(text) {
        return Ok(FsSetting::Spread(
            Some(key).filter(|key| !key.eq_ignore_ascii_case("none")),
        ));
    }

    let text = text.to_lowercase();
    match text
        .split_once('=')
        .map(|(key, value)| (key.trim(), value.trim()))
    {
        Some(("copies", value)) => match value.parse() {
            Ok(copies @ 1..=8) => Ok(FsSetting::Copies(copies)),
            _ => Err("a file system can have 1 to 8 copies".into()),
        },
        Some(("class", value)) => class_or_none(value).map(FsSetting::Class),
        Some(("structures", value)) => class_or_none(value).map(FsSetting::Structures),
        Some(("events", "on")) => Ok(FsSetting::Events(true)),
        Some(("events", "off")) => Ok(FsSetting::Events(false)),
        Some(("events", _)) => Err("write events=on or events=off".into()),
        Some(("mappings", "shared")) => Ok(FsSetting::SharedMappings(true)),
        Some(("mappings", "exclusive")) => Ok(FsSetting::SharedMappings(false)),
        Some(("mappings", _)) => Err("write mappings=shared or mappings=exclusive".into()),
        Some(("cache", "always")) => Ok(FsSetting::AlwaysCached(true)),
        Some(("cache", "auto")) => Ok(FsSetting::AlwaysCached(false)),
        Some(("cache", _)) => Err("write cache=always or cache=auto".into()),
        Some(("inodes", "portable")) => Ok(FsSetting::PortableInodes),
        Some(("inodes", _)) => Err("write inodes=portable; there is no way back".into()),
        Some((key @ ("limit" | "reserve"), value)) => {
            let bytes = (value != "none")
                .then(|| value.parse::<Size>().map(|size| size.0))
                .transpose()?;
            match bytes {
                Some(..Size::LEAST) => Err(format!(
                    "give the {key} with a unit, such as {key}=500G, or write {key}=none"
                )),
                _ if key == "limit" => Ok(FsSetting::Limit(bytes)),
                _ => Ok(FsSetting::Reserve(bytes.unwrap_or(0))),
            }
        }
        _ => Err(
            "write copies=3, events=on, mappings=shared, cache=always, inodes=portable, limit=2T, \
             reserve=1T, spread=rack, class=ssd or structures=ssd; all but the first five also \
             take 'none'"
                .into(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_are_parsed_as_typed() {
        assert_eq!(
            setting("Class = SSD"),
            Ok(FsSetting::Class(Some(Class::Ssd)))
        );
        assert_eq!(setting("class=any"), Ok(FsSetting::Class(None)));
        assert_eq!(setting("structures=None"), Ok(FsSetting::Structures(None)));
        assert_eq!(disk_setting("CLASS=Hdd"), Ok(Class::Hdd));
        assert!(setting("class=nvme").unwrap_err().contains("use ssd"));
        assert!(disk_setting("class=any").is_err() && disk_setting("ssd").is_err());
    }

    #[test]
    fn labels_and_spreads_keep_their_case() {
        assert_eq!(label("Rack=A"), Ok(("Rack".into(), Some("A".into()))));
        assert_eq!(label("rack="), Ok(("rack".into(), None)));
        assert_eq!(
            setting("Spread = Rack"),
            Ok(FsSetting::Spread(Some("Rack".into())))
        );
        assert_eq!(setting("spread=None"), Ok(FsSetting::Spread(None)));
        assert!(label("rack").is_err() && label("=a").is_err() && setting("spread=").is_err());
    }
}
