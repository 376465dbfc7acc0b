//! Carries out the orders of `pulsar alert`.
//!
//! Invariant: a change is in this node's state directory, and with each node that answers, before
//! the command reports success.

use super::Alerts;
use cluster::DiskId;
use failure::{Failure, Outcome, bail};
use reports::alerts::{
    ALL_CODES, AlertList, AlertOrder, Destination, DestinationKind, MutePattern, TestDelivery,
};
use reports::answer::Answer;
use reports::size::duration;
use reports::status::{Problem, ProblemCode, SCHEMA_VERSION, Severity, Status};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const DESTINATIONS_MAX: usize = 16;
const MUTES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 500;
/// How many of the right names the refusal of a wrong one lists.
const NAMES_SHOWN: usize = 20;
/// How long a change waits for the state directory.
const SAVE_TIME_MAX: Duration = Duration::from_secs(15);

impl Alerts {
    /// Only a mute awaits the `status`.
    pub(crate) async fn carry_out(
        self: Arc<Self>,
        order: AlertOrder,
        status: impl Future<Output = Status>,
    ) -> Outcome<Answer> {
        self.fetch().await;

        let text = match order {
            AlertOrder::List => return Ok(Answer::Alerts(self.list())),
            AlertOrder::Test => return self.test().await,
            AlertOrder::Add(destination) => self.add(&destination)?,
            AlertOrder::Remove(wanted) => self.remove(&wanted)?,
            AlertOrder::Mute { pattern, for_s } => self.mute(pattern, for_s, &status.await)?,
            AlertOrder::Unmute(pattern) => self.unmute(pattern)?,
        };
        Ok(Answer::done(text + &self.publish().await?))
    }

    fn list(&self) -> AlertList {
        let now_s = self.node.base.record_date_s();
        let book = self.book.lock();
        AlertList {
            schema_version: SCHEMA_VERSION,
            items: book.destinations(),
            mutes: book.mutes(now_s),
        }
    }

    /// Saves and shares a change. Returns a line about the nodes that lack it.
    async fn publish(&self) -> Outcome<String> {
        let book = self.book.lock().clone();
        let saving = self.file.write_now(book, SAVE_TIME_MAX);
        let (saved, heard) = tokio::join!(saving, self.share());
        if let Err(why) = saved {
            bail!("the change is in force, but this node has not saved it yet: {why}");
        }

        let unheard = Vec::from_iter(heard.elsewhere.silent);
        if unheard.is_empty() {
            return Ok(String::new());
        }
        let names = unheard.join(", ");
        Ok(format!(
            "\nthese nodes get the change when they are back: {names}"
        ))
    }

    fn add(&self, destination: &Destination) -> Outcome<String> {
        destination.check().map_err(Failure::new)?;
        let kind = destination.kind;
        let known = self.list().items;
        let mut listed = known.iter();
        if let Some(same) = listed.find(|one| one.destination.address == destination.address) {
            let id = &same.id;
            if same.destination != *destination {
                bail!(
                    "this address has other options already; run 'pulsar alert remove {id}' first"
                );
            }
            return Ok(format!("{kind} {id} has this address already"));
        }
        if known.len() >= DESTINATIONS_MAX {
            bail!("a cluster can have {DESTINATIONS_MAX} destinations; remove one first");
        }

        let id = loop {
            let id = format!("{:06x}", super::random()? & 0xff_ffff);
            if self.change_book(|book| book.add(&id, destination)) {
                break id;
            }
        };
        let effect = match kind {
            DestinationKind::Ping => "a request every few minutes while the cluster has a quorum",
            _ => "the alerts of the whole cluster",
        };
        Ok(format!(
            "{kind} {id} now gets {effect}; try it with 'pulsar alert test'"
        ))
    }

    fn remove(&self, wanted: &str) -> Outcome<String> {
        let address = Destination::typed(wanted).address;
        let mut found = self.list().items;
        found.retain(|one| {
            one.id.eq_ignore_ascii_case(&address) || one.destination.address == address
        });
        if found.is_empty() {
            bail!("no destination has this ID or address; 'pulsar alert list' shows them");
        }

        let mut lines = Vec::new();
        for one in found {
            self.change_book(|book| book.remove(&one.id));
            lines.push(format!("{} {} is removed", one.destination.kind, one.id));
        }
        Ok(lines.join("\n"))
    }

