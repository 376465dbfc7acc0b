//! Groups the problems of an alert, so that it tells one cause once. Pure.
//!
//! Invariant: each problem is in exactly one story.

use super::book::Told;
use reports::problem::{Problem, ProblemCode};

/// The problems that share a paragraph.
pub(super) struct Story<'a> {
    pub first: &'a Told,
    /// Further members of the same set, with the same remedy.
    pub alike: Vec<&'a Told>,
    /// The problems that only follow from the first one.
    pub effects: Vec<&'a Told>,
}

fn follows_from(effect: &Problem, cause: &Problem) -> bool {
    effect.is_any(&[ProblemCode::FsFilling, ProblemCode::SnapshotsPaused])
        && cause.is(ProblemCode::FsFull)
        && effect.subject.fs == cause.subject.fs
}

fn is_alike(one: &Problem, other: &Problem) -> bool {
    one.is_one_of_many() && one.code_name() == other.code_name() && one.action == other.action
}

/// The stories keep the order of their first problems.
pub(super) fn stories_of(words: &[Told]) -> Vec<Story<'_>> {
    let has_cause = |word: &&Told| {
        let mut causes = words.iter().filter(|_| word.problem.subject.fs.is_some());
        causes.any(|cause| follows_from(&word.problem, &cause.problem))
    };
    let (effects, others): (Vec<&Told>, Vec<&Told>) = words.iter().partition(has_cause);

    let mut stories = Vec::<Story>::new();
    for word in others {
        let mut known = stories.iter_mut();
        if let Some(story) = known.find(|story| is_alike(&story.first.problem, &word.problem)) {
            story.alike.push(word);
            continue;
        }

        let mut effects = effects.clone();
        effects.retain(|effect| follows_from(&effect.problem, &word.problem));
        stories.push(Story {
            first: word,
            alike: Vec::new(),
            effects,
        });
    }
    stories
}
