//! Writes the steps of a stream: those that take a copy to a snapshot and mend what it lacks, or
//! those that compare it with one.
//!
//! A stream of changes passes the changed directories three times:
//! 1. It names all that changes in the older snapshot, from the leaves up.
//! 2. It gives the new names, from the top down.
//! 3. It gives bytes and attributes, from the leaves up.
//!
//! Invariant: an inode that the source cannot read stops nothing. `Unreadable` replaces exactly one
//! step, so positions stay valid.

use super::changes::{
    Change, Located, Name, Pair, Piece, Precautions, Scope, Side, TOP, Version, Which, data_bytes,
};
use super::record::{Encoder, Facts, NewInode};
use super::step::{
    self, CHUNK_BYTES, Comparison, Entry, Fate, Header, Lacks, Purpose, StreamStep, Was, Way,
};
use crate::error::{FsError, Result};
use crate::ops::{FileSystem, Flags, xattr};
use crate::snapshot::REQUEST_INODES;
use crate::store::inode::{FileKind, Ino, Inode};
use crate::store::transaction::Source;
use crate::upkeep::check::Progress;
use bytes::Bytes;
use cluster::config::Snapshot;
use cluster::{BLOCK_SIZE, BoxFuture};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::mpsc;

/// An inode counts as this many bytes in the progress.
const INODE_BYTES: u64 = BLOCK_SIZE as u64;
/// The sender passes its frames on when it has this many bytes.
const BATCH_BYTES: usize = 128 << 10;
/// It also passes them on after this much work. Checksums are small, and a receiver gives up on a
/// silent source.
const BATCH_WORK: u64 = 16 << 20;
/// The reason for a name that leads nowhere.
const LOST_INODE: &str = "the snapshot has lost its inode";

/// Takes the bytes of a stream.
pub type Sink = mpsc::Sender<Vec<u8>>;

/// The stream that a caller wants.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The sender fills in `answers`, `plan` and `bytes`.
    pub header: Header,
    /// The lacks that the target has reported.
    pub lacks: Lacks,
    /// The number of steps that the receiver has already.
    pub skipped: u64,
    /// How the stream protects the target's files.
    pub precautions: Precautions,
}

struct Writer<'a> {
    sink: &'a Sink,
    encoder: Encoder,
    way: Way,
    skipped: u64,
    /// The work so far, at the last batch, and in all.
    done: u64,
    passed: u64,
    total: u64,
    progress: Progress<'a>,
    /// Whether some step was `Unreadable`.
    has_gaps: bool,
}

fn entry_of(name: &Name, ino: Ino) -> Entry {
    Entry {
        name: name.name.clone(),
        number: ino.0,
    }
}

/// Separates damage, which concerns one inode, from the errors that end a stream. A name without an
/// inode is damage too.
fn readable<T>(result: Result<T>) -> Result<std::result::Result<T, String>> {
    match result {
        Err(FsError::Stale) => Ok(Err(LOST_INODE.into())),
        Err(error) if error.is_damage() => Ok(Err(error.to_string())),
        result => result.map(Ok),
    }
}

fn chunks(piece: &Piece) -> impl Iterator<Item = (u64, u64)> + use<> {
    let end = piece.bytes.end;
    piece
        .bytes
        .clone()
        .step_by(CHUNK_BYTES as usize)
        .map(move |at| (at, CHUNK_BYTES.min(end - at)))
}

/// Reads the inodes of the next steps in one request.
async fn preload(side: &Side<'_>, inodes: Vec<Ino>) {
    side.view
        .disk()
        .preload(&Vec::from_iter(
            inodes
                .iter()
                .filter(|ino| **ino != TOP)
                .map(|ino| ino.block()),
        ))
        .await;
}

async fn new_inode(view: &FileSystem, inode: &Inode) -> Result<NewInode> {
    let kind = inode.kind();
    let target = if kind == FileKind::Symlink {
        view.read_link(inode.ino).await?
    } else {
        Bytes::new()
    };
    Ok(NewInode {
        kind,
        rdev: inode.rdev,
        target,
    })
}

