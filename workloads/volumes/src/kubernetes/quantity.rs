//! Sizes as Kubernetes writes them, such as `10Gi`, `1.5G`, `1e9` or `1288490188800m`.

/// The bytes of a quantity, rounded up. `None` if it is none, is negative, or exceeds what
/// Kubernetes can count.
pub(super) fn parse(text: &str) -> Option<u64> {
    let text = text.strip_prefix('+').unwrap_or(text);
    let (number, unit) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(text.len()),
    );
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let place = |units: &[&str]| {
        units
            .iter()
            .position(|known| *known == unit)
            .map(|at| at as i32)
    };
    let (twos, tens) = match (
        place(&["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]),
        place(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]),
    ) {
        (Some(at), _) => (10 * (at + 1), 0),
        (_, Some(at)) => (0, 3 * (at - 3)),
        _ => (0, unit.strip_prefix(['e', 'E'])?.parse().ok()?),
    };

    let scaled = digits.checked_mul(1 << twos)?;
    let tens = tens.checked_sub(i32::try_from(fraction.len()).ok()?)?;
    let power = 10u128.checked_pow(tens.unsigned_abs())?;
    let bytes = if tens < 0 {
        scaled.div_ceil(power)
    } else {
        scaled.checked_mul(power)?
    };
    i64::try_from(bytes).ok().map(i64::unsigned_abs)
}

/// A quantity with the largest binary unit that leaves no rest.
pub(super) fn show(bytes: u64) -> String {
    let steps = (bytes.trailing_zeros() / 10).min(5);
    format!(
        "{}{}",
        bytes >> (10 * steps),
        ["", "Ki", "Mi", "Gi", "Ti", "Pi"][steps as usize]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_notations_give_bytes() {
        let cases = [
            ("64Mi", 64 << 20),
            ("1.5Gi", 3 << 29),
            ("+2k", 2000),
            ("1e3", 1000),
            ("1E", 10u64.pow(18)),
            ("1001m", 2),
            ("7", 7),
        ];
        for (text, bytes) in cases {
            assert_eq!(
                (parse(text), parse(&show(bytes))),
                (Some(bytes), Some(bytes)),
                "{text}"
            );
        }

        for text in [
            "",
            "Gi",
            "-1",
            "1K",
            "1.2.3",
            "8Ei",
            "1e99",
            "1.0e-2147483648",
            "1 Gi",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
