//! Runs that meet damaged blocks and repairs, at the source or at the target.
//!
//! One rule judges them: a whole copy equals the source, an incomplete one names what it lacks, and
//! no last good version goes unasked.

use super::*;
use crate::Ino;
use crate::planted::{self, Bug};
use crate::store::inode::MENDED;
use crate::testing::losses::{KINDS, lose, lose_any};
use crate::testing::workload::Listing as Tree;
use crate::transfer::Keeping;
use cluster::BlockNo;
use sld::{Kind, Tag};

const PAGE: u64 = cluster::BLOCK_SIZE as u64;
/// A file with this many scattered pages has several nodes in its tree and in its archive.
const PAGES: u64 = 240;

fn page(version: u8, number: u64) -> Vec<u8> {
    [version, number as u8].repeat(PAGE as usize / 2)
}

fn long_name(number: u64) -> String {
    format!("mail/{number:0>200}")
}

/// The contents of all regular files below a directory.
fn contents_below(dir: &Path) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    for entry in dir.read_dir().unwrap().map(io::Result::unwrap) {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            all.extend(contents_below(&entry.path()));
        } else if kind.is_file() {
            all.push(std::fs::read(entry.path()).unwrap());
        }
    }
    all
}

impl Sites {
    fn blocks_of(&self, ino: Ino, kind: Kind) -> Vec<(BlockNo, Tag)> {
        let image = self.f.disk.image().into_iter();
        let mut blocks = Vec::from_iter(image.map(|(block, (tag, _))| (block, tag)));
        blocks.retain(|(_, tag)| (tag.owner, tag.kind) == (ino.0, kind));
        blocks.sort_by_key(|(_, tag)| tag.offset);
        blocks
    }

    /// Damages the last block of a kind that an inode has.
    fn lose_last(&self, ino: Ino, kind: Kind) {
        let (block, tag) = self.blocks_of(ino, kind).pop().unwrap();
        lose(&self.f.fs, block, Some(tag));
    }

    async fn write_pages(&self, file: Ino, version: u8) {
        for number in 0..PAGES {
            let bytes = page(version, number);
            self.f
                .write_at(file, 2 * number * PAGE, &bytes)
                .await
                .unwrap();
        }
    }

    /// Like `run`, but also does what a replication does if the source has lost the base.
    async fn run_despite_damage(&mut self) {
        let can_open = async |sites: &Sites, snapshot: &Snapshot| {
            let view = sites.f.fs.as_of(snapshot);
            view.intact_directory(&sites.scope.dir).await.is_ok()
        };
        if !can_open(self, self.last.as_ref().unwrap()).await {
            self.last = Some(self.f.snap());
            self.send(REPAIR).await;
            self.precautions.keeping = Keeping::Differing;
        }
        self.run().await;
        self.precautions.keeping = Keeping::Remade;
    }

    fn read(&self, path: &str) -> Option<Vec<u8>> {
        let at = self.at(path.trim_start_matches('/'));
        let is_file = at.symlink_metadata().is_ok_and(|found| found.is_file());
        is_file.then(|| std::fs::read(at).unwrap())
    }

