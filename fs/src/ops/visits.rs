//! Detects programs that use one file of a directory after another, and decides which tokens to
//! prefetch for them. Examples are `chmod -R`, `cp -al`, and `tar x` over an old tree.
//!
//! A *visit* begins when a program must wait for a file of a directory. Other nodes may be reading
//! that directory, so the program must earn each token in one of two ways:
//!
//! - It is *thorough*, and uses most files of a directory. That earns credit, with which its first
//!   miss in the next directory fetches all files there.
//! - It changes neighbours in the order of the listing, of the names or of the inode numbers. That
//!   earns a *window* of the next files in this order, however large the directory is.
//!
//! So a program that changes one file in ten takes no further token, and no prefetch of files
//! leaves the directories that a program has entered. Each mode of tokens has its own credit.
//!
//! A node that takes a prefetched token back before its use has waited for nothing. So the prefetch
//! then *rests* for some misses, and for twice as many each time that this happens again.
//!
//! `chown -R` changes each directory after its files. Each such change earns the token of the next
//! directory that the program enters.
//!
//! `rsync` and `git status` look up the files of one directory after another, and list none. Their
//! credit also pays for the siblings of a directory that they must wait for.
//!
//! Bounds: `VISITS_MAX` directories, with `FILES_MAX` files among them.
//!
//! Excludes: the fetches (`prefetch`), and programs that only read what they have listed (`trees`).

use super::bulk::NAMES_PER_BLOCK;
use crate::store::directory::Entry;
use crate::store::inode::Ino;
use cluster::watch;
use lru::LruCache;
use parking_lot::Mutex;
use sld::Mode;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use tokio::sync::Notify;

const VISITS_MAX: NonZeroUsize = NonZeroUsize::new(64).unwrap();
/// The prefetch reads at most this many names of a directory, and leaves larger ones alone.
pub(super) const NAMES_MAX: usize = 128 * 1024;
const FILES_MAX: usize = 2 * NAMES_MAX;
/// A visit begins anew when programs have used this many more files than the prefetch has listed.
const UNLISTED_MAX: usize = 2048;
/// A directory of up to this many blocks is cheap to read.
pub(super) const SMALL_BLOCKS: u64 = 8;
/// Visits and credit end after this time without a miss.
const PAUSE_NS: u64 = 3_000_000_000;
/// Without credit, the prefetch reads a directory only after this many misses in it.
const MISSES_MIN: u64 = 3;
/// Each miss earns the read of this many blocks of the directory.
const BLOCKS_PER_MISS: u64 = 4;
/// A thorough program uses at least this many files of a directory, and this share of them.
const THOROUGH_FILES: usize = 2;
const THOROUGH_PERCENT: usize = 75;
/// The number of tokens that a thorough program or a streak earns with each file.
const GAIN: usize = 2;
const CREDIT_MAX: usize = 512;
/// A window needs this many steps from a file to its neighbour.
const STREAK: usize = 3;
const WINDOW_MAX: usize = 256;
/// The shortest and the longest rest, in misses.
const REST_MIN: usize = 32;
const REST_MAX: usize = 64 * 1024;
/// The next rest is half as long after this many prefetched files have been used without a wait.
const FORGIVING_HITS: usize = 256;
/// The number of sibling directories that one miss prefetches.
const SUBDIRECTORIES_MAX: usize = 64;
/// The listing, the names and the inode numbers.
const ORDERS: usize = 3;

/// A value for each mode of tokens.
#[derive(Debug, Default)]
struct ByMode<T> {
    shared: T,
    exclusive: T,
}

impl<T> ByMode<T> {
    fn of(&self, mode: Mode) -> &T {
        match mode {
            Mode::Shared => &self.shared,
            Mode::Exclusive => &self.exclusive,
        }
    }

    fn of_mut(&mut self, mode: Mode) -> &mut T {
        match mode {
            Mode::Shared => &mut self.shared,
            Mode::Exclusive => &mut self.exclusive,
        }
    }
}

/// A program has had to wait for a file of a directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileMiss {
    pub(super) dir: Ino,
    pub(super) dir_blocks: u64,
    pub(super) file: Ino,
    pub(super) mode: Mode,
    /// False if the program waits for something else, such as the inode's block.
    pub(super) lacks_token: bool,
}

