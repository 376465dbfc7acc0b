//! The jobs in which three nodes share the contents of files.

use super::stamped;
use super::team::{NODES, Program, Team, verify};
use crate::jobs::{BLOCK, Figure, PIECE, random};
use crate::meters::DISK_READS;
use rustix::fs::{FlockOperation, flock, fstat};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const LINE: usize = 200;

/// Reads from an offset up to the size that `fstat` shows.
fn read_from(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; (fstat(file)?.st_size as u64).saturating_sub(offset) as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

fn line(role: usize, number: u64) -> Vec<u8> {
    stamped(&[b'.'; LINE], format_args!("{role} {number}"))
}

/// Checks that each line is the next one of its writer. `counts` has the number of each writer's
/// earlier lines.
fn check_lines(lines: &[u8], counts: &mut [u64; NODES]) -> io::Result<()> {
    lines.chunks(LINE).try_for_each(|found| {
        let role = usize::from(found[0].wrapping_sub(b'0')) % NODES;
        counts[role] += 1;
        verify(
            found == line(role, counts[role] - 1),
            "the log had a damaged line, or lacked one",
        )
    })
}

/// Three nodes append lines of 200 bytes to one file, and one of them follows it as `tail -f` does.
pub(super) fn log(team: &Team) -> io::Result<Vec<Figure>> {
    const APPEND: &str = "log: three nodes append";
    const FOLLOW: &str = "log: one of them follows";
    const FOLLOWER: usize = NODES;
    const PAUSE: Duration = Duration::from_millis(20);
    team.prepare(|role, dir| {
        if role == 0 {
            fs::write(dir.join("log"), "")
        } else {
            Ok(())
        }
    })?;

    let append = |program: &mut Program| {
        let mut file = File::options().append(true).open(program.path("log"))?;
        program.repeat(u64::MAX, |program, step| {
            let line = line(program.role, step);
            program.step(APPEND, || file.write_all(&line))
        })
    };
    let follow = |program: &mut Program| {
        let file = File::open(program.path("log"))?;
        let mut offset = 0;
        let mut counts = [0; NODES];
        let mut checked = Ok(());
        program.repeat(u64::MAX, |program, _| {
            std::thread::sleep(PAUSE);
            let lines = program.step(FOLLOW, || read_from(&file, offset))?;
            offset += lines.len() as u64;
            if checked.is_ok() {
                checked = check_lines(&lines, &mut counts);
            }
            Ok(())
        })?;
        checked
    };

    let timed = team.run(NODES + 1, |program| {
        if program.role == FOLLOWER {
            follow(program)
        } else {
            append(program)
        }
    })?;
    team.judge(fs::read(team.dir(1).join("log")).and_then(|lines| {
        verify(
            (lines.len() / LINE) as u64 == timed.steps(APPEND),
            "the finished log had a wrong length",
        )?;
        check_lines(&lines, &mut [0; NODES])
    }))?;
    Ok(timed.rates([APPEND, FOLLOW]).collect())
}

/// PHP's sessions behind a load balancer. A request locks one of 200 files, reads it and rewrites
/// it. One in 20 makes a new file.
pub(super) fn sessions(team: &Team) -> io::Result<Vec<Figure>> {
    const REQUEST: &str = "sessions: lock, read and rewrite a file";
    const SESSIONS: u64 = 200;

    // A session begins with the number of its requests.
    let requests = |session: &[u8]| {
        session
            .first_chunk()
            .map_or(0, |count| u64::from_le_bytes(*count))
    };
    let session = |requests: u64| [&requests.to_le_bytes()[..], &[b' '; 592]].concat();
    let request = |path: &Path| {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        flock(&file, FlockOperation::LockExclusive)?;
        file.write_all_at(&session(requests(&read_from(&file, 0)?).wrapping_add(1)), 0)
    };

    team.prepare(|role, dir| {
        (role as u64..SESSIONS)
            .step_by(NODES)
            .try_for_each(|id| fs::write(dir.join(id.to_string()), session(0)))
    })?;

    let timed = team.run(NODES, |program| {
        program.repeat(u64::MAX, |program, step| {
            let id = if step % 20 == 19 {
                program.prng.next_u64()
            } else {
                program.prng.below(SESSIONS)
            };
            let path = program.path(id.to_string());
            program.step(REQUEST, || request(&path))
        })
    })?;

    let counted: io::Result<u64> = fs::read_dir(team.dir(0))?
        .map(|entry| Ok(requests(&fs::read(entry?.path())?)))
        .sum();
    team.judge(counted.and_then(|counted| {
        verify(
            counted == timed.steps(REQUEST),
            "the sessions had lost requests",
        )
    }))?;
    Ok(timed.rates([REQUEST]).collect())
}

/// Three nodes read and write 4 KiB at random (70:30) in one file of 16 MiB, which each of them has
/// read before. Each page has one writer, so a reader knows the oldest version that it may find.
pub(super) fn pages(team: &Team) -> io::Result<Vec<Figure>> {
    const CALL: &str = "pages: read and write 4 KiB of one file (70:30)";
    const PAGES: u64 = 4096;
    let noise = random(BLOCK, 14);
    let versions = Vec::from_iter((0..PAGES).map(|_| AtomicU64::new(0)));
    let page = |index: u64, version: u64| {
        [&version.to_le_bytes(), &index.to_le_bytes(), &noise[16..]].concat()
    };
    let open = |dir: &Path| {
        File::options()
            .read(true)
            .write(true)
            .open(dir.join("pages"))
    };
    let mut file = File::create_new(team.dir(0).join("pages"))?;

    file.write_all(&Vec::from_iter((0..PAGES).map(|index| page(index, 0))).concat())?;
    file.sync_all()?;
    drop(file);
    team.prepare(|_, dir| team.judge(open(dir).and_then(|file| read_from(&file, 0)).map(drop)))?;
    team.metered(
        CALL,
        ("pages: disk reads for each call", DISK_READS),
        |program| {
            let file = open(&program.path(""))?;
            let mut found = [0; BLOCK];
            program.repeat(u64::MAX, |program, step| {
                if program.prng.below(10) < 3 {
                    let index = program.prng.below(PAGES / NODES as u64) * NODES as u64
                        + program.role as u64;
                    let new = page(index, step + 1);
                    program.step(CALL, || file.write_all_at(&new, index * BLOCK as u64))?;
                    versions[index as usize].store(step + 1, SeqCst);
                    return Ok(());
                }

                let index = program.prng.below(PAGES);
                let oldest = versions[index as usize].load(SeqCst);
                program.step(CALL, || {
                    file.read_exact_at(&mut found, index * BLOCK as u64)
                })?;

                let version = found
                    .first_chunk()
                    .map_or(0, |version| u64::from_le_bytes(*version));
                verify(
                    found[..] == page(index, version),
                    "a page had wrong contents",
                )?;
                verify(version >= oldest, "a read missed a write that had returned")
            })
        },
    )
}

/// Each node writes a file of its own.
pub(super) fn apart(team: &Team) -> io::Result<Vec<Figure>> {
    streams(team, "apart: three nodes write a file each", |role, _| {
        (role.to_string(), 0)
    })
}

/// Each node writes its third of one file, as IOR does.
pub(super) fn segments(team: &Team) -> io::Result<Vec<Figure>> {
    streams(
        team,
        "segments: three nodes write a third of one file each",
        |role, length| ("all".into(), role as u64 * length),
    )
}

/// Each node writes a third of the large file's size in pieces of 1 MiB, and calls `fsync`. `place`
/// gives the name and the offset for a role and that length.
fn streams(
    team: &Team,
    job: &'static str,
    place: fn(usize, u64) -> (String, u64),
) -> io::Result<Vec<Figure>> {
    let noise = random(PIECE, 15);
    let pieces = team.work.effort.bytes / (NODES * PIECE) as u64;
    let place = |role| place(role, pieces * PIECE as u64);
    (0..NODES).try_for_each(|role| fs::write(team.dir(role).join(place(role).0), ""))?;

    let timed = team.run(NODES, |program| {
        let (name, start) = place(program.role);
        let file = File::options().write(true).open(program.path(name))?;
        let mut piece = noise.clone();
        for number in 0..pieces {
            piece[..BLOCK].copy_from_slice(&stamped(
                &noise[..BLOCK],
                format_args!("{} {number}", program.role),
            ));
            program.step(job, || {
                file.write_all_at(&piece, start + number * PIECE as u64)
            })?;
        }

        program.also(job, || file.sync_all())
    })?;

    // On a slow link, reading everything would take as long as the job.
    team.run(NODES, |program| {
        let writer = (program.role + 1) % NODES;
        let mut found = [0; BLOCK];
        let (name, start) = place(writer);
        let file = File::open(program.path(name))?;
        [0, pieces / 2, pieces - 1]
            .into_iter()
            .try_for_each(|number| {
                file.read_exact_at(&mut found, start + number * PIECE as u64)?;
                verify(
                    found[..] == stamped(&noise[..BLOCK], format_args!("{writer} {number}")),
                    "a piece had wrong contents",
                )
            })
    })?;

    Ok(timed
        .calls(job)
        .map(|calls| Figure::stream(job, calls))
        .into_iter()
        .collect())
}
