//! `pulsar ha logs`. Each node keeps the output of the programs that it has run, and sends it to
//! the node that asks.

use crate::admin::{Answers, find, note};
use crate::agent::Question;
use crate::{Excerpt, Name, Part, Services};
use cluster::NodeId;
use failure::{Failure, Outcome};
use node::admin::find_node;
use reports::answer::Answer;
use reports::status::node_name;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two requests for new lines.
const FOLLOW: Duration = Duration::from_millis(300);

/// The first words of the line with which a supervisor marks each start in a service's log. Old
/// logs have them, so they never change.
pub(super) fn start_note(name: &Name) -> String {
    format!("starting {name} on ")
}

impl Excerpt {
    /// The lines from the last start that has said anything. Earlier ones may stem from another
    /// description.
    pub(crate) fn since_start(mut self, name: &Name) -> Vec<String> {
        let mark = format!(" pulsar: {}", start_note(name));
        self.lines.split_off(
            self.lines
                .windows(2)
                .rposition(|pair| pair[0].contains(&mark))
                .unwrap_or(0),
        )
    }
}

impl Services {
    /// Reads a service's log on a node. `None` if the node does not answer.
    pub(crate) async fn excerpt(&self, node: NodeId, name: &Name, part: Part) -> Option<Excerpt> {
        self.ask(node, &Question::Log(name.clone(), part)).await
    }

    pub(crate) async fn logs(
        &self,
        name: &Name,
        node: Option<&str>,
        lines: usize,
        follow: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let config = self.node.config();
        let chosen = node
            .map(|node| find_node(&config, node).map(|(id, _)| id))
            .transpose()?;
        let mut ends = BTreeMap::new();
        loop {
            let world = self.look().await?;
            let owner = world
                .records
                .get(&find(&world.catalog, name)?.group)
                .and_then(|record| record.node());
            let mut is_quiet = true;
            if let Some(node) = chosen.or(owner) {
                match self
                    .excerpt(
                        node,
                        name,
                        ends.get(&node)
                            .map_or(Part::Last(lines), |end| Part::From(*end)),
                    )
                    .await
                {
                    Some(excerpt) => {
                        ends.insert(node, excerpt.end);
                        if !excerpt.lines.is_empty() {
                            is_quiet = false;
                            note(answers, excerpt.lines.join("\n")).await;
                        }
                    }
                    None if follow => {}
                    None => {
                        let node = node_name(&world.config, node);
                        return Err(Failure::new(format!(
                            "{node} has the log of {name}, and does not answer; --node chooses \
                             another one"
                        )));
                    }
                }
            }

            if !follow || answers.is_closed() {
                return Ok(String::new());
            }

            if is_quiet {
                // The client gives up on a daemon that stays silent.
                let _ = answers.try_send(Answer::Progress {
                    text: String::new(),
                    done: 0,
                    total: 0,
                });
                tokio::time::sleep(FOLLOW).await;
            }
        }
    }
}