/// The next piece of work for the prefetch.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum VisitStep {
    /// Read this directory, and call [`Visits::listed`].
    List { dir: Ino, dir_blocks: u64 },
    /// Fetch these inodes with their tokens.
    Fetch(Vec<Ino>),
    /// Fetch up to `most` directories in `dir`, beginning behind the directory `after`.
    FetchSubdirectories { dir: Ino, after: Ino, most: usize },
}

/// The files that a directory had when the prefetch read it.
#[derive(Debug)]
struct Files {
    orders: [Vec<Ino>; ORDERS],
    /// The position of each file in each order.
    positions: BTreeMap<Ino, [usize; ORDERS]>,
}

impl Files {
    /// Takes the entries in the order of the listing.
    fn new(mut entries: Vec<Entry>) -> Files {
        let by_listing = Vec::from_iter(entries.iter().map(|entry| entry.ino));
        entries.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        let by_name = Vec::from_iter(entries.iter().map(|entry| entry.ino));
        let mut by_number = by_name.clone();
        by_number.sort_unstable();

        let orders = [by_listing, by_name, by_number];
        let mut positions = BTreeMap::<Ino, [usize; ORDERS]>::new();
        for (order, files) in orders.iter().enumerate() {
            for (position, file) in files.iter().enumerate() {
                positions.entry(*file).or_default()[order] = position;
            }
        }
        Files { orders, positions }
    }

    fn count(&self) -> usize {
        self.positions.len()
    }
}

/// What programs have done with a directory's files in one mode.
#[derive(Debug, Default)]
struct Progress {
    used: BTreeSet<Ino>,
    /// The prefetched files that no program has used yet.
    prefetched: BTreeSet<Ino>,
    misses: u64,
    /// Whether the prefetch has yet to answer the last miss.
    is_due: bool,
    /// The number of used files that have earned their credit.
    rewarded: usize,
    last: Option<Ino>,
    /// For each order, how many of the last files have followed their neighbour.
    streaks: [usize; ORDERS],
}

impl Progress {
    /// Notes a file, and returns the credit that it earns.
    fn use_file(&mut self, file: Ino, files: Option<&Files>) -> usize {
        if !self.used.insert(file) {
            return 0;
        }
        self.prefetched.remove(&file);
        let previous = self.last.replace(file);
        let Some(files) = files else {
            return 0;
        };

        let before = previous.and_then(|previous| files.positions.get(&previous));
        let step = before.zip(files.positions.get(&file));
        for (order, streak) in self.streaks.iter_mut().enumerate() {
            let follows = step.is_some_and(|(from, to)| from[order] + 1 == to[order]);
            *streak = if follows { *streak + 1 } else { 0 };
        }

        // Files that are younger than the listing say nothing about the share that was used.
        let used = self.used.len();
        let is_thorough = used >= THOROUGH_FILES && used * 100 >= files.count() * THOROUGH_PERCENT;
        if !is_thorough || !files.positions.contains_key(&file) {
            return 0;
        }
        let unrewarded = used - self.rewarded;
        self.rewarded = used;
        GAIN * unrewarded
    }

    /// The files behind the last one, as far as a streak has earned them.
    fn window<'a>(&self, files: &'a Files) -> &'a [Ino] {
        let Some(positions) = self.last.and_then(|last| files.positions.get(&last)) else {
            return &[];
        };
        let longest = (0..ORDERS).max_by_key(|order| self.streaks[*order]);
        let Some(order) = longest.filter(|order| self.streaks[*order] >= STREAK) else {
            return &[];
        };

        let rest = &files.orders[order][positions[order] + 1..];
        let length = WINDOW_MAX.min(GAIN * self.streaks[order]);
        &rest[..length.min(rest.len())]
    }

    /// Picks up to `most` of these files that are neither used nor prefetched.
    fn pick(&mut self, candidates: &[Ino], most: usize) -> Vec<Ino> {
        let is_new = |file: &Ino| !self.used.contains(file) && !self.prefetched.contains(file);
        let picked = Vec::from_iter(candidates.iter().copied().filter(is_new).take(most));
        self.prefetched.extend(&picked);
        picked
    }
}

#[derive(Debug, Default)]
struct Visit {
    dir_blocks: u64,
    /// The time of the last miss.
    at_ns: u64,
    files: Option<Files>,
    progress: ByMode<Progress>,
    /// Whether the directory's own exclusive token was prefetched, and is not used yet.
    is_prefetched: bool,
}