    fn open_target(&self) -> Target<'static> {
        Target::open(&self.sandbox.copy(), NO_SYNC).unwrap()
    }

    /// Whether the target has a file with these contents anywhere.
    fn keeps(&self, contents: &[u8]) -> bool {
        let all = contents_below(&self.sandbox.copy());
        all.iter().any(|own| own == contents)
    }

    fn is_whole(&self) -> bool {
        self.state().tally.lacks.is_empty()
    }

    /// Applies the rule. `old` is what the copy had, and `new` what the source had before the loss.
    async fn judge(&self, old: &Tree, new: &Tree, case: &str) {
        let source = Tree::of_readable(&self.f.fs.as_of(self.last.as_ref().unwrap())).await;
        let lacks = self.state().tally.lacks;
        let notes = Vec::from_iter(lacks.values().filter_map(|lack| lack.note.as_ref()));
        let is_named = |path: &str, ino: Ino| {
            let covers = |note: &&Note| Path::new(path).starts_with(&note.path);
            let is_in_lacking = |(above, (found, ..)): (&String, &(crate::Attributes, _, _))| {
                Path::new(path).starts_with(above) && lacks.contains_key(&found.ino.0)
            };
            lacks.contains_key(&ino.0)
                || notes.iter().any(covers)
                || new.0.iter().any(is_in_lacking)
        };

        for (path, ino, contents) in source.files() {
            let has_arrived = self.read(path).is_some_and(|own| own == *contents);
            assert!(has_arrived || is_named(path, ino), "{case}: {path} differs");
        }
        if self.is_whole() {
            let copy = of_directory(&self.sandbox.copy(), self.sandbox.rights());
            for path in copy.keys().filter(|path| !path.0.is_empty()) {
                let path = format!("/{}", String::from_utf8_lossy(&path.0));
                let is_known = source.0.contains_key(&path) || new.0.contains_key(&path);
                assert!(is_known, "{case}: {path} is surplus");
            }
        }

        let kept = contents_below(&self.sandbox.copy());
        let is_kept = |contents: &bytes::Bytes| kept.iter().any(|own| own == contents);
        for (path, ino, contents) in new.files() {
            if is_kept(contents) || source.files().any(|(.., own)| own == contents) {
                continue;
            }

            // The source has lost this version, so the one before it is the last good one.
            let is_gone = |ino: Ino| new.files().all(|(_, other, _)| other != ino);
            let same = old.files().find(|(_, other, _)| *other == ino);
            let replaced = old
                .files()
                .find(|(at, other, _)| *at == path && is_gone(*other));
            if let Some((.., before)) = same.or(replaced) {
                assert!(
                    is_kept(before),
                    "{case}: {path} has lost its last good version"
                );
            }
            let has_name = self.read(path).is_some();
            let is_stale = has_name && !source.0.contains_key(path);
            assert!(!is_stale || is_named(path, ino), "{case}: {path} is stale");
        }
    }

    /// Fills the source with blocks of each kind, and sends them. Returns a database.
    async fn fill_for_damage(&mut self, random: &mut Prng) -> Ino {
        self.f.churn(random, 40, Rights::default(), &[]).await;
        self.f.make_at("mail", NewNode::Directory).await;
        for number in 0..30 {
            self.write(&long_name(number), &page(9, number)).await;
        }
        let database = self.write("database", b"").await;
        self.write_pages(database, 1).await;
        self.run().await;
        database
    }

    /// Changes pages in place, saves files by renames, and then works at random.
    async fn work_for_damage(&self, database: Ino, random: &mut Prng) {
        self.write_pages(database, 2).await;
        for number in (0..30).step_by(3) {
            self.write("draft", &page(10, number).repeat(2)).await;
            let name = long_name(number);
            self.f.move_to("draft", &name, RenameFlags::Replace).await;
        }
        self.f.churn(random, 25, Rights::default(), &[]).await;
    }
}

/// Loses a block before a run or in the middle of one, and runs before and after its repair.
async fn lose_at_the_source(seed: u64, purpose: Purpose) {
    let kind = KINDS[seed as usize % KINDS.len()];
    let mut sites = Sites::new().await;
    let random = &mut Prng::new(seed);
    let database = sites.fill_for_damage(random).await;
    let old = Tree::of(&sites.f.fs).await.unwrap();
    sites.work_for_damage(database, random).await;
    let new = Tree::of(&sites.f.fs).await.unwrap();

    sites.purpose = purpose;
    let is_during_run = random.below(3) == 0;
    let to = sites.f.snap();
    if is_during_run {
        let stream = sites.stream(&to, Purpose::Stage, 0).await;
        let cut = random.below(stream.len() as u64) as usize;
        sites.sandbox.receive(&stream[..cut]).unwrap_err();
    }

    let (lost, tag) = lose_any(&sites.f.fs, kind, random);
    let case = format!("seed {seed}, {tag:?}, {lost:?}");
    let has_root = lost.span.first() != sites.f.fs.root().block();
    let base = sites.f.fs.as_of(sites.last.as_ref().unwrap());
    if has_root && is_during_run && base.intact_directory(&sites.scope.dir).await.is_ok() {
        let stream = sites.stream(&to, Purpose::Stage, 0).await;
        sites.sandbox.receive(&stream).unwrap();
        sites.last = Some(to);
    }
    if has_root && random.below(3) > 0 {
        for _ in 0..2 {
            sites.run_despite_damage().await;
            sites.judge(&old, &new, &case).await;
        }
    }

    sites.f.fs.repair_all().await.unwrap();
    let case = format!("{case}, repaired");
    for _ in 0..2 {
        sites.run_despite_damage().await;
        sites.judge(&old, &new, &case).await;
    }
    sites.send(REPAIR).await;
    sites.run().await;
    sites.judge(&old, &new, &case).await;

    // Lost contents outlast a repair.
    let is_readable = Tree::of(&sites.f.fs).await.is_ok();
    assert!(sites.is_whole() || !is_readable, "{case}");
}

