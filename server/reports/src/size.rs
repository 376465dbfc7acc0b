//! Human-readable sizes: `8G`, `512M`, `1.5T` (powers of 1024).

use std::str::FromStr;

/// A number of bytes, read from `8G`, `8Gi`, `8GiB`, `512M`, `4096`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

const UNITS: [(&str, u32); 5] = [("K", 10), ("M", 20), ("G", 30), ("T", 40), ("P", 50)];

impl Size {
    /// No disk and no file system is smaller.
    pub const LEAST: u64 = 1 << 20;

    /// The bytes of a disk or a file system.
    ///
    /// # Errors
    /// If they are so few that the user has probably forgotten the unit.
    pub fn of_storage(self) -> Result<u64, String> {
        match self.0 {
            bytes @ ..Self::LEAST => Err(format!(
                "{bytes} bytes is too small a size; add a unit, as in 200M or 8G"
            )),
            bytes => Ok(bytes),
        }
    }

    /// Reads a size that may have a leading `+`, which changes nothing. Saved files may have one,
    /// and so may an amount to add.
    ///
    /// # Errors
    /// If the text is no size.
    pub fn ignoring_plus(text: &str) -> Result<Size, String> {
        let bad = || format!("'{text}' is not a size; write 512M, 8G, 1.5T or a number of bytes");
        let upper = text.trim().to_ascii_uppercase();
        let body = ["IB", "I", "B"]
            .into_iter()
            .find_map(|end| upper.strip_suffix(end))
            .unwrap_or(&upper);
        let (number, shift) = match UNITS.iter().find(|(unit, _)| body.ends_with(unit)) {
            Some((unit, shift)) => (body[..body.len() - unit.len()].trim_end(), *shift),
            None => (body.trim_end(), 0),
        };
        if let Ok(whole) = number.parse::<u64>() {
            return whole.checked_mul(1 << shift).map(Size).ok_or_else(bad);
        }

        match number.parse::<f64>() {
            Ok(n) if n.is_finite() && n >= 0.0 && n * ((1u64 << shift) as f64) < 9e18 => {
                Ok(Size((n * (1u64 << shift) as f64) as u64))
            }
            _ => Err(bad()),
        }
    }
}

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Size, String> {
        let size = Size::ignoring_plus(text)?;
        refuse_plus(text)?;
        Ok(size)
    }
}

/// Refuses a leading `+` in a total. With `lvextend` and `truncate` it means "more", so its user
/// would lower a limit by mistake.
///
/// # Errors
/// If the text has one.
pub fn refuse_plus(text: &str) -> Result<(), String> {
    if text.trim_start().starts_with('+') {
        return Err(format!(
            "'{text}' would not add to the present value; write the new total, without '+'"
        ));
    }
    Ok(())
}

/// Formats a number of bytes: `8.0 GiB`, `12 KiB`, `0 B`.
pub fn human(bytes: u64) -> String {
    for (unit, shift) in UNITS.iter().rev() {
        let one = 1u64 << shift;
        if bytes >= one {
            let n = bytes as f64 / one as f64;
            return if n >= 100.0 {
                format!("{n:.0} {unit}iB")
            } else {
                format!("{n:.1} {unit}iB")
            };
        }
    }
    format!("{bytes} B")
}

/// Formats a duration: `3 s`, `4 min`, `2 h 5 min`, `3 d`.
pub fn duration(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        7200..=172_799 => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{} d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_and_printed() {
        assert_eq!("8G".parse(), Ok(Size(8 << 30)));
        assert_eq!("8GiB".parse(), Ok(Size(8 << 30)));
        assert_eq!("10Gi".parse(), Ok(Size(10 << 30)));
        assert_eq!("1.5m".parse(), Ok(Size(3 << 19)));
        assert_eq!(
            ("5 GiB".parse(), " 5g ".parse(), "5 b".parse()),
            (Ok(Size(5 << 30)), Ok(Size(5 << 30)), Ok(Size(5)))
        );
        assert_eq!("4096".parse(), Ok(Size(4096)));
        assert!("8X".parse::<Size>().is_err());
        assert!("-1G".parse::<Size>().is_err());
        assert!("99999999P".parse::<Size>().is_err());
        assert!(
            Size(200)
                .of_storage()
                .is_err_and(|why| why.starts_with("200 bytes"))
        );
        assert_eq!(human(8 << 30), "8.0 GiB");
        assert_eq!(human(0), "0 B");
        assert_eq!(duration(7500), "2 h 5 min");
    }
}