impl Visit {
    /// Whether the directory had this file when the prefetch read it.
    fn has(&self, file: Ino) -> bool {
        let files = self.files.as_ref();
        files.is_some_and(|files| files.positions.contains_key(&file))
    }

    fn file_count(&self) -> usize {
        self.files.as_ref().map_or(0, Files::count)
    }

    fn step(&mut self, dir: Ino, mode: Mode, credit: &mut Credit) -> Option<VisitStep> {
        let progress = self.progress.of_mut(mode);
        if !std::mem::take(&mut progress.is_due) || credit.is_resting() {
            return None;
        }

        let dir_blocks = self.dir_blocks;
        let Some(files) = &self.files else {
            let has_credit = credit.tokens > 0 && dir_blocks <= SMALL_BLOCKS;
            let has_paid = progress.misses >= MISSES_MIN.max(dir_blocks / BLOCKS_PER_MISS);
            return (has_credit || has_paid).then_some(VisitStep::List { dir, dir_blocks });
        };

        let mut picked = Vec::new();
        // Look-ups get their windows from `trees`.
        if mode == Mode::Exclusive {
            let window = progress.window(files);
            picked = progress.pick(window, WINDOW_MAX);
        }
        // In a larger directory, the program would not reach the prefetched files for long.
        if files.count() <= CREDIT_MAX {
            let others = progress.pick(&files.orders[0], credit.tokens);
            credit.tokens -= others.len();
            picked.extend(others);
        }
        (!picked.is_empty()).then_some(VisitStep::Fetch(picked))
    }
}

/// How much the prefetch may take in one mode.
#[derive(Debug, Default)]
struct Credit {
    /// The number of tokens that thorough programs have earned.
    tokens: usize,
    /// The time of the last miss.
    at_ns: u64,
    /// Whether prefetched tokens may still be on their way.
    is_fetching: bool,
    /// The number of misses until the rest ends.
    rest_left: usize,
    last_rest: usize,
    hits: usize,
    /// Whether a program has changed a directory after its files, and so has earned the next one.
    has_directory: bool,
    /// The number of such changes that earn nothing, because another node has taken a prefetched
    /// directory back.
    directory_rest_left: usize,
}

impl Credit {
    fn earn(&mut self, tokens: usize) {
        self.tokens = CREDIT_MAX.min(self.tokens + tokens);
    }

    fn is_resting(&self) -> bool {
        self.rest_left > 0
    }

    fn note_miss(&mut self, now_ns: u64) {
        if now_ns.saturating_sub(self.at_ns) > PAUSE_NS {
            *self = Credit::default();
        }
        self.at_ns = now_ns;
        self.rest_left = self.rest_left.saturating_sub(1);
    }

    fn note_hit(&mut self) {
        self.hits += 1;
        if self.hits.is_multiple_of(FORGIVING_HITS) {
            self.last_rest /= 2;
        }
    }

    fn rest(&mut self) {
        if !self.is_resting() {
            self.last_rest = (2 * self.last_rest).clamp(REST_MIN, REST_MAX);
            self.rest_left = self.last_rest;
        }
    }
}

#[derive(Debug)]
struct Table {
    /// By their directories.
    visits: LruCache<Ino, Visit>,
    credit: ByMode<Credit>,
    /// A due `FetchSubdirectories`.
    subdirectories: Option<VisitStep>,
}

impl Table {
    /// Ends the visits whose last miss is too long ago.
    fn expire(&mut self, now_ns: u64) {
        while let Some((_, oldest)) = self.visits.peek_lru()
            && now_ns.saturating_sub(oldest.at_ns) > PAUSE_NS
        {
            self.visits.pop_lru();
        }
    }
}

/// The visits on this node.
pub(crate) struct Visits {
    table: Mutex<Table>,
    /// Wakes `prefetch_visits`.
    is_due: ByMode<Notify>,
    /// Whether the prefetch has yet to answer a miss of an exclusive token. It changes only under
    /// the lock of the table.
    owes_exclusive: watch::Sender<bool>,
}

impl Default for Visits {
    fn default() -> Self {
        Visits {
            table: Mutex::new(Table {
                visits: LruCache::sparse(VISITS_MAX),
                credit: ByMode::default(),
                subdirectories: None,
            }),
            is_due: ByMode::default(),
            owes_exclusive: watch::Sender::new(false),
        }
    }
}

