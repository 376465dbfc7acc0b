//! The command line refuses the sizes and times that it would misread.

use crate::cli::Cli;
use clap::Parser;

/// The error of a command line, which is empty if the line is right.
fn error(line: &str) -> String {
    match Cli::try_parse_from(["pulsar"].into_iter().chain(line.split(' '))) {
        Ok(_) => String::new(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn a_total_takes_no_plus() {
    for line in [
        "volume resize db +5G",
        "volume create db --size +1.5G",
        "quota set /d --size +5G",
        "quota set /d --files +500",
        "fs set data limit=+5G",
        "fs set data reserve=+5G",
        "disk add /d/a.img:+5G",
        "ha set cache max_memory=+5G",
    ] {
        assert!(error(line).contains("write the new total"), "{line}");
        assert_eq!(error(&line.replace('+', "")), "");
    }
    assert_eq!(error("fs grow data --by +5G"), "");
}

#[test]
fn a_saved_service_keeps_its_plus() {
    let entries = services::language::read(b"[kv.a]\nlisten = 1\nmax_memory = '+2G'").unwrap();
    assert_eq!(entries[0].spec.store.as_ref().unwrap().max_memory, 2 << 30);
}

#[test]
fn a_retention_takes_no_capital_m() {
    let error = |time| error(&format!("volume retention {time}"));
    for time in ["1M", "1M2d"] {
        assert!(error(time).contains("30d or 30min"), "{time}");
    }
    for time in ["1m", "5MIN", "1Month", "7D", "0"] {
        assert_eq!(error(time), "");
    }
}

#[test]
fn a_rate_takes_no_bits() {
    let error = |rate| error(&format!("replicate add data /copy --rate {rate}"));
    for rate in ["100Mb", "100Mb/s", "1Gb"] {
        assert!(error(rate).contains("counts bytes"), "{rate}");
    }
    for rate in ["100M", "100MB/s", "100mb", "100MiB"] {
        assert_eq!(error(rate), "");
    }
}
