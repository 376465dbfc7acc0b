//! Carries out an administrator's change. It tries the command on a copy of the configuration
//! first. That shows what the command will move and what is at risk, and a refused command changes
//! nothing.

use crate::base::space_claims::Claimant;
use crate::base::{Answers, in_full, with_progress};
use crate::damage::loss_now;
use crate::redundancy::RedundancyTopic;
use cluster::config::{Absentees, Command, Config};
use cluster::planner::{self, Preview};
use cluster::{MirrorId, VecSet, View};
use failure::{Failure, Outcome};
use reports::answer::Answer;
use reports::consequences::{consequences, lingering_stand_ins, reverted};
use reports::losses::Cause;
use reports::outdated_copies;
use reports::rules::departures;
use reports::rules::sole_copies::keeping_sole_copies;
use reports::size::human;
use reports::status::classes::part_name;
use reports::status::{BLOCK, drops};
use std::sync::Arc;
use std::time::Duration;

/// How long a command waits for the classes of disks that have just been added or upgraded.
const REPORT_TIME_MAX: Duration = Duration::from_secs(3);

/// Describes the copies that a change moves into their class, and those that it leaves outside.
/// `end` is the configuration after all moves.
fn class_moves(before: &Config, end: &Config) -> Vec<String> {
    let mut lines = Vec::new();

    // This configuration has the new classes, but no copy has moved yet.
    let mut unmoved = before.clone();
    unmoved.classes = end.classes.clone();
    let misplaced_before = before.misplaced_blocks();
    let misplaced_unmoved = unmoved.misplaced_blocks();
    let misplaced_at_end = end.misplaced_blocks();

    for part in end.filesystems.keys().flat_map(|fs| end.parts_of(*fs)) {
        let Some(class) = end.class_for(part) else {
            continue;
        };
        let name = part_name(end, part);
        let before_change = misplaced_before.get(&part).copied().unwrap_or(0);
        let before_moves = misplaced_unmoved.get(&part).copied().unwrap_or(0);
        let after_moves = misplaced_at_end.get(&part).copied().unwrap_or(0);

        if before_moves > after_moves && before.classes != end.classes {
            let size = human((before_moves - after_moves) * BLOCK);
            lines.push(format!("{name}: {size} of copies move to class {class}"));
        }
        if after_moves > before_change {
            let size = human(after_moves * BLOCK);
            lines.push(format!(
                "{name}: {size} of copies will lie outside class {class}, until it has room for them"
            ));
        }
    }
    lines
}

/// The options of a command.
#[derive(Clone, Copy, Debug, Default)]
pub struct How {
    /// Only report what it would do.
    pub dry_run: bool,
    /// Cancel an earlier command that has not finished.
    pub cancel: bool,
    /// Continue with older copies where the only current ones are lost.
    pub accept_loss: bool,
}

impl RedundancyTopic {
    /// Tries a command on a copy of the configuration, reports the consequences, and proposes it to
    /// the cluster. Returns the mirrors whose copies change, or `None` after a dry run.
    ///
    /// # Errors
    /// If the cluster refuses the command, or has no space to carry it out.
    pub async fn change(
        self: &Arc<Self>,
        command: Command,
        how: How,
        answers: &Answers,
    ) -> Outcome<Option<VecSet<MirrorId>>> {
        let mut before = self.base.config();
        let command = keeping_sole_copies(&before, command);
        departures::protect_copies(&before, &self.base.cluster.findings(), &command)?;
        let mut preview = planner::preview(&before, &command);
        let fits = |config: &Config| planner::preview(config, &command).is_ok();
        if preview.is_err()
            && let Some(trimmed) = self.trim_for(fits, how.dry_run, answers).await
        {
            before = trimmed;
            preview = planner::preview(&before, &command);
        }
        let Preview {
            after,
            mirrors,
            end,
        } = preview.map_err(Failure::new)?;

        let mut notes = class_moves(&before, &end);
        notes.extend(consequences(&before, &after));
        notes.extend(lingering_stand_ins(&before, &end));
        notes.extend(outdated_copies::given_up(&after, &end));
        if how.dry_run {
            // The command itself says this when it gets there.
            notes.extend(drops::foreseen_wait(&before, &after));
        }
        notes.extend(self.revert_costs(&before, &after).await);
        for text in notes {
            let _ = answers.send(Answer::Note { text }).await;
        }

        if how.dry_run {
            return Ok(None);
        }

        let topic = self.clone();
        let reverted = reverted(&before, &after);
        in_full(async move {
            topic.base.propose(command).await?;
            for fs in reverted.keys() {
                topic
                    .damage
                    .add_loss(loss_now(&topic.damage, Cause::Accepted, fs, &[]));
            }
            Ok(())
        })
        .await?;
        Ok(Some(mirrors))
    }

