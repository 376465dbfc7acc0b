//! Nodes die, freeze or are cut off, or all lose power. No acknowledged data may be lost. The tests need root and /dev/fuse.
//! `ci` runs them.

use harness::cluster::run;
use std::process::Command;
use std::time::Duration;

#[test]
#[ignore = "long: has a round for each fault"]
fn acknowledged_data_survives_all_faults() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rounds"));
    command.args(["--faults", "kill,freeze,cut,power", "--rounds", "4", "--silence", "5"]);
    let output = run(command, Duration::from_secs(300)).expect("it ends");
    println!("{}", output.text);
    assert_eq!(output.code, 0, "{}", output.errors);
}

#[test]
#[ignore = "long: takes two minutes; alone, because it needs all processors"]
fn heavy_loads_survive_slow_and_partial_networks() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rounds"));
    command.args(["--load", "small,scatter,pool", "--mib", "32", "--faults", "slow,restart,crash,pair", "--rounds", "4"]);
    command.args(["--silence", "5"]);
    let output = run(command, Duration::from_secs(300)).expect("it ends");
    println!("{}", output.text);
    assert_eq!(output.code, 0, "{}", output.errors);
}
