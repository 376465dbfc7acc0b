//! A time of day in a zone, for schedules and runs.
//!
//! Invariants:
//! - A zone carries its own rule for summer time. So all nodes agree on it, whatever their settings
//!   and their tables of zones.
//! - Each day has the time exactly once, also when the clocks change.
//!
//! Excludes: finding a zone's rule on a machine (`tools`).

use serde::{Deserialize, Serialize};
use std::fmt;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
/// The last second of the year 9999.
const TIME_MAX: i64 = 253_402_300_799;

/// A time of day. The default is midnight in UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeOfDay {
    /// The minutes since midnight.
    pub minute: u16,
    /// The zone whose clocks show it.
    pub zone: Zone,
}

/// A time zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zone {
    name: String,
    /// The seconds by which its standard time is ahead of UTC.
    offset_s: i32,
    summer: Option<Summer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Summer {
    offset_s: i32,
    begins: Switch,
    ends: Switch,
}

/// A yearly change of the clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Switch {
    month: u8,
    /// 1 to 4, or 5 for the last week of the month.
    week: u8,
    /// 0 is Sunday.
    weekday: u8,
    /// The local time before the change.
    second: i32,
}

/// The days from 1970 to the first of a month. Month 13 is January of the next year.
fn first_of(year: i64, month: i64) -> i64 {
    // A year that begins in March has its leap day at the end.
    let (year, month) = if month < 3 {
        (year - 1, month + 9)
    } else {
        (year, month - 3)
    };
    365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 - 719_468
}

/// Reads `[+-]HH[:MM[:SS]]`.
fn seconds(text: &str) -> Option<i32> {
    let (sign, digits) = text
        .strip_prefix('-')
        .map_or((1, text.trim_start_matches('+')), |rest| (-1, rest));
    let mut units = [3600, 60, 1].into_iter();
    digits.split(':').try_fold(0, |sum, part| {
        Some(sum + sign * units.next()? * i32::from(part.parse::<u8>().ok()?))
    })
}

/// Skips an abbreviation such as `CET` or `<+03>`, and reads the offset after it. POSIX counts it
/// westwards.
fn named_offset(text: &str) -> Option<(Option<i32>, &str)> {
    let rest = match text.strip_prefix('<') {
        Some(quoted) => quoted.split_once('>')?.1,
        None => Some(text.trim_start_matches(|c: char| c.is_ascii_alphabetic()))
            .filter(|rest| rest.len() + 3 <= text.len())?,
    };
    let (offset, rest) = rest.split_at(
        rest.find(|c: char| !c.is_ascii_digit() && !"+-:".contains(c))
            .unwrap_or(rest.len()),
    );
    let offset = if offset.is_empty() {
        None
    } else {
        Some(-seconds(offset).filter(|west| i64::from(west.abs()) < DAY)?)
    };
    Some((offset, rest))
}

impl Switch {
    /// Reads `Mmonth.week.weekday[/time]`.
    fn parse(text: &str) -> Option<Switch> {
        let (date, time) = text
            .strip_prefix('M')
            .map(|rest| rest.split_once('/').unwrap_or((rest, "2")))?;
        let numbers: Vec<u8> = date
            .split('.')
            .map(|number| number.parse().ok())
            .collect::<Option<_>>()?;
        let [month @ 1..=12, week @ 1..=5, weekday @ 0..=6] = numbers[..] else {
            return None;
        };

        Some(Switch {
            month,
            week,
            weekday,
            second: seconds(time)?,
        })
    }

    /// Its local time in a year, in seconds since 1970.
    fn in_year(self, year: i64) -> i64 {
        let first = first_of(year, self.month.into());
        let next = first_of(year, i64::from(self.month) + 1);
        // 1970 began on a Thursday.
        let day = first
            + (i64::from(self.weekday) - first - 4).rem_euclid(7)
            + 7 * (i64::from(self.week) - 1);
        (if day < next { day } else { day - 7 }) * DAY + i64::from(self.second)
    }
}

impl Default for Zone {
    fn default() -> Zone {
        Zone {
            name: "UTC".into(),
            offset_s: 0,
            summer: None,
        }
    }
}

impl Zone {
    /// Reads a rule in the form of POSIX, such as `CET-1CEST,M3.5.0,M10.5.0/3`. Each file of a zone
    /// ends with one.
    #[must_use]
    pub fn with_rule(name: &str, rule: &str) -> Option<Zone> {
        let parts = Vec::from_iter(rule.split(','));
        let (offset_s, rest) =
            named_offset(parts[0]).and_then(|(offset, rest)| Some((offset?, rest)))?;
        let summer = match parts[1..] {
            [] if rest.is_empty() => None,
            [begins, ends] => {
                let (own, "") = named_offset(rest)? else {
                    return None;
                };
                let offset_s = own.unwrap_or(offset_s + 3600);
                Some(Summer {
                    offset_s,
                    begins: Switch::parse(begins)?,
                    ends: Switch::parse(ends)?,
                })
            }
            _ => return None,
        };

        (name.len() <= super::NAME_BYTES_MAX).then(|| Zone {
            name: name.into(),
            offset_s,
            summer,
        })
    }

