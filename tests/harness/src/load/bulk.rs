//! The loads that move much data: scattered overwrites of large files, and files that make the pool
//! grow and shrink.
//!
//! Each page names the write that it came from. So a reader can tell an old page from a new one,
//! and both from a foreign one.

use super::{Shared, dir};
use cluster::prng::Prng;
use oracle::op::pattern;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

const PAGE: usize = 4096;
/// The size of each write.
const PIECE: usize = 1 << 20;
/// The alignment of a buffer from the allocator.
const ALIGNMENT: usize = 16;
/// The pieces of one file in the pool.
const FILE_PIECES: u64 = 16;
/// How many pieces another node reads after each `fsync` of a large file.
const SAMPLES: usize = 8;
/// How long the pool's files stay away, so that a trim finds the space empty.
const EMPTY_TIME: Duration = Duration::from_secs(5);
/// The name of the calls that may take long while their node writes data back.
pub(super) const LONG_CALL: &str = "fsync of a large file";

/// A page of a write. Number 0 stands for no write.
fn page(number: u32, offset: u64) -> Vec<u8> {
    if number == 0 {
        vec![0; PAGE]
    } else {
        [
            &number.to_le_bytes()[..],
            &pattern(number, offset, PAGE - 4),
        ]
        .concat()
    }
}

fn piece(number: u32, place: u64) -> Vec<u8> {
    (0..PIECE)
        .step_by(PAGE)
        .map(|at| page(number, place * PIECE as u64 + at as u64))
        .collect::<Vec<_>>()
        .concat()
}

/// Whether a page begins with the newest of these writes, and ends with older ones.
///
/// A piece's buffer touches 257 pages, so the kernel sends its last bytes in a second request. A
/// fault can undo only that one.
fn has_older_end(bytes: &[u8], offset: u64, numbers: RangeInclusive<u32>) -> bool {
    let matched = numbers.rev().fold(0, |matched, number| {
        let own = page(number, offset);
        let pairs = bytes[matched..]
            .chunks(ALIGNMENT)
            .zip(own[matched..].chunks(ALIGNMENT));
        matched + ALIGNMENT * pairs.take_while(|(found, own)| found == own).count()
    });
    matched == PAGE
}

/// The first page of a piece that comes from none of these writes, with the number that it shows.
fn wrong_page(bytes: &[u8], place: u64, numbers: &RangeInclusive<u32>) -> Option<(u64, u32)> {
    (place * PIECE as u64..)
        .step_by(PAGE)
        .zip(bytes.chunks(PAGE))
        .find_map(|(offset, bytes)| {
            let number = bytes
                .first_chunk()
                .map_or(0, |head| u32::from_le_bytes(*head));
            let is_last = (offset + PAGE as u64).is_multiple_of(PIECE as u64);
            let is_intact = || {
                bytes == page(number, offset)
                    || is_last && has_older_end(bytes, offset, *numbers.start()..=number)
            };
            (!numbers.contains(&number) || !is_intact()).then_some((offset, number))
        })
}

/// A large file. For each piece, it lists the writes from the last acknowledged one to the last
/// attempted one.
pub(super) struct Large(Vec<RangeInclusive<u32>>);

impl Large {
    /// Creates the large file of a node.
    pub(super) fn create(mount: &std::path::Path, node: usize, mib: u64) -> io::Result<Large> {
        let file = File::create(dir(mount, node).join("large"))?;
        nix::fcntl::fallocate(
            &file,
            nix::fcntl::FallocateFlags::empty(),
            0,
            (mib * PIECE as u64).cast_signed(),
        )?;
        file.sync_all()?;
        File::open(dir(mount, node))?.sync_all()?;
        Ok(Large((0..mib).map(|_| 0..=0).collect()))
    }
}

/// The acknowledged files in the pool, each with the number of its write.
#[derive(Default)]
pub(super) struct Pool {
    files: Vec<u32>,
    is_shrinking: bool,
}

impl Shared {
    /// The next node in turn that is not away.
    pub(super) fn next_node(&self, node: usize) -> usize {
        let count = self.nodes.len();
        let mut following = (node..node + count).map(|before| before % count + 1);
        following
            .find(|next| !self.is_away(*next))
            .expect("the load has a node")
    }

    /// Reads pieces of a file on a node, and compares each with the writes that it may come from.
    fn check_pieces(
        &self,
        node: usize,
        name: &str,
        pieces: impl Iterator<Item = (u64, RangeInclusive<u32>)>,
    ) -> io::Result<()> {
        let lost = |what: String| self.complain(&self.losses, &format!("n{node}: {name} {what}"));
        let file = self.call(node, "open", || {
            match File::open(self.nodes[node - 1].mount.join(name)) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                opened => opened.map(Some),
            }
        })?;
        let Some(file) = file else {
            lost("is lost".into());
            return Ok(());
        };

        let mut bytes = vec![0; PIECE];
        for (place, numbers) in pieces {
            let is_whole = self.call(node, "read of a large file", || {
                match file.read_exact_at(&mut bytes, place * PIECE as u64) {
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
                    read => read.map(|()| true),
                }
            })?;
            if !is_whole {
                lost(format!("ends before MiB {}", place + 1));
            } else if let Some((offset, found)) = wrong_page(&bytes, place, &numbers) {
                lost(format!(
                    "has a wrong page at {offset}, apparently from write {found} instead of \
                     {numbers:?}"
                ));
            }
        }

