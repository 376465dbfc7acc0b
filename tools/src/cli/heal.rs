//! `pulsar heal`.

use super::cluster::CHANGE;
use super::{DaemonChoice, token};
use crate::show::json;
use clap::{Args, ValueEnum};
use daemon::control::Request;
use failure::{Outcome, bail};
use reports::answer::Answer;
use reports::healing::HealingStatus;
use reports::rules::limits::HEALING_WAIT_S_MIN;
use reports::size::{duration, human};

/// A longer wait is a stop in disguise, which `status` would not mention.
const WAIT_DAYS_MAX: u32 = 365;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum HealVerb {
    /// Make stand-ins for the copies that are absent for longer than the wait
    Start,
    /// Show what is absent, and what stands in for it
    Status,
    /// Begin no more stand-ins, and drop the unfinished ones
    Stop,
}

#[derive(Debug, Args)]
pub(super) struct HealArgs {
    /// What to do
    #[arg(default_value = "status")]
    verb: HealVerb,
    /// Set the wait, such as 30m or 8h. It is 1h at first, and applies to running absences too
    #[arg(long, value_name = "TIME", value_parser = wait_s)]
    after: Option<u32>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn wait_s(text: &str) -> Result<u32, String> {
    let seconds = token::time(text)?.as_secs();
    let allowed = HEALING_WAIT_S_MIN..=WAIT_DAYS_MAX * 24 * 3600;
    let seconds = u32::try_from(seconds)
        .ok()
        .filter(|seconds| allowed.contains(seconds));
    seconds.ok_or_else(|| {
        format!(
            "the wait must lie between {HEALING_WAIT_S_MIN} s and {WAIT_DAYS_MAX} days; 'pulsar \
             heal stop' ends the healing"
        )
    })
}

pub(super) fn run(place: &DaemonChoice, args: &HealArgs) -> Outcome<u8> {
    let enabled = match args.verb {
        HealVerb::Start => Some(true),
        HealVerb::Status => None,
        HealVerb::Stop => Some(false),
    };
    let wait_s = args.after;
    if enabled.is_some() || wait_s.is_some() {
        let request = Request::Heal { enabled, wait_s };
        let answer = place.client()?.call(request, CHANGE)?;
        expect_answer!(answer, Answer::Done { .. } => ());
    }

    let answer = place.client()?.call(Request::Status, CHANGE)?;
    let status = expect_answer!(answer, Answer::Status(status) => status);
    let Some(healing) = &status.healing else {
        bail!("this node cannot reach the majority of its cluster; see 'pulsar status'");
    };

    if args.json {
        json(&serde_json::json!({ "schema_version": status.schema_version, "healing": healing }))?;
    } else {
        show(healing);
    }
    Ok(0)
}

fn show(healing: &HealingStatus) {
    let wait = duration(healing.wait_s);
    if healing.enabled {
        say!("the healing is on: other disks stand in for copies that are absent for {wait}");
    } else {
        say!("the healing is stopped; 'pulsar heal start' starts it, with a wait of {wait}");
    }

    if healing.absent.is_empty() {
        say!("no copy is absent");
    }
    for disk in &healing.absent {
        let away = duration(disk.away_s);
        say!(
            "d{} on {} has been absent for {away}: {}",
            disk.id,
            disk.node,
            disk.progress()
        );
    }
    for disk in &healing.stand_ins {
        let size = human(disk.size_bytes);
        let current = human(disk.current_bytes);
        say!(
            "d{} on {} has {size} of stand-ins, and {current} of them are current",
            disk.id,
            disk.node
        );
    }
}