async fn facts_of(view: &FileSystem, inode: &Inode) -> Result<Facts> {
    let xattrs = xattr::all(Source::disk(view.disk()), inode).await?;

    // The pattern names every field, so that a new one does not compile until somebody has decided
    // whether the second site needs it.
    let Inode {
        size,
        mode,
        uid,
        gid,
        atime,
        mtime,
        // These travel as `Flags` and as extended attributes.
        flags: _,
        attributes_inline: _,
        attribute_block: _,
        // Other records carry the device number, the contents and the names.
        rdev: _,
        body: _,
        parents: _,
        names: _,
        overflow: _,
        // The receiver's file system has its own values for these.
        ino: _,
        generation: _,
        blocks: _,
        ctime: _,
        btime: _,
        data_version: _,
        subdirs: _,
        links: _,
        age: _,
        project: _,
        spare: _,
    } = *inode;
    Ok(Facts {
        size,
        mode: mode & 0o7777,
        uid,
        gid,
        atime,
        mtime,
        flags: Flags::of(inode),
        xattrs,
    })
}

async fn was(side: &Side<'_>, ino: Ino, lacks: &Lacks) -> Result<Was> {
    let inode = side
        .view
        .inode(if ino == TOP { side.top } else { ino })
        .await?;
    let Facts {
        size,
        mtime,
        uid,
        gid,
        flags,
        xattrs,
        ..
    } = facts_of(&side.view, &inode).await?;

    let stamp = lacks
        .get(&ino.0)
        .is_none_or(|lack| lack.is_whole)
        .then_some((size, mtime));
    Ok(Was {
        kind: inode.kind(),
        stamp,
        rights: Some((uid, gid, step::sum_of_extras(flags, xattrs.iter()))),
    })
}

/// The old names of an inode, each with its fate.
fn fates(change: &Change) -> Vec<(&Name, Fate)> {
    if change.is_whole || change.names.to.is_empty() {
        let fate = if change.keeps_old {
            Fate::Aside
        } else {
            Fate::Ends
        };
        return change.names.from.iter().map(|name| (name, fate)).collect();
    }

    let gone = BTreeSet::from_iter(change.only_in(Which::From));
    let mut is_wanted = change.only_in(Which::To).next().is_some();
    let fate = |name| match (
        gone.contains(name),
        (gone.is_empty() || gone.contains(name)) && std::mem::take(&mut is_wanted),
    ) {
        (true, true) => (name, Fate::Waits),
        (true, false) => (name, Fate::Goes),
        (false, true) => (name, Fate::Shares),
        (false, false) => (name, Fate::Stays),
    };
    change.names.from.iter().map(fate).collect()
}