impl Visits {
    /// Notes that a program must wait for a file.
    pub(super) fn missed(&self, miss: FileMiss, now_ns: u64) {
        if miss.dir_blocks > NAMES_MAX as u64 / NAMES_PER_BLOCK {
            return;
        }

        let table = &mut *self.table.lock();
        table.expire(now_ns);
        // The wait for an exclusive token also holds up the look-ups of its file.
        let may_be_on_its_way =
            table.credit.of(miss.mode).is_fetching || table.credit.exclusive.is_fetching;
        let credit = table.credit.of_mut(miss.mode);
        credit.note_miss(now_ns);

        let visit = table.visits.get_or_insert_mut(miss.dir, Visit::default);
        if visit.progress.of(miss.mode).used.len() >= visit.file_count() + UNLISTED_MAX {
            *visit = Visit::default();
        }
        visit.dir_blocks = miss.dir_blocks;
        visit.at_ns = now_ns;

        let progress = visit.progress.of_mut(miss.mode);
        // A program has come back to an earlier file, so a new pass begins.
        if progress.used.contains(&miss.file) && progress.last != Some(miss.file) {
            *progress = Progress::default();
        }
        if !progress.used.contains(&miss.file) {
            progress.misses += 1;
        }
        if miss.lacks_token && !may_be_on_its_way && progress.prefetched.contains(&miss.file) {
            credit.rest();
        }
        progress.is_due = true;
        credit.earn(progress.use_file(miss.file, visit.files.as_ref()));
        if miss.mode == Mode::Exclusive {
            self.owes_exclusive.send_replace(true);
        }
        self.is_due.of(miss.mode).notify_one();
    }

    /// Waits until the exclusive tokens that the misses so far have earned are here.
    pub(super) async fn until_answered(&self) {
        let mut owes = self.owes_exclusive.subscribe();
        // The wait fails only without a sender, and `self` has that.
        let _ = owes.wait_for(|owes| !owes).await;
    }

    /// Whether the program that changes the files in `dir` has earned the exclusive token of `dir`
    /// itself. The caller must then ask for it.
    pub(super) fn claim_directory(&self, dir: Ino) -> bool {
        let table = &mut *self.table.lock();
        let credit = &mut table.credit.exclusive;
        let Some(visit) = table.visits.peek_mut(&dir) else {
            return false;
        };
        // In a larger directory, the program would not need that token for long.
        let is_near = visit.files.is_some() && visit.file_count() <= CREDIT_MAX;
        if !credit.has_directory || credit.is_resting() || !is_near || visit.is_prefetched {
            return false;
        }

        credit.has_directory = false;
        visit.is_prefetched = true;
        true
    }

    /// Notes that the change of a directory's attributes must wait for its token.
    pub(super) fn missed_directory_change(&self, dir: Ino) {
        let table = &mut *self.table.lock();
        let visit = table.visits.peek(&dir);
        if visit.is_some_and(|visit| visit.is_prefetched) {
            table.credit.exclusive.directory_rest_left = REST_MIN;
        }
    }

    /// Notes that a program changes the attributes of a directory, with or without a wait.
    pub(super) fn changed_directory(&self, dir: Ino) {
        let table = &mut *self.table.lock();
        let credit = &mut table.credit.exclusive;
        if let Some(visit) = table.visits.peek_mut(&dir)
            && !visit.progress.exclusive.used.is_empty()
        {
            visit.is_prefetched = false;
            credit.has_directory = credit.directory_rest_left == 0;
            credit.directory_rest_left = credit.directory_rest_left.saturating_sub(1);
        }
    }

    /// Notes that a program has used a file, with or without a wait.
    pub(super) fn used(&self, dir: Ino, file: Ino, mode: Mode) {
        let table = &mut *self.table.lock();
        if let Some(visit) = table.visits.peek_mut(&dir)
            && visit.has(file)
        {
            let progress = visit.progress.of_mut(mode);
            let credit = table.credit.of_mut(mode);
            if progress.prefetched.contains(&file) {
                credit.note_hit();
            }
            credit.earn(progress.use_file(file, visit.files.as_ref()));
        }
    }