    fn offset_at(&self, time: i64) -> i64 {
        let standard = i64::from(self.offset_s);
        let Some(Summer {
            offset_s,
            begins,
            ends,
        }) = self.summer
        else {
            return standard;
        };

        // No zone changes its clocks around New Year, so the average length of a year is exact
        // enough.
        let year = 1970 + time.div_euclid(31_556_952);
        let summer = i64::from(offset_s);
        let begins = begins.in_year(year) - standard;
        let ends = ends.in_year(year) - summer;
        let is_summer = if begins < ends {
            (begins..ends).contains(&time)
        } else {
            !(ends..begins).contains(&time)
        };
        if is_summer { summer } else { standard }
    }
}

impl TimeOfDay {
    /// Its instant on a day of its zone.
    fn on(&self, day: i64) -> i64 {
        let local = day * DAY + 60 * i64::from(self.minute);
        local - self.zone.offset_at(local - i64::from(self.zone.offset_s))
    }

    fn last_day(&self, now: u64) -> i64 {
        let now = i64::try_from(now).map_or(TIME_MAX, |now| now.min(TIME_MAX));
        let near =
            (now + i64::from(self.zone.offset_s) - 60 * i64::from(self.minute)).div_euclid(DAY);
        [near + 1, near]
            .into_iter()
            .find(|day| self.on(*day) <= now)
            .unwrap_or(near - 1)
    }

    /// The local date on which this time has last come, in days since 1970. All instants are in
    /// seconds since 1970.
    #[must_use]
    pub fn day(&self, now: u64) -> u64 {
        self.last_day(now).try_into().unwrap_or(0)
    }

    /// The last instant with this time of day, up to and including `now`.
    #[must_use]
    pub fn last(&self, now: u64) -> u64 {
        self.on(self.last_day(now)).try_into().unwrap_or(0)
    }

    /// The first instant with this time of day after `now`.
    #[must_use]
    pub fn next(&self, now: u64) -> u64 {
        self.on(self.last_day(now) + 1).try_into().unwrap_or(0)
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:02}:{:02} {}",
            self.minute / 60,
            self.minute % 60,
            self.zone.name
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2027-01-01T00:00:00Z.
    const NEW_YEAR: u64 = 1_798_761_600;

    /// The days of 2027 on which a local time moves in UTC, each with the new minute in UTC.
    fn moves(rule: &str, minute: u16) -> Vec<(u64, u64)> {
        let at = TimeOfDay {
            minute,
            zone: Zone::with_rule("zone", rule).unwrap(),
        };
        let times = Vec::from_iter(
            std::iter::successors(Some(at.next(NEW_YEAR)), |last| Some(at.next(*last))).take(365),
        );
        for pair in times.windows(2) {
            assert_eq!([at.last(pair[1] - 1), at.last(pair[1])], pair);
            assert_eq!(at.day(pair[1]), at.day(pair[0]) + 1);
        }

        let mut moves = Vec::from_iter(
            times
                .iter()
                .map(|time| ((time - NEW_YEAR) / 86_400, time % 86_400 / 60)),
        );
        moves.dedup_by_key(|(_, minute)| *minute);
        moves
    }

    /// The dates are those of `zdump`: March 28 and October 31 in Europe, April 4 and October 3 in
    /// Sydney.
    #[test]
    fn a_time_follows_the_local_clocks() {
        assert_eq!(
            moves("CET-1CEST,M3.5.0,M10.5.0/3", 150),
            [(0, 90), (86, 30), (303, 90)]
        );
        assert_eq!(
            moves("IST-1GMT0,M10.5.0,M3.5.0/1", 720),
            [(0, 720), (86, 660), (303, 720)]
        );
        assert_eq!(
            moves("AEST-10AEDT,M10.1.0,M4.1.0/3", 240),
            [(0, 1020), (92, 1080), (274, 1020)]
        );
        assert_eq!(moves("<+0545>-5:45", 0), [(0, 1095)]);
        assert_eq!(moves("<-03>3", 1439), [(0, 179)]);
    }

    #[test]
    fn bad_rules_are_refused() {
        let bad = [
            "",
            "UTC",
            "X1",
            "CET-1CEST",
            "CET-99",
            "CET-1CEST,M13.1.0,M1.1.0",
            "CET-1CEST,J60,J300",
            "<+3",
            "é1",
        ];
        assert_eq!(
            bad.map(|rule| Zone::with_rule("zone", rule)),
            [const { None }; 9]
        );
    }
}