#[tokio::test]
async fn random_losses_spare_the_last_good_version() {
    for seed in seeds(21) {
        lose_at_the_source(seed, Purpose::Stage).await;
    }
}

#[tokio::test]
async fn random_losses_spare_a_copy_in_place() {
    for seed in seeds(14) {
        lose_at_the_source(seed, Purpose::InPlace).await;
    }
}

/// Nothing has read the bad sector before, and it lies behind the other changes of its file.
#[tokio::test]
async fn streams_in_place_overwrite_nothing_unread() {
    let mut sites = Sites::new().await;
    let file = sites.write("database", b"").await;
    sites.write_pages(file, 1).await;
    sites.run().await;
    let old = sites.read("database");

    sites.write_pages(file, 2).await;
    sites.write("new", b"text").await;
    sites.lose_last(file, Kind::Data);
    sites.send(Purpose::InPlace).await;
    assert!(sites.read("database") == old);
    assert_eq!(sites.read("new"), Some(b"text".into()));
    assert_eq!(sites.state().unreadable(), 1);
}

/// The source has lost a file that only the copy has, and a dropped stream has left another one.
#[tokio::test]
async fn only_force_empties_a_torn_copy() {
    for is_forced in [false, true] {
        let mut sites = Sites::new().await;
        sites.write("lost", b"text").await;
        sites.run().await;
        sites.write("half", &page(1, 0)).await;
        let stream = sites.stream(&sites.f.snap(), Purpose::InPlace, 0).await;
        let cut = &stream[..stream.len() - 1];
        sites.sandbox.receive(cut).unwrap_err();
        sites.open_target().drop_run().unwrap();

        sites.f.unlink(b"lost").await;
        sites.f.unlink(b"half").await;
        sites.last = None;
        sites.send(REPAIR).await;
        let to = sites.f.snap();
        let stream = sites.stream(&to, Purpose::InPlace, 0).await;
        let mut target = sites.open_target();
        target.may_skip = is_forced;
        receive(&mut target, &stream).unwrap();
        drop(target);

        sites.last = Some(to);
        sites.assert_whole("the torn copy").await;
        assert_eq!(sites.keeps(b"text"), !is_forced);
        assert_eq!(sites.keeps(&page(1, 0)), !is_forced);
    }
}

/// The receiver dies at each step of a rename, and its stream never continues.
#[tokio::test]
async fn a_dropped_rename_loses_no_tree() {
    let mut has_waited = false;
    for calls in 0.. {
        let mut sites = Sites::new().await;
        sites.f.make_at("old", NewNode::Directory).await;
        sites.write("old/letter", b"text").await;
        sites.run().await;
        sites.f.move_to("old", "new", RenameFlags::Replace).await;
        let stream = sites.stream(&sites.f.snap(), Purpose::InPlace, 0).await;

        CALLS_LEFT.set(Some(calls));
        let attempt = std::panic::AssertUnwindSafe(|| sites.sandbox.receive(&stream));
        let lived = std::panic::catch_unwind(attempt);
        CALLS_LEFT.set(None);
        if let Ok(received) = lived {
            received.unwrap();
            break;
        }

        has_waited |= !sites.at("old").exists() && !sites.at("new").exists();
        sites.open_target().drop_run().unwrap();
        assert!(sites.keeps(b"text"), "after {calls} calls");
    }
    assert!(has_waited);
}