    fn mute(&self, pattern: MutePattern, for_s: Option<u64>, status: &Status) -> Outcome<String> {
        check_pattern(&pattern)?;
        let mutes = self.list().mutes;
        let is_new = mutes.iter().all(|mute| mute.pattern != pattern);
        if is_new && mutes.len() >= MUTES_MAX {
            bail!("a cluster can have {MUTES_MAX} mutes; cancel one first");
        }

        let is_suspected = self.watch.borrow().suspected().any(|id| pattern.covers(id));
        let shown = status.problems.iter().chain(&status.notes);
        let mut shown = shown.flat_map(Problem::announced);
        let is_in_use = is_suspected || shown.any(|problem| pattern.covers(&problem.id()));
        if let Some(name) = &pattern.name
            && is_new
            && !is_in_use
        {
            check_name(name, status)?;
        }

        let end = match for_s {
            Some(seconds) => format!("for {}", duration(seconds)),
            None => "until you repeat this command with --cancel".into(),
        };
        let doubt = if is_in_use || pattern.name.is_none() {
            ""
        } else {
            "\nno problem matches at the moment"
        };
        let text = format!("the alerts for {pattern} are muted {end}{doubt}");

        let until_s = for_s.map(|seconds| self.node.base.record_date_s().saturating_add(seconds));
        self.change_book(|book| book.mute(pattern, until_s));
        Ok(text)
    }

    fn unmute(&self, pattern: MutePattern) -> Outcome<String> {
        if self.list().mutes.iter().all(|mute| mute.pattern != pattern) {
            bail!("there is no such mute; 'pulsar alert list' shows them");
        }
        let text = format!("the alerts for {pattern} are no longer muted");
        self.change_book(|book| book.unmute(pattern));
        Ok(text)
    }

    async fn test(self: &Arc<Self>) -> Outcome<Answer> {
        let destinations = self.list().items;
        if destinations.is_empty() {
            bail!(
                "the cluster sends no alerts yet; run 'pulsar alert add mailto:root', or add a URL"
            );
        }

        self.share().await;
        let (mut items, others) = tokio::join!(self.test_here(), self.test_elsewhere());
        items.extend(others);
        for node in self.node.config().nodes.values() {
            if items.iter().any(|item| item.node == node.name) {
                continue;
            }
            let why = if node.up {
                "gives no answer"
            } else {
                "is down"
            };
            items.extend(destinations.iter().map(|one| TestDelivery {
                node: node.name.clone(),
                id: one.id.clone(),
                kind: one.destination.kind,
                error: Some(format!("the node {why}")),
            }));
        }
        items.sort_by(|a, b| (&a.node, a.kind, &a.id).cmp(&(&b.node, b.kind, &b.id)));
        Ok(Answer::AlertTest { items })
    }
}

/// A mute with a mistyped name would silence nothing.
fn check_name(name: &str, status: &Status) -> Outcome<()> {
    let mut names = BTreeSet::new();
    names.extend(status.nodes.iter().map(|node| node.name.clone()));
    names.extend(status.disks.iter().map(|disk| DiskId(disk.id).to_string()));
    names.extend(status.filesystems.iter().map(|fs| fs.name.clone()));
    names.extend(status.services.iter().map(|service| service.name.clone()));
    names.extend(status.volumes.iter().map(|volume| volume.name.clone()));
    if names.contains(name) {
        return Ok(());
    }

    let mut shown = Vec::from_iter(names.iter().map(String::as_str).take(NAMES_SHOWN));
    if names.len() > NAMES_SHOWN {
        shown.push("...");
    }
    bail!(
        "no node, disk, file system, service or current problem has the name '{name}', so nothing \
         was muted; name a quota by its path from the root of its file system; this \
         node knows: {}",
        shown.join(", ")
    );
}

fn check_pattern(MutePattern { code, name }: &MutePattern) -> Outcome<()> {
    let is_bad = |name: &String| {
        name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control)
    };
    if name.as_ref().is_some_and(is_bad) {
        bail!("a name has 1 to {NAME_BYTES_MAX} bytes, and no control character");
    }
    if code == ALL_CODES {
        return Ok(());
    }

    let Some(info) = ProblemCode::named(code).map(ProblemCode::info) else {
        bail!(
            "no problem has this code; an alert shows it in brackets, and 'pulsar explain' lists \
             all codes"
        );
    };
    if info.severity == Severity::Ok && !info.is_announced_note {
        bail!("{code} is a note that causes no alert, so it needs no mute");
    }
    Ok(())
}
