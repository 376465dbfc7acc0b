//! Changes and reports the cluster's timings, by their names.

use super::Commands;
use crate::settings::Timings;
use cluster::Timing;
use failure::Outcome;
use node::Answers;
use reports::answer::Answer;

impl Timings {
    /// The names that commands take and print.
    pub const NAMES: [(&str, Timings); 3] = [
        ("quick", Timings::Quick),
        ("normal", Timings::Normal),
        ("patient", Timings::Patient),
    ];

    /// The times behind the name.
    pub fn timing(self) -> Timing {
        match self {
            Timings::Normal => Timing::default(),
            Timings::Quick => Timing::quick(),
            Timings::Patient => Timing::patient(),
        }
    }
}

fn name_of(timing: Timing) -> &'static str {
    for (name, timings) in Timings::NAMES {
        if timings.timing() == timing {
            return name;
        }
    }
    "custom"
}

impl Commands {
    pub(crate) async fn timings(&self, new: Option<Timings>, answers: &Answers) -> Outcome<Answer> {
        let initial = self.running.identity.timing;
        if let Some(new) = new {
            self.node
                .members
                .set_timing(initial, new.timing(), answers)
                .await?;
        }

        let timeouts = self.node.config().timeouts(initial);
        let mut text = name_of(timeouts.waits).to_owned();
        if !timeouts.is_settled() {
            text += &format!(", changing to {}", name_of(timeouts.leases));
        }
        let dead_s = timeouts.waits.dead.as_secs_f32();
        text += &format!(": the cluster declares a silent node dead after {dead_s} s");
        if !self.node.cluster().lease_valid() {
            text += "\nthis node is outside its cluster now, so it may have missed a change";
        }
        Ok(Answer::done(text))
    }
}