/// The file with the state has other bytes, has lost its end, or cannot be read.
#[tokio::test]
async fn a_damaged_state_costs_no_file() {
    for bytes in [Some(&[0; 300][..]), Some(b"{\"current\":"), None] {
        let mut sites = Sites::new().await;
        let edited = sites.write("edited", b"old").await;
        sites.write("removed", b"text").await;
        sites.write("same", &page(1, 0)).await;
        sites.run().await;
        sites.f.write_at(edited, 0, b"new").await.unwrap();
        sites.f.unlink(b"removed").await;

        let state = sites.at(OWN_DIRECTORY).join(STATE);
        match bytes {
            Some(bytes) => std::fs::write(state, bytes).unwrap(),
            None => {
                // The link keeps a later state from getting the same inode number.
                std::fs::hard_link(&state, sites.at(OWN_DIRECTORY).join("link")).unwrap();
                FAULT.set(Some(Fault::BadSector(state.metadata().unwrap().ino())));
            }
        }
        let stream = sites.stream(&sites.f.snap(), Purpose::Stage, 0).await;
        let refusal = sites.sandbox.receive(&stream).unwrap_err().to_string();
        assert!(refusal.contains("verify --repair"), "{refusal}");

        sites.last = None;
        sites.send(REPAIR).await;
        sites.run().await;
        FAULT.set(None);
        sites.assert_whole("the damaged state").await;
        assert!(sites.keeps(b"old") && sites.keeps(b"text"));
        assert_eq!(sites.state().tally.moved_aside, 2);
    }
}

/// A file of the copy has a bad sector, or the target fails for some calls.
#[tokio::test]
async fn random_faults_of_the_target_stop_nothing() {
    for seed in seeds(6) {
        let mut sites = Sites::new().await;
        let random = &mut Prng::new(seed);
        let case = format!("seed {seed}");
        let database = sites.fill_for_damage(random).await;
        let victim = sites.at("database").metadata().unwrap().ino();
        sites.work_for_damage(database, random).await;

        let purpose = [Purpose::Stage, Purpose::InPlace, REPAIR][seed as usize % 3];
        if seed % 2 == 0 {
            FAULT.set(Some(Fault::BadSector(victim)));
            sites.send(purpose).await;
        } else {
            let compared = sites.last.clone().filter(|_| purpose == REPAIR);
            let to = compared.unwrap_or_else(|| sites.f.snap());
            let stream = sites.stream(&to, purpose, 0).await;
            let (mut decoder, beginning) = Decoder::begin(&stream[..]).unwrap();
            let mut target = Target::open(&sites.sandbox.copy(), NO_SYNC).unwrap();

            FAULT.set(Some(Fault::Outage(1 + random.below(4) as u32)));
            let taken = target.take(&mut decoder, &beginning).map(drop);
            let ended = taken.and_then(|()| target.commit());
            let error = ended.and_then(|()| complete(&mut target)).unwrap_err();
            assert_eq!(error.errno(), Some(Errno::IO), "{case}");

            FAULT.set(None);
            if target.state.has_arrived() {
                complete(&mut target).unwrap();
            } else {
                receive(&mut target, &stream).unwrap();
            }
            sites.last = Some(to);
        }

        sites.run().await;
        let moved_aside = sites.state().tally.moved_aside;
        assert_eq!(moved_aside == 0, seed % 2 == 1, "{case}: {moved_aside}");
        sites.assert_whole(&case).await;
        FAULT.set(None);
    }
}

/// A program heals a file with a write, or a repair drops a leaf of its archive.
async fn hide_changes() {
    for loses_archive in [false, true] {
        let mut sites = Sites::new().await;
        let file = sites.write("database", b"").await;
        sites.write_pages(file, 1).await;
        sites.run().await;
        let old = Tree::of(&sites.f.fs).await.unwrap();

        if !loses_archive {
            sites.lose_last(file, Kind::Data);
        }
        sites.write_pages(file, 2).await;
        if loses_archive {
            sites.lose_last(file, Kind::Archive);
            sites.f.fs.repair_all().await.unwrap();
        }

        let new = Tree::of(&sites.f.fs).await.unwrap();
        sites.run().await;
        sites.judge(&old, &new, "hidden changes").await;
        assert!(sites.is_whole() && sites.state().tally.moved_aside == 0);
    }
}

#[test]
fn lost_records_hide_no_change() {
    let bugs = [Bug::LostBlockIsUnchanged, Bug::RepairLeavesNoMark];
    planted::require_found(&bugs, hide_changes);
}

/// A program saves a file by a rename, and the new version is damaged.
async fn lose_a_successor() {
    for (kind, purpose) in [
        (Kind::Data, Purpose::Stage),
        (Kind::Inode, Purpose::Stage),
        (Kind::Data, Purpose::InPlace),
    ] {
        let mut sites = Sites::new().await;
        sites.write("thesis", &page(1, 0)).await;
        sites.write("removed", b"text").await;
        sites.run().await;

        let draft = sites.write("draft", &page(2, 0).repeat(3)).await;
        sites
            .f
            .move_to("draft", "thesis", RenameFlags::Replace)
            .await;
        sites.f.unlink(b"removed").await;
        sites.lose_last(draft, kind);
        for _ in 0..2 {
            sites.send(purpose).await;
            assert_eq!(sites.read("thesis"), Some(page(1, 0)));
            assert_eq!(sites.read("removed"), None);
            let note = sites.state().tally.lacks[&draft.0].note.clone();
            assert_eq!(note.unwrap().path, "/thesis");
        }
    }
}

