//! The files of the mode `services`. Each start of a service begins a *term*, which appends to a
//! file of its own.
//!
//! - A term looks up the sizes of its predecessors' files, which is no use of them. None of these
//!   files may ever grow again.
//! - Each node also overwrites a file outside of any service. That file may go back only after a
//!   return without proof.

use super::Planted;
use super::snapshots::within;
use super::supervisors::Floor;
use super::taps::Taps;
use super::world::{FS_NAME, World};
use fs::ops::data::{At, Payload};
use fs::{Author, Caller, FileSystem, FsError, Ino, NewNode};
use node::Node;
use parking_lot::Mutex;
use sld::{CommitMark, Forfeit, ObjectId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// The pause between two writes of a program. It is shorter than a lease, so a node that is cut off
/// has unwritten changes.
const PAUSE: Duration = Duration::from_millis(600);

/// A service's name, and the number of its start.
type Term = (String, u64);

pub(super) struct Terms {
    floor: Arc<Mutex<Floor>>,
    taps: Arc<Mutex<Taps>>,
    marks_calls: bool,
    /// The file of each node's other program.
    plain: Vec<Ino>,
    /// All terms, each with the size at which a successor has seen its file.
    sizes: Mutex<BTreeMap<Term, Option<u64>>>,
    has_ended: AtomicBool,
}

/// Refuses the calls of a program that no longer runs, as a mount does.
struct Program {
    floor: Arc<Mutex<Floor>>,
    node: usize,
    term: Term,
    object: Ino,
}

impl Author for Program {
    fn object(&self) -> ObjectId {
        self.object.object()
    }

    fn may_commit(&self) -> bool {
        self.floor.lock().running(self.node).contains(&self.term)
    }

    fn committed(&self, _objects: &[ObjectId], _mark: CommitMark) {}

    fn replaces(&self, _ino: Ino, _generation: u64) {}
}

fn name_of((service, start): &Term) -> String {
    format!("{service}-{start}")
}

async fn size_of(fs: &FileSystem, term: &Term) -> fs::Result<u64> {
    match fs.lookup(fs.root(), name_of(term).as_bytes()).await {
        Err(FsError::NotFound) => Ok(0),
        found => found.map(|file| file.size),
    }
}

impl Terms {
    pub(super) async fn new(world: &World, floor: Arc<Mutex<Floor>>) -> Result<Arc<Terms>, String> {
        let fs = world.fs(0).ok_or("n1 is down")?;
        let mut plain = Vec::new();
        for node in 1..=world.len() {
            let made = fs
                .make(
                    &Caller::default(),
                    fs.root(),
                    format!("n{node}").as_bytes(),
                    NewNode::File,
                    0o644,
                )
                .await;
            plain.push(made.map_err(|e| e.to_string())?.ino);
        }

        fs.sync().await.map_err(|e| e.to_string())?;
        let taps = world.taps.clone();
        let marks_calls = world.planted != Some(Planted::UnmarkedServices);
        Ok(Arc::new(Terms {
            floor,
            taps,
            marks_calls,
            plain,
            sizes: Mutex::default(),
            has_ended: false.into(),
        }))
    }

    /// Starts the programs of a daemon.
    pub(super) fn start(self: &Arc<Self>, node: &Arc<Node>) {
        let terms = self.clone();
        let running = node.clone();
        node.spawn(async move {
            let Ok((_, fs)) = Box::pin(running.mounts.filesystem(FS_NAME)).await else {
                return;
            };
            let index = running.cluster().local().0 as usize - 1;
            tokio::join!(biased; terms.serve(&fs, index), terms.overwrite(&fs, index));
        });
    }

    async fn pause(&self) -> bool {
        sleep(PAUSE).await;
        !self.has_ended.load(Ordering::Relaxed)
    }

    async fn serve(&self, fs: &FileSystem, node: usize) {
        let mut files = BTreeMap::new();
        while self.pause().await {
            let running = self.floor.lock().running(node);
            for term in running {
                // The faults excuse each error.
                let _ = self.append(fs, node, term, &mut files).await;
            }
        }
    }

    async fn append(
        &self,
        fs: &FileSystem,
        node: usize,
        term: Term,
        files: &mut BTreeMap<Term, Ino>,
    ) -> fs::Result<()> {
        let call = |object| {
            let fs = fs.for_call(None);
            let call = fs.call().expect("it is for a call");
            call.set_author(Program {
                floor: self.floor.clone(),
                node,
                term: term.clone(),
                object,
            });
            if self.marks_calls {
                call.set_of_service();
            }
            fs
        };

        if let Some(file) = files.get(&term).copied() {
            return call(file)
                .write(file, At::End, Payload::new(0, b"more"), false)
                .await
                .map(drop);
        }

        self.sizes.lock().entry(term.clone()).or_default();
        let is_unseen = |(old, size): (&Term, &Option<u64>)| {
            (old.0 == term.0 && old.1 < term.1 && size.is_none()).then(|| old.clone())
        };
        let predecessors = Vec::from_iter(self.sizes.lock().iter().filter_map(is_unseen));
        for old in predecessors {
            let size = size_of(fs, &old).await?;
            self.sizes
                .lock()
                .entry(old)
                .or_default()
                .get_or_insert(size);
        }

        let file = call(fs.root())
            .make(
                &Caller::default(),
                fs.root(),
                name_of(&term).as_bytes(),
                NewNode::File,
                0o644,
            )
            .await?
            .ino;
        fs.fsync(file, false).await?;
        files.insert(term, file);
        Ok(())
    }

    async fn overwrite(&self, fs: &FileSystem, node: usize) {
        let file = self.plain[node];
        for number in 0_u64.. {
            let known = self.taps.lock().returns.len();
            let written = fs
                .write(
                    file,
                    At::Offset(0),
                    Payload::new(0, &number.to_le_bytes()),
                    false,
                )
                .await;
            if !self.pause().await {
                return;
            }

            let read = fs
                .read(file, 0, 8)
                .await
                .map(|bytes| bytes.contiguous().to_vec());
            let is_kept = written.is_ok()
                && read
                    .as_ref()
                    .is_ok_and(|bytes| *bytes == number.to_le_bytes());
            let is_excused = |why: &Forfeit| matches!(why, Forfeit::NoProof | Forfeit::Stalled);
            let returns = self.taps.lock().returns[known..].to_vec();

            if !is_kept
                && !returns.iter().any(|(who, report)| {
                    who.0 as usize == node + 1 && report.why.iter().any(is_excused)
                })
            {
                let what = format!(
                    "n{} has lost write {number} of a program beside the services: {written:?}, \
                     {read:?}, {returns:?}",
                    node + 1
                );
                self.floor.lock().violation.get_or_insert(what);
            }
        }
    }

    /// Ends the programs, and checks the files of all ended terms.
    pub(super) async fn end(&self, world: &mut World) -> Result<(), String> {
        self.has_ended.store(true, Ordering::Relaxed);
        world.returned().await?;
        let fs = world.fs(0).ok_or("n1 is down")?;
        let sizes = self.sizes.lock().clone();
        for (term, seen) in sizes
            .into_iter()
            .filter_map(|(term, size)| Some((term, size?)))
        {
            let size = within("a look-up", size_of(&fs, &term))
                .await?
                .map_err(|e| e.to_string())?;
            if size > seen {
                return Err(format!(
                    "the file of term {term:?} has grown from {seen} to {size} bytes after its \
                     successor had begun"
                ));
            }
            world.cover("ended term");
        }

        Ok(())
    }
}