    /// Notes that a look-up must wait for the directory `missed` in `dir`. A thorough program will
    /// probably visit its siblings too.
    pub(super) fn missed_directory(&self, dir: Ino, missed: Ino, now_ns: u64) {
        let table = &mut *self.table.lock();
        let credit = &mut table.credit.shared;
        credit.note_miss(now_ns);
        let most = credit.tokens.min(SUBDIRECTORIES_MAX);
        if most > 0 && !credit.is_resting() {
            table.subdirectories = Some(VisitStep::FetchSubdirectories {
                dir,
                after: missed,
                most,
            });
            self.is_due.shared.notify_one();
        }
    }

    /// Pays for a `FetchSubdirectories` that has fetched this many. The search alone costs one.
    pub(super) fn fetched_subdirectories(&self, count: usize) {
        let credit = &mut self.table.lock().credit.shared;
        credit.tokens = credit.tokens.saturating_sub(count.max(1));
    }

    /// Call this before a removal takes its directory's token. `tar x` has waited for the look-up
    /// of its first file, and would now wait for the directory, and only then for the files.
    pub(super) fn will_remove_in(&self, dir: Ino, now_ns: impl FnOnce() -> u64) {
        let table = &mut *self.table.lock();
        let credit = &mut table.credit.exclusive;
        if credit.tokens > 0
            && let Some(visit) = table.visits.peek_mut(&dir)
            && visit.progress.exclusive.used.is_empty()
        {
            credit.note_miss(now_ns());
            visit.progress.exclusive.is_due = true;
            self.is_due.exclusive.notify_one();
        }
    }

    /// The files of a directory whose exclusive tokens were prefetched, and that no program has
    /// changed since.
    pub(super) fn unchanged_in(&self, dir: Ino) -> Vec<Ino> {
        let table = self.table.lock();
        let Some(visit) = table.visits.peek(&dir) else {
            return Vec::new();
        };
        let prefetched = visit.progress.exclusive.prefetched.iter();
        prefetched.copied().take(CREDIT_MAX).collect()
    }

    /// Takes the result of [`VisitStep::List`]: the entries of the files, in their order.
    pub(super) fn listed(&self, dir: Ino, entries: Vec<Entry>, mode: Mode) {
        let files = Files::new(entries);
        let visits = &mut self.table.lock().visits;
        let Some(visit) = visits.peek_mut(&dir) else {
            return;
        };
        visit.files = Some(files);
        visit.progress.of_mut(mode).is_due = true;

        let counts = visits.iter().map(|(_, visit)| visit.file_count());
        let mut total: usize = counts.sum();
        while total > FILES_MAX
            && let Some((_, oldest)) = visits.pop_lru()
        {
            total -= oldest.file_count();
        }
    }

    /// Begins a rest, because a step has failed or has taken too long.
    pub(super) fn back_off(&self, mode: Mode) {
        self.table.lock().credit.of_mut(mode).rest();
    }

    /// The last step in this mode must have ended.
    fn try_step(&self, mode: Mode) -> Option<VisitStep> {
        let table = &mut *self.table.lock();
        if mode == Mode::Shared && table.subdirectories.is_some() {
            return table.subdirectories.take();
        }

        let credit = table.credit.of_mut(mode);
        let mut visits = table.visits.iter_mut();
        let step = visits.find_map(|(dir, visit)| visit.step(*dir, mode, credit));
        credit.is_fetching = matches!(step, Some(VisitStep::Fetch(_)));
        if mode == Mode::Exclusive && step.is_none() {
            self.owes_exclusive.send_replace(false);
        }
        step
    }