impl Writer<'_> {
    /// Counts the next step if the receiver has it.
    fn skips(&mut self) -> bool {
        let skips = self.skipped > 0;
        self.skipped -= u64::from(skips);
        skips
    }

    async fn add(&mut self, step: StreamStep) -> Result<()> {
        if self.skips() {
            return Ok(());
        }

        for step in self.way.tell() {
            self.encoder.add(&step);
        }
        self.has_gaps |= matches!(step, StreamStep::Unreadable(..));
        if !self.encoder.add(&step) {
            self.has_gaps = true;
            self.encoder.add(&StreamStep::Unreadable(
                step.entry().cloned().unwrap_or_default(),
                "its attributes are too large".into(),
            ));
        }

        if self.encoder.bytes.len() >= BATCH_BYTES
            || self.done - self.passed >= BATCH_WORK
            || step == StreamStep::End
        {
            self.passed = self.done;
            self.sink
                .send(std::mem::take(&mut self.encoder.bytes))
                .await
                .map_err(|_| FsError::Interrupted)?;
        }

        Ok(())
    }

    /// Adds a step, or the news that the source cannot read what it needs.
    async fn add_if_readable(&mut self, entry: &Entry, step: Result<StreamStep>) -> Result<()> {
        self.add(readable(step)?.unwrap_or_else(|why| StreamStep::Unreadable(entry.clone(), why)))
            .await
    }

    fn advance(&mut self, bytes: u64) {
        self.done += bytes;
        (self.progress)(
            "sending",
            self.done,
            if self.total == 0 {
                0
            } else {
                self.total.max(self.done)
            },
        );
    }

    /// Goes to a directory that the side has located. It climbs only to the first one that is on
    /// the way already.
    fn go(&mut self, side: &Side<'_>, mut dir: Ino) {
        let mut below = Vec::new();
        let mut depth = 0;
        while let Some(Located { name, depth: own }) = side.located(dir) {
            if self
                .way
                .dirs
                .get(own - 1)
                .is_some_and(|entry| entry.number == dir.0)
            {
                depth = *own;
                break;
            }
            below.push(entry_of(name, dir));
            dir = name.dir;
        }

        self.way.truncate(depth);
        self.way.dirs.extend(below.into_iter().rev());
    }

    /// Sends the bytes of an inode, or only their checksums.
    async fn bytes(
        &mut self,
        view: &FileSystem,
        entry: &Entry,
        pieces: &[Piece],
        as_sums: bool,
    ) -> Result<()> {
        for piece in pieces {
            if piece.is_hole {
                self.add(StreamStep::Punch(
                    entry.clone(),
                    piece.bytes.start,
                    piece.bytes.end - piece.bytes.start,
                ))
                .await?;
                continue;
            }
            for (at, len) in chunks(piece) {
                self.advance(len);
                if !self.skips() {
                    let data = view
                        .read_unnoticed(Ino(entry.number), at, len as u32)
                        .await
                        .map(|data| data.contiguous());
                    let step = |data: bytes::Bytes| {
                        if as_sums {
                            StreamStep::Sum(at, len, step::sum(&data))
                        } else {
                            StreamStep::Write(entry.clone(), at, data)
                        }
                    };
                    self.add_if_readable(entry, data.map(step)).await?;
                }
            }
        }
        Ok(())
    }

    async fn facts(&mut self, side: &Side<'_>, entry: &Entry) -> Result<()> {
        let ino = if entry.number == step::TOP {
            side.top
        } else {
            Ino(entry.number)
        };
        let facts = async { facts_of(&side.view, &side.view.inode(ino).await?).await }.await;
        self.advance(INODE_BYTES);
        self.add_if_readable(
            entry,
            facts.map(|facts| StreamStep::Facts(entry.clone(), facts)),
        )
        .await
    }

    /// Sends or describes one name of a tree. `known` has the inodes with several names. Returns
    /// whether it is a directory.
    async fn visit(
        &mut self,
        side: &Side<'_>,
        entry: &Entry,
        known: &mut BTreeSet<Ino>,
        how: Option<Comparison>,
    ) -> Result<bool> {
        let view = &*side.view;
        let ino = if entry.number == step::TOP {
            side.top
        } else {
            Ino(entry.number)
        };
        let needs_bytes = !known.contains(&ino) && how.is_none_or(|how| how.is_thorough);
        let read = async {
            let inode = view.inode(ino).await?;
            inode.require_repaired()?;
            let runs = if needs_bytes {
                side.runs(&inode).await?
            } else {
                Vec::new()
            };
            let facts = if how.is_some() {
                Some(facts_of(view, &inode).await?)
            } else {
                None
            };
            Ok((new_inode(view, &inode).await?, inode, runs, facts))
        };

        let (new, inode, runs, facts): (NewInode, Inode, _, _) =
            match readable(Box::pin(read).await)? {
                Ok(all) => all,
                Err(why) => {
                    return self
                        .add(StreamStep::Unreadable(entry.clone(), why))
                        .await
                        .map(|()| false);
                }
            };
        let has_links = inode.links > 1 && !inode.is_directory();
        let is_first = !has_links || known.insert(ino);
        self.add(match facts {
            Some(facts) => StreamStep::Has(entry.clone(), new, facts, has_links),
            None if is_first => StreamStep::Make(entry.clone(), new, inode.size, !has_links),
            None => StreamStep::Put(entry.clone(), false),
        })
        .await?;

        if needs_bytes {
            let version = Version {
                inode: &inode,
                runs: &runs,
            };
            self.bytes(view, entry, &version.pieces(), how.is_some())
                .await?;
        }

        if how.is_some() {
            self.advance(INODE_BYTES);
        } else if is_first && !inode.is_directory() {
            self.facts(side, entry).await?;
        }
        Ok(inode.is_directory())
    }

    /// Sends or describes all below an entry of the present directory. Its memory grows with the
    /// depth and the hard links.
    async fn tree(
        &mut self,
        side: &Side<'_>,
        top: Entry,
        known: &mut BTreeSet<Ino>,
        how: Option<Comparison>,
    ) -> Result<()> {
        // Each directory has the depth of the one above, and the cookie of its next entries.
        let mut pending = vec![(top, self.way.dirs.len(), Some(0))];
        while let Some((dir, depth, cookie)) = pending.pop() {
            let is_top = dir.number == step::TOP;
            if is_top {
                self.way.truncate(0)
            } else {
                self.way.enter(depth, &dir)
            }

            let Some(cookie) = cookie else {
                if how.is_some() {
                    self.add(StreamStep::Listed).await?;
                } else {
                    self.way.truncate(depth);
                    self.facts(side, &dir).await?;
                }
                continue;
            };

            let (entries, next) = match readable(
                side.list(if is_top { side.top } else { Ino(dir.number) }, cookie)
                    .await,
            )? {
                Ok(listed) => listed,
                Err(why) => {
                    self.way.truncate(depth);
                    self.add(StreamStep::Unreadable(dir, why)).await?;
                    continue;
                }
            };
            pending.push((dir, depth, next));
            preload(side, entries.iter().map(|entry| entry.ino).collect()).await;

            for entry in entries {
                let entry = Entry {
                    name: entry.name,
                    number: entry.ino.0,
                };
                if Box::pin(self.visit(side, &entry, known, how)).await? {
                    pending.push((entry, self.way.dirs.len(), Some(0)));
                }
            }
        }

        Ok(())
    }

    async fn compare(&mut self, side: &mut Side<'_>, lacks: &Lacks, how: Comparison) -> Result<()> {
        let mut known = BTreeSet::new();
        let is_doubted = |number| lacks.get(&number).is_some_and(|lack| lack.is_doubted);
        if how.is_thorough || is_doubted(step::TOP) {
            self.visit(side, &Entry::default(), &mut known, Some(how))
                .await?;
            return self
                .tree(side, Entry::default(), &mut known, Some(how))
                .await;
        }

        for dir in Vec::from_iter(
            lacks
                .keys()
                .filter(|number| is_doubted(**number))
                .map(|number| Ino(*number)),
        ) {
            let _ = readable(side.locate(dir).await)?;
            let Some(Located { name, .. }) = side.located(dir) else {
                continue;
            };
            self.go(side, name.dir);
            if !self.way.dirs.iter().any(|above| is_doubted(above.number)) {
                self.tree(side, entry_of(name, dir), &mut known, Some(how))
                    .await?;
            }
        }

        Ok(())
    }

    async fn departures(
        &mut self,
        side: &Side<'_>,
        changes: &[Change],
        lacks: &Lacks,
    ) -> Result<()> {
        let order = side.order();
        let mut all = Vec::new();
        for change in changes {
            let named = fates(change).into_iter().enumerate();
            all.extend(named.map(|(at, (name, fate))| {
                (
                    name.dir,
                    entry_of(name, change.ino),
                    fate,
                    at == 0,
                    change.is_lost,
                )
            }));
        }

        for (dir, lack) in lacks
            .iter()
            .filter(|(dir, _)| order.contains_key(&Ino(**dir)))
        {
            let entries = lack.surplus.iter().map(|name| Entry {
                name: name.clone(),
                number: step::TOP,
            });
            all.extend(entries.map(|entry| (Ino(*dir), entry, Fate::Aside, false, true)));
        }

        all.push((TOP, Entry::default(), Fate::Stays, true, false));
        all.sort_by_key(|(dir, ..)| Reverse(order.get(dir)));
        for some in all.chunks(REQUEST_INODES) {
            preload(
                side,
                some.iter()
                    .map(|(_, entry, ..)| Ino(entry.number))
                    .collect(),
            )
            .await;
            for (dir, entry, fate, is_first, is_unknown) in some {
                self.go(side, *dir);
                let was = if *is_unknown {
                    None
                } else {
                    readable(was(side, Ino(entry.number), lacks).await)?.ok()
                };
                let was = was.map(|was| Was {
                    stamp: was.stamp.filter(|_| *fate != Fate::Aside),
                    rights: was.rights.filter(|_| *is_first),
                    ..was
                });
                self.add(StreamStep::Old(entry.clone(), was, *fate)).await?;
            }
        }

        // The directories of the newer snapshot can have other names.
        self.way.truncate(0);
        Ok(())
    }

    async fn arrivals(
        &mut self,
        side: &Side<'_>,
        changes: &[Change],
        damaged: &BTreeMap<Ino, String>,
    ) -> Result<()> {
        let mut all = Vec::from_iter(
            changes
                .iter()
                .flat_map(|change| change.only_in(Which::To).map(move |name| (name, change))),
        );
        let order = side.order();
        let mut left = BTreeMap::<Ino, usize>::new();
        let mut made = BTreeSet::new();

        all.sort_by_key(|(name, _)| order.get(&name.dir));
        for (_, change) in all.iter().filter(|(_, change)| !change.is_lost) {
            *left.entry(change.ino).or_default() += 1;
        }
        for some in all.chunks(REQUEST_INODES) {
            preload(side, some.iter().map(|(_, change)| change.ino).collect()).await;
            for (name, change) in some {
                self.go(side, name.dir);
                let entry = entry_of(name, change.ino);
                if change.is_lost {
                    let why = damaged.get(&change.ino).map_or(LOST_INODE, String::as_str);
                    self.add(StreamStep::Unreadable(entry, why.into())).await?;
                    continue;
                }

                let left = left.entry(change.ino).or_insert(1);
                *left -= 1;

                let is_last = *left == 0;
                if !change.is_new() || !made.insert(change.ino) {
                    self.add(StreamStep::Put(entry, is_last)).await?;
                    continue;
                }

                let make = async {
                    let inode = side.view.inode(change.ino).await?;
                    Ok(StreamStep::Make(
                        entry.clone(),
                        new_inode(&side.view, &inode).await?,
                        inode.size,
                        is_last,
                    ))
                };
                self.add_if_readable(&entry, Box::pin(make).await).await?;
            }
        }

        self.add(StreamStep::Named).await
    }

    async fn contents(&mut self, side: &Side<'_>, changes: &[Change]) -> Result<()> {
        let order = side.order();
        let mut all = Vec::from_iter(changes.iter().filter(|change| !change.names.to.is_empty()));
        all.sort_by_key(|change| Reverse(order.get(&change.names.to[0].dir)));
        for some in all.chunks(REQUEST_INODES) {
            preload(side, some.iter().map(|change| change.ino).collect()).await;
            for change in some {
                let name = &change.names.to[0];
                self.go(side, name.dir);
                let entry = entry_of(name, change.ino);
                self.bytes(&side.view, &entry, &change.pieces, false)
                    .await?;
                self.facts(side, &entry).await?;
            }
        }

        self.way.truncate(0);
        self.facts(side, &Entry::default()).await
    }

    async fn changes(&mut self, pair: &Pair<'_>, changes: &[Change], lacks: &Lacks) -> Result<()> {
        Box::pin(self.departures(&pair.sides.from, changes, lacks)).await?;
        Box::pin(self.arrivals(&pair.sides.to, changes, &pair.damaged)).await?;
        self.way.truncate(0);
        for (ino, why) in &pair.damaged {
            self.add(StreamStep::Unreadable(
                Entry {
                    number: ino.0,
                    ..Entry::default()
                },
                why.clone(),
            ))
            .await?;
        }

        Box::pin(self.contents(&pair.sides.to, changes)).await
    }
}

