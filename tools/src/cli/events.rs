//! `pulsar events`.

use super::DaemonChoice;
use crate::show::terminal::Stream;
use clap::Args;
use daemon::control::Request;
use failure::{Context, Outcome};
use reports::answer::Answer;
use reports::events::Event;
use reports::status::SCHEMA_VERSION;
use std::io::Write;
use std::time::Duration;

#[derive(Clone, Debug, Args)]
pub(super) struct EventsArgs {
    /// Also show each epoch, and the recovery of each layer
    #[arg(long, short = 'a')]
    pub all: bool,
    /// Print all events, as one JSON object per line
    #[arg(long)]
    pub json: bool,
    /// Keep printing new events until interrupted
    #[arg(long, short = 'f')]
    pub follow: bool,
}

pub(super) fn run(place: &DaemonChoice, args: &EventsArgs) -> Outcome<u8> {
    let idle = if args.follow {
        Duration::from_secs(u64::from(u32::MAX))
    } else {
        Duration::from_secs(2)
    };
    let last = place.client()?.call_with(
        Request::Events {
            since: 0,
            follow: args.follow,
        },
        None,
        idle,
        |answer| {
            if let Answer::Event(event) = answer
                && (args.all || args.json || !event.kind.is_routine())
                && show(&event, args).is_err()
            {
                // The reader has closed the pipe, so stop printing events.
                std::process::exit(0);
            }
        },
    )?;
    expect_answer!(last, Answer::EndOfEvents => Ok(0))
}

fn show(event: &Event, args: &EventsArgs) -> Outcome<()> {
    let time = utc(event.time_ms);
    let mark = if event.bad { "!" } else { " " };
    let text = &event.text;
    let line = if args.json {
        let mut value =
            serde_json::to_value(event).context(|| "cannot encode the event as JSON".into())?;
        value["schema_version"] = SCHEMA_VERSION.into();
        value.to_string()
    } else if args.all || Stream::Output.screen().is_none() {
        Stream::Output.wrap(&format!("{time} e{} {mark} {text}", event.epoch))
    } else {
        Stream::Output.wrap(&format!("{time} {mark}  {text}"))
    };
    writeln!(std::io::stdout(), "{line}").context(|| "cannot write to standard output".into())
}

/// `2026-11-21T03:51:32.123Z`.
fn utc(ms: u64) -> String {
    humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_printed_in_utc() {
        assert_eq!(utc(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(utc(951_782_400_123), "2000-02-29T00:00:00.123Z");
        assert_eq!(utc(1_795_233_092_000), "2026-11-21T03:51:32.000Z");
    }
}