#[test]
fn an_unreadable_successor_replaces_nothing() {
    planted::require_found(&[Bug::UnreadableSuccessorReplaces], lose_a_successor);
}

/// The source goes back to an older page without a trace, as in a revert.
async fn repair_after_a_loss() {
    for keeping in [Keeping::Differing, Keeping::Nothing] {
        let mut sites = Sites::new().await;
        let file = sites.write("database", &page(2, 0).repeat(3)).await;
        sites.run().await;
        let old = Tree::of(&sites.f.fs).await.unwrap();

        let (block, tag) = sites.blocks_of(file, Kind::Data)[1];
        sites.f.disk.overwrite(block, tag, page(1, 0).into());
        sites.last = Some(sites.f.snap());
        sites.send(REPAIR).await;
        sites.precautions.keeping = keeping;
        sites.run().await;

        sites.assert_whole("the repair").await;
        if keeping == Keeping::Nothing {
            assert_eq!(sites.state().tally.moved_aside, 0);
        } else {
            sites.judge(&old, &old, "the repair").await;
        }
    }
}

#[test]
fn repairs_after_losses_keep_the_old_files() {
    planted::require_found(&[Bug::RemadeFileIsRemoved], repair_after_a_loss);
}

#[tokio::test]
async fn accepted_older_blocks_overwrite_nothing() {
    let mut sites = Sites::new().await;
    let file = sites.write("database", &page(2, 0).repeat(3)).await;
    sites.run().await;
    let old = Tree::of(&sites.f.fs).await.unwrap();

    let (block, tag) = sites.blocks_of(file, Kind::Data)[1];
    sites.f.disk.overwrite(block, tag, page(1, 0).into());
    sites.f.fs.forget_newer(&[block]).await.unwrap();
    sites.run().await;
    sites.judge(&old, &old, "the older block").await;
    sites.assert_whole("the older block").await;
}

/// The directory leaves its parent, which is removed. Then its inode is damaged.
#[tokio::test]
async fn a_removed_directory_takes_no_unknown_files() {
    let mut sites = Sites::new().await;
    sites.f.make_at("inbox", NewNode::Directory).await;
    let dir = sites.f.make_at("inbox/2026", NewNode::Directory).await;
    sites.write("inbox/2026/letter", b"text").await;
    sites.run().await;

    sites
        .f
        .move_to("inbox/2026", "2026", RenameFlags::Replace)
        .await;
    let fs = &sites.f.fs;
    fs.rmdir(&Caller::default(), fs.root(), b"inbox")
        .await
        .unwrap();
    sites.lose_last(dir, Kind::Inode);
    sites.run().await;
    assert!(contents_below(&sites.sandbox.copy()).contains(&b"text".to_vec()));
    assert!(!sites.is_whole());
}

#[tokio::test]
async fn a_directory_under_repair_is_unreadable() {
    let mut sites = Sites::new().await;
    let dir = sites.f.make_at("mail", NewNode::Directory).await;
    sites.write("mail/letter", b"text").await;
    sites.run().await;
    let base = sites.last.clone().unwrap();

    // The repair stops as soon as it has replaced the directory by an empty one.
    sites.lose_last(dir, Kind::Inode);
    let fs = sites.f.fs.clone();
    let is_untouched = || {
        let (_, block) = &fs.memory().image()[&dir.block()];
        crate::Inode::flags_in(block) & MENDED == 0
    };
    let quiet = &mut |_: &str, _, _| {};
    let repair = fs.repair(fs.report().await, &is_untouched, quiet);
    assert_eq!(repair.await.unwrap_err(), FsError::Again);

    sites.run().await;
    assert!(sites.read("mail/letter").is_some() && !sites.is_whole());
    let lines = fs.diff(&base, sites.last.as_ref().unwrap(), &sites.scope, quiet);
    assert_eq!(lines.await.unwrap(), [Difference::Unreadable(path("mail"))]);

    fs.repair_all().await.unwrap();
    sites.run().await;
    sites.assert_whole("the repaired directory").await;
}
