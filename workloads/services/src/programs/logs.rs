//! `pulsar ha logs`. Each node keeps the output of the programs that it has run, and sends it to
//! the node that asks.

use crate::base::Services;
use crate::base::answers::{Answers, note};
use crate::catalog::find::find;
use crate::machine::Part;
use crate::name::Name;
use failure::{Failure, Outcome};
use node::find_node;
use reports::answer::Answer;
use reports::status::node_name;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two requests for new lines.
const FOLLOW: Duration = Duration::from_millis(300);

impl Services {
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
