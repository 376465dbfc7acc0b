//! `pulsar debug dump`: shows the labels, the copies and single blocks on the disks of a stopped
//! cluster.

use super::{Disks, failed, open, run};
use cluster::ids::hex;
use cluster::{BlockNo, MirrorId};
use failure::{Context, Outcome};
use mirror::OfflineBlock;
use mirror::format::Label;
use std::path::PathBuf;

/// A block as an administrator names it.
#[derive(Clone, Copy, Debug)]
pub enum NamedBlock {
    /// By its mirror and its index.
    Address(BlockNo),
    /// By the number that programs see for its inode.
    Inode(u64),
}

/// Parses a block as messages show it (`m1:5`), or an inode number.
pub fn parse_block(text: &str) -> Result<NamedBlock, String> {
    let parsed = || match text.trim().split_once(':') {
        Some((mirror, index)) => Some(NamedBlock::Address(BlockNo::new(
            MirrorId(mirror.trim_start_matches(['m', 'M']).parse().ok()?),
            index.parse().ok()?,
        ))),
        None => text.trim().parse().ok().map(NamedBlock::Inode),
    };
    parsed().ok_or_else(|| "write a block as m1:5, or an inode number as 'ls -i' shows it".into())
}

/// Prints each copy of the blocks. Without blocks, prints an overview of each disk.
pub fn dump(disks: &[PathBuf], blocks: &[NamedBlock], with_log: bool) -> Outcome<()> {
    let work = async {
        let disks = open(disks).await?;
        disks.require_usable()?;
        if blocks.is_empty() {
            overview(&disks, with_log).await;
        }

        for block in blocks {
            let block = match *block {
                NamedBlock::Address(block) => block,
                NamedBlock::Inode(number) => disks.config.block_of_inode(number),
            };
            if block.pack() == 1 {
                return Err(failed(
                    "mounts show each root directory as inode 1; run this without --block to see \
                     its block",
                ));
            }
            copies(&disks, block).await?;
        }

        Ok(())
    };
    run(work, "cancelled")
}

async fn overview(
    Disks {
        config, readers, ..
    }: &Disks,
    with_log: bool,
) {
    say!("cluster {} in epoch {}", config.name, config.epoch);
    for fs in config.filesystems.values() {
        let first = fs.mirrors.first().copied().unwrap_or_default();
        say!(
            "file system {}: superblock {first}:0, root directory {first}:1",
            fs.name
        );
    }

    for (id, reader) in readers {
        let label = reader.lock().await.label().clone();
        let Label {
            uuid,
            generation,
            geometry: g,
            tail_pos,
            tail_sequence,
            epoch,
            ..
        } = label;
        say!(
            "disk {id} ({}): {} blocks, label {generation} of epoch {epoch}",
            hex(&uuid),
            label.logical_geometry().blocks
        );
        say!(
            "  log at {}, bitmap at {}, tags at {}, data at {}",
            g.log_start,
            g.bitmap_start,
            g.tags_start,
            g.data_start
        );
        say!(
            "  the log begins with record {tail_sequence} at {}",
            g.log_start + tail_pos
        );

        if with_log {
            reader
                .lock()
                .await
                .describe_log(|line| say!("    {line}"))
                .await;
        }

        for (mirror, info) in &config.mirrors {
            for copy in info.members.iter().filter(|copy| copy.disk == *id) {
                for piece in copy.map.pieces(0..info.blocks) {
                    say!(
                        "  copy of {mirror}: {} blocks at {}, {:?}",
                        piece.indexes().len(),
                        home(&label, piece.area().start),
                        copy.state
                    );
                }
            }
        }
    }
}

/// The place of a data block on its device.
fn home(label: &Label, addr: u64) -> String {
    match label.home_of(addr) {
        Some(at) => at.to_string(),
        None => "a place behind the disk's end".into(),
    }
}

async fn copies(disks: &Disks, block: BlockNo) -> Outcome<()> {
    let mirror = disks
        .config
        .mirrors
        .get(&block.mirror)
        .filter(|mirror| block.index < mirror.blocks);
    let members = mirror.iter().flat_map(|mirror| &mirror.members);
    let copies =
        Vec::from_iter(members.filter_map(|copy| Some((copy, disks.readers.get(&copy.disk)?))));
    if copies.is_empty() {
        let advice = "without --block, the command lists their copies";
        return Err(failed(format!(
            "these disks have no copy of block {block}; {advice}"
        )));
    }

    for (copy, reader) in copies {
        let mut reader = reader.lock().await;
        let place = match copy.map.addr(block.index) {
            Some(addr) => format!("{block} on {} at {}", copy.disk, home(reader.label(), addr)),
            None => format!("{block} on {}, without a place", copy.disk),
        };
        match reader
            .read_run(block.mirror, &copy.map, block.index, 1)
            .await
            .context(|| place.clone())?
            .pop()
        {
            Some(OfflineBlock::Good { data, tag, version }) => {
                let owner = BlockNo::unpack(tag.owner);
                let epoch = version.epoch();
                let counter = version.0 as u64;
                say!(
                    "{place}: {}, owner {owner}, offset {}, version {epoch}.{counter}",
                    tag.kind,
                    tag.offset
                );
                for line in &fs::upkeep::dump::describe(block, tag.kind, &data) {
                    say!("  {line}");
                }
            }
            _ => say!("{place}: damaged"),
        }
    }

    Ok(())
}