/// Adds up the changes in a header.
fn announce(header: &mut Header, pair: &Pair<'_>, changes: &[Change]) {
    header.plan = step::sum_of(&Vec::from_iter(pair.damaged.keys().map(|ino| ino.0)));
    for change in changes {
        let counts = (
            change.ino.0,
            change.names.from.len(),
            change.names.to.len(),
            change.pieces.len(),
            change.is_whole,
        );
        header.plan = step::sum_of(&(header.plan, counts, data_bytes(&change.pieces)));
        header.bytes[usize::from(!change.is_new())] += data_bytes(&change.pieces);
    }
}

impl FileSystem {
    /// The work of a whole stream, or 0 if nobody knows it.
    async fn size_of(&self, scope: &Scope) -> Result<u64> {
        if !scope.dir.0.is_empty() {
            return Ok(0);
        }
        Ok(self
            .disk()
            .usage()
            .await
            .map(|usage| (usage.blocks - usage.free - usage.free_away) * INODE_BYTES)?)
    }

    /// Writes a stream from one snapshot, or from nothing, to another. A comparison needs only the
    /// second one. Returns whether the stream reports something as unreadable.
    ///
    /// # Errors
    /// `Interrupted` if the sink closes; `Invalid` if the stream has fewer steps than the receiver;
    /// those of `diff`.
    pub fn send_steps<'a>(
        &'a self,
        (from, to): (Option<&'a Snapshot>, &'a Snapshot),
        scope: &'a Scope,
        Request {
            header,
            lacks,
            skipped,
            precautions,
        }: &'a Request,
        sink: &'a Sink,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let how = if let Purpose::Compare(how) = header.purpose {
                Some(how)
            } else {
                None
            };
            let mut begin = Header {
                answers: step::sum_of(lacks),
                ..header.clone()
            };
            let mut changed = None;

            if let Some(from) = from.filter(|_| how.is_none()) {
                let mut pair = Pair::open(self, from, to, scope).await?;
                let changes = pair.changes_for(header, lacks, *precautions, progress);
                let changes = Box::pin(changes).await?;
                announce(&mut begin, &pair, &changes);
                changed = Some((pair, changes));
            }

            let total = match &changed {
                Some((_, changes)) => {
                    begin.bytes.iter().sum::<u64>() + changes.len() as u64 * INODE_BYTES
                }
                None => self.size_of(scope).await?,
            };
            let mut encoder = Encoder::of_version(2);
            encoder.add(&StreamStep::Begin(Box::new(begin), *skipped));

            let mut writer = Writer {
                sink,
                encoder,
                way: Way::default(),
                skipped: *skipped,
                done: 0,
                passed: 0,
                total,
                progress,
                has_gaps: false,
            };

            if let Some((pair, changes)) = &changed {
                Box::pin(writer.changes(pair, changes, lacks)).await?;
            } else {
                let mut side = Side::open(self, to, scope).await?;
                side.leave_out(&header.exclude[1]).await?;
                match how {
                    Some(how) => Box::pin(writer.compare(&mut side, lacks, how)).await?,
                    None => {
                        Box::pin(writer.tree(&side, Entry::default(), &mut BTreeSet::new(), None))
                            .await?
                    }
                }
            }

            if writer.skipped > 0 {
                return Err(FsError::Invalid(
                    "the position lies beyond the end of the stream",
                ));
            }

            self.require_snapshots(&Vec::from_iter(
                from.into_iter().chain([to]).map(|snapshot| snapshot.number),
            ))?;
            writer.add(StreamStep::End).await?;
            Ok(writer.has_gaps)
        })
    }
}
