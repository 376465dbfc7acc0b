//! Reads a time of day from the command line. Without a zone it means this machine's, as in a
//! crontab.

use cluster::config::{TimeOfDay, Zone};
use std::io::Read;
use std::path::Path;

const ZONES: &str = "/usr/share/zoneinfo";
const OWN_ZONE: &str = "/etc/localtime";
/// No file of a zone is larger.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads `02:30`, or `02:30 Europe/Berlin`.
pub(super) fn parse(text: &str) -> Result<TimeOfDay, String> {
    let (time, zone) = text
        .trim()
        .split_once(' ')
        .map_or((text.trim(), None), |(time, zone)| {
            (time, Some(zone.trim()))
        });
    let number = |digits: &str, end: u16| digits.parse::<u16>().ok().filter(|number| *number < end);
    let minute = time
        .split_once(':')
        .and_then(|(hour, minute)| Some(60 * number(hour, 24)? + number(minute, 60)?));
    let minute =
        minute.ok_or("write a time from 00:00 to 23:59, as in 02:30 or '02:30 Europe/Berlin'")?;
    let zone = match zone.map(String::from).or_else(|| std::env::var("TZ").ok()) {
        Some(name) => named(name.trim_start_matches(':')),
        None => named(OWN_ZONE),
    };

    Ok(TimeOfDay {
        minute,
        zone: zone?,
    })
}

/// Finds a zone as the C library does: by its name, its file or its rule.
fn named(name: &str) -> Result<Zone, String> {
    let file = Path::new(ZONES).join(name);
    if name.is_empty() || name.eq_ignore_ascii_case("UTC") || name == OWN_ZONE && !file.exists() {
        return Ok(Zone::default());
    }

    let unknown =
        || format!("this machine knows no time zone {name:?}; write UTC, or a name below {ZONES}");
    // POSIX takes UTC+2 for two hours behind UTC, and most people mean the opposite.
    if name.starts_with("UTC+") || name.starts_with("UTC-") {
        return Err(unknown());
    }

    let mut bytes = Vec::new();
    if std::fs::File::open(&file)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .is_err()
    {
        return Zone::with_rule(name, name).ok_or_else(unknown);
    }

    let rule = bytes
        .strip_prefix(b"TZif")
        .and_then(|rest| str::from_utf8(rest.rsplit(|byte| *byte == b'\n').nth(1)?).ok());
    let rule = rule.ok_or_else(unknown)?;
    let target = file
        .read_link()
        .ok()
        .filter(|_| name == OWN_ZONE)
        .unwrap_or(file);
    let shown = target
        .to_str()
        .and_then(|path| path.split_once("zoneinfo/"))
        .map_or(rule, |(_, name)| name);
    Zone::with_rule(shown, rule).ok_or_else(|| {
        format!("Pulsar cannot follow the rule {rule:?} of {name}; give the time in UTC")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_name_its_zone() {
        assert_eq!(
            parse(" 2:30  utc").map(|at| (at.to_string(), at.next(0))),
            Ok(("02:30 UTC".into(), 9000))
        );

        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"TZif2\n\xff\nCET-1CEST,M3.5.0,M10.5.0/3\n").unwrap();
        assert_eq!(
            parse(&format!("02:30 {}", file.path().display())).map(|at| at.next(0)),
            Ok(5400)
        );

        let bad = [
            "",
            "2",
            "24:00",
            "1:60",
            "2:30 pm",
            "2:30 Europe",
            "2:30 UTC+2",
            "2:30 /dev/zero",
        ];
        assert!(bad.into_iter().all(|text| parse(text).is_err()));
    }
}