        Ok(())
    }

    /// Overwrites up to half of a node's large file in random places, and makes that durable.
    /// Another node reads samples.
    pub(super) fn scatter(&self, node: usize, rng: &mut Prng) -> io::Result<()> {
        let Large(pieces) = &mut *self.large[node - 1].lock();
        let name = format!("load/n{node}/large");
        let size = pieces.len() as u64;
        let number = self.next_write();
        let places: Vec<u64> = (0..=rng.below(size.div_ceil(2)))
            .map(|_| rng.below(size))
            .collect();
        let file = self.call(node, "open", || {
            File::options()
                .write(true)
                .open(self.nodes[node - 1].mount.join(&name))
        })?;

        for place in &places {
            let known = &mut pieces[*place as usize];
            let bytes = piece(number, *place);
            *known = *known.start()..=number;
            self.call(node, "overwrite", || {
                file.write_all_at(&bytes, place * PIECE as u64)
            })?;
        }

        self.call(node, LONG_CALL, || file.sync_all())?;
        for place in &places {
            pieces[*place as usize] = number..=number;
        }

        let samples = (0..SAMPLES)
            .map(|_| rng.below(size))
            .map(|place| (place, pieces[place as usize].clone()));
        self.check_pieces(self.next_node(node), &name, samples)
    }

    /// Adds one file to the pool, until it holds `mib`. Then it verifies and removes one file,
    /// until none is left.
    pub(super) fn breathe(&self, mib: u64) -> io::Result<()> {
        let mut pool = self.pool.lock();
        if pool.is_shrinking {
            let Some(at) = pool.files.len().checked_sub(1) else {
                pool.is_shrinking = false;
                std::thread::sleep(EMPTY_TIME);
                return Ok(());
            };
            self.check_pool_file(at, pool.files[at])?;
            pool.files.pop();
            let (node, path) = self.pool_file(at);
            return self.call(node, "removal", || fs::remove_file(path));
        }

        let (node, path) = self.pool_file(pool.files.len());
        let number = self.next_write();
        let file = self.call(node, "create", || File::create(&path))?;
        for place in 0..FILE_PIECES {
            let bytes = piece(number, place);
            self.call(node, "append", || {
                file.write_all_at(&bytes, place * PIECE as u64)
            })?;
        }

        self.call(node, LONG_CALL, || file.sync_all())?;
        self.call(node, "fsync of the directory", || {
            File::open(path.with_file_name(""))?.sync_all()
        })?;
        pool.files.push(number);
        pool.is_shrinking = pool.files.len() as u64 * FILE_PIECES >= mib;
        Ok(())
    }

    /// The node that writes a file of the pool, and the file's path there.
    fn pool_file(&self, at: usize) -> (usize, PathBuf) {
        let node = self.next_node(at);
        (
            node,
            self.nodes[node - 1].mount.join(format!("load/pool-{at}")),
        )
    }

    fn check_pool_file(&self, at: usize, number: u32) -> io::Result<()> {
        let reader = self.next_node(self.pool_file(at).0);
        self.check_pieces(
            reader,
            &format!("load/pool-{at}"),
            (0..FILE_PIECES).map(|place| (place, number..=number)),
        )
    }

    /// Reads all large files and all files of the pool. Returns their number.
    pub(super) fn check_bulk(&self) -> u64 {
        // `call` has already reported the errors.
        for (node, large) in (1..).zip(&self.large) {
            let _ = self.check_pieces(
                self.next_node(node),
                &format!("load/n{node}/large"),
                (0..).zip(large.lock().0.clone()),
            );
        }

        let pool = self.pool.lock();
        for (at, number) in pool.files.iter().enumerate() {
            drop(self.check_pool_file(at, *number));
        }
        (self.large.len() + pool.files.len()) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_foreign_pages_are_found() {
        let mut bytes = piece(5, 2);
        bytes[PAGE..2 * PAGE].copy_from_slice(&piece(4, 2)[PAGE..2 * PAGE]);
        assert_eq!(
            wrong_page(&bytes, 2, &(4..=5)),
            None,
            "an unfinished write may arrive in part"
        );
        assert_eq!(
            wrong_page(&bytes, 2, &(5..=5)),
            Some(((2 * PIECE + PAGE) as u64, 4))
        );
        assert_eq!(wrong_page(&bytes, 3, &(4..=5)), Some((3 * PIECE as u64, 5)));
        assert_eq!(
            wrong_page(&piece(0, 1), 1, &(1..=5)),
            Some((PIECE as u64, 0))
        );
    }

    #[test]
    fn a_split_write_may_lose_its_end() {
        let is_right = |first, at, rest, numbers| {
            wrong_page(
                &[&piece(first, 2)[..at], &piece(rest, 2)[at..]].concat(),
                2,
                &numbers,
            )
            .is_none()
        };
        assert!(is_right(6, PIECE - 16, 4, 4..=7));
        assert!(
            !is_right(6, PIECE - 16, 4, 5..=7),
            "the end of an acknowledged write is lost"
        );
        assert!(
            !is_right(4, PIECE - 16, 6, 4..=7),
            "the second request has overtaken the first"
        );
        assert!(
            !is_right(6, PIECE - PAGE - 16, 4, 4..=7),
            "the kernel splits only the last page"
        );
    }
}