    /// Takes the file systems' empty space back, if a refused command needs nothing else. Returns
    /// the configuration after that, which a dry run only imagines.
    async fn trim_for(
        &self,
        fits: impl Fn(&Config) -> bool,
        dry_run: bool,
        answers: &Answers,
    ) -> Option<Arc<Config>> {
        let config = self.base.config();
        let nobody = Absentees::default();
        // A vacancy waits for its mirrors, and an absent node would not promise anything.
        if config.absentees() != nobody {
            return None;
        }

        let mut imagined = Config::clone(&config);
        for &fs in config.filesystems.keys() {
            if !self.damage.keeps_remains(fs) && config.may_shrink(fs, &nobody) {
                let freeing = self.mounts.free_everywhere(fs);
                with_progress(answers, || "freeing removed files".into(), freeing).await;
                let vacancy = self.base.sld().disk(fs).vacancy(&nobody).await.ok()?;
                imagined = imagined.as_if_trimmed(vacancy.mirrors, &vacancy.regions);
            }
        }
        if !fits(&imagined) {
            return None;
        }

        if dry_run {
            return Some(Arc::new(imagined));
        }
        let claim = self.base.space_claims.claim(Claimant::Command);
        with_progress(answers, || "taking empty space back".into(), claim).await;
        Some(self.base.config())
    }

    /// Finds the space for a command that takes its regions at once, if the pool lacks it. It trims
    /// if that helps, and waits for the zeroing. A command that `takes_all` waits for all of that.
    /// Returns the configuration to plan with, which a dry run only imagines.
    pub(crate) async fn find_space(
        &self,
        fits: impl Fn(&Config) -> bool,
        takes_all: bool,
        dry_run: bool,
        answers: &Answers,
    ) -> Arc<Config> {
        let zeroed = |config: &Config| {
            let mut zeroed = config.clone();
            zeroed.assume_cleared();
            zeroed
        };
        let will_fit = |config: &Config| fits(&zeroed(config));

        let mut config = self.base.config();
        if fits(&config) {
            return config;
        }
        if !will_fit(&config) {
            match self.trim_for(&will_fit, dry_run, answers).await {
                Some(trimmed) => config = trimmed,
                None => return self.base.config(),
            }
        }
        if dry_run {
            return Arc::new(zeroed(&config));
        }

        let mut views = self.base.cluster.view();
        let is_over =
            |view: &Arc<View>| !view.config.is_zeroing() || !takes_all && fits(&view.config);
        let zeroing = async { views.wait_for(is_over).await.is_ok() };
        with_progress(answers, || "zeroing the free space".into(), zeroing).await;
        self.base.config()
    }

    /// Proposes the command that `plan` makes, and plans again if another change has come first.
    ///
    /// The cluster also refuses the repetition of a command whose reply got lost. So a refusal
    /// counts as success if `is_done` holds.
    pub(crate) async fn carry_out(
        &self,
        plan: impl Fn(&Config) -> Outcome<Command>,
        is_done: impl Fn(&Config) -> bool,
    ) -> Outcome<()> {
        loop {
            let config = self.base.config();
            match self.base.propose(plan(&config)?).await {
                Err(_) if is_done(&self.base.config()) => return Ok(()),
                Err(_) if *self.base.config() != *config => {}
                decided => return decided.map(drop),
            }
        }
    }

    /// Waits briefly until each working disk has a class.
    ///
    /// # Errors
    /// If this node is outside the majority.
    pub async fn require_classes(&self) -> Outcome<()> {
        self.base.until_member().await?;
        let are_known = |config: &Config| {
            let mut disks = config.disks.keys();
            disks.all(|disk| !config.serves(*disk) || config.class_of(*disk).is_some())
        };

        let mut views = self.base.cluster.view();
        let known = views.wait_for(|view| are_known(&view.config));
        let _ = tokio::time::timeout(REPORT_TIME_MAX, known).await;
        Ok(())
    }
}