    pub(super) async fn step(&self, mode: Mode) -> VisitStep {
        loop {
            match self.try_step(mode) {
                Some(step) => return step,
                None => self.is_due.of(mode).notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::inode::FileKind;

    /// The names sort against the numbers, and the listing follows neither.
    fn entries(dir: u64, count: u64) -> Vec<Entry> {
        let entry = |place: u64| {
            let number = place * 37 % count;
            Entry {
                ino: Ino(dir * 100_000 + number),
                generation: 1,
                seq: 1,
                kind: FileKind::File,
                flagged: false,
                slot: 0,
                name: format!("{:06}", count - number).into(),
            }
        };
        (0..count).map(entry).collect()
    }

    /// A node whose program changes files in directories of one size.
    #[derive(Default)]
    struct Node {
        visits: Visits,
        now_ns: u64,
        misses: usize,
        /// The prefetched files that the program has left alone.
        spared: BTreeSet<Ino>,
        /// Another node reads this file of each directory all the time.
        busy_number: Option<u64>,
        taken_back: usize,
    }

    impl Node {
        fn change(&mut self, dir: u64, count: u64, numbers: impl Iterator<Item = u64>) {
            let mode = Mode::Exclusive;
            for number in numbers {
                let miss = FileMiss {
                    dir: Ino(dir),
                    dir_blocks: count / NAMES_PER_BLOCK,
                    file: Ino(dir * 100_000 + number),
                    mode,
                    lacks_token: true,
                };
                let is_prefetched = self.spared.remove(&miss.file);
                let is_taken_back = is_prefetched && self.busy_number == Some(number);
                self.taken_back += usize::from(is_taken_back);
                if !is_prefetched || is_taken_back {
                    self.misses += 1;
                    self.visits.missed(miss, self.now_ns);
                }
                while let Some(step) = self.visits.try_step(mode) {
                    if let VisitStep::Fetch(files) = step {
                        self.spared.extend(files);
                    } else {
                        self.visits.listed(miss.dir, entries(dir, count), mode);
                    }
                }
                self.visits.used(miss.dir, miss.file, mode);
            }
        }

        /// Changes all 20 files of each directory, in none of the known orders.
        fn change_all(&mut self, dirs: std::ops::Range<u64>) {
            for dir in dirs {
                self.change(dir, 20, (0..20).map(|step| step * 7 % 20));
            }
        }
    }

    #[test]
    fn thorough_programs_miss_once_in_each_directory() {
        let mut node = Node::default();
        node.change_all(1..2);
        node.misses = 0;
        node.change_all(2..102);
        assert_eq!((node.misses, node.spared.len()), (100, 0));
    }

    #[test]
    fn known_orders_get_windows_in_large_directories() {
        const COUNT: u64 = 5000;
        let orders: [fn(u64) -> u64; ORDERS] = [
            |step| step * 37 % COUNT,
            |step| COUNT - 1 - step,
            |step| step,
        ];
        for order in orders {
            let mut node = Node::default();
            node.change(1, COUNT, (0..COUNT).map(order));
            assert!(node.misses <= 80, "{}", node.misses);
            assert!(node.spared.is_empty());
        }
    }

    #[test]
    fn choosy_programs_take_no_further_tokens() {
        for (count, stride) in [(20, 2), (100, 10), (5000, 10)] {
            let mut node = Node::default();
            for dir in 1..10 {
                node.change(dir, count, (0..count).step_by(stride));
            }
            assert!(node.spared.is_empty(), "one in {stride} of {count}");
        }
    }

    #[test]
    fn old_credit_is_spent_only_once() {
        let mut node = Node::default();
        node.change_all(1..100);
        for dir in 100..1000 {
            node.change(dir, 20, 0..1);
        }
        assert!(node.spared.len() <= CREDIT_MAX, "{}", node.spared.len());
    }

    #[test]
    fn a_pause_ends_the_credit() {
        let mut node = Node::default();
        node.change_all(1..10);
        node.now_ns += 2 * PAUSE_NS;
        node.change(10, 20, 0..1);
        assert!(node.spared.is_empty());
    }

    #[test]
    fn each_changed_directory_earns_the_next() {
        let mut node = Node::default();
        let mut claims = |dir: u64, changes_it: bool, is_taken_back: bool| {
            node.change_all(dir..dir + 1);
            let is_claimed = node.visits.claim_directory(Ino(dir));
            if is_taken_back {
                node.visits.missed_directory_change(Ino(dir));
            }
            if changes_it {
                node.visits.changed_directory(Ino(dir));
            }
            is_claimed
        };

        assert!(!claims(1, true, false));
        assert!(claims(2, false, false));
        assert!(!claims(3, true, false), "the program has left 2 alone");
        assert!(claims(4, true, true));

        let rest = (5..100).take_while(|dir| !claims(*dir, true, false));
        assert_eq!(rest.count(), REST_MIN);
    }

    #[test]
    fn a_busy_reader_loses_few_tokens_early() {
        let mut node = Node {
            busy_number: Some(13),
            ..Node::default()
        };
        node.change_all(1..1000);
        assert!((1..=12).contains(&node.taken_back), "{}", node.taken_back);

        // The prefetch comes back when the reader has gone.
        node.busy_number = None;
        node.change_all(1000..3000);
        node.misses = 0;
        node.change_all(3000..3100);
        assert_eq!(node.misses, 100);
    }
}
