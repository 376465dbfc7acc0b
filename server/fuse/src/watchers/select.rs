//! Picks the changes that programs may watch, and turns them into events.
//!
//! A watch pins its inode. So an inode that the kernel lacks has none.

use crate::caller::Watches;
use crate::echo::{Event, EventPlace};
use crate::requests::context::Context;
use fs::feed::{Change, File, Link, Name};
use fs::{FileKind, Ino};

/// A directory that no kernel has.
pub(super) const NO_DIRECTORY: File = File {
    ino: Ino(0),
    generation: 0,
    kind: FileKind::Directory,
};

/// The kernel's number of an inode, if the kernel has any generation of it.
fn any_node(cx: &Context, ino: Ino) -> Option<u64> {
    let node = cx.identity.node(ino);
    (ino == cx.fs.root() || cx.cache.contains(node)).then_some(node)
}

/// The kernel's number of a file, if the kernel has it.
fn node(cx: &Context, file: File) -> Option<u64> {
    let node = cx.identity.node(file.ino);
    let is_known = file.ino == cx.fs.root() || cx.cache.generation(node) == Some(file.generation);
    is_known.then_some(node)
}

/// The directory that the kernel has with a number. A link does not tell the generation.
pub(super) fn directory(cx: &Context, ino: Ino) -> Option<File> {
    let generation = if ino == cx.fs.root() {
        0
    } else {
        cx.cache.directory_generation(ino.0)?
    };
    Some(File {
        ino,
        generation,
        kind: FileKind::Directory,
    })
}

/// The kernel's inodes whose watches would report a change.
pub(super) fn nodes(cx: &Context, change: &Change) -> Vec<u64> {
    let mut nodes = Vec::from_iter(node(cx, change.file()));
    match change {
        Change::Create { at, .. } | Change::Link { at, .. } | Change::Delete { at, .. } => {
            nodes.extend(node(cx, at.dir));
        }
        Change::Move {
            from, to, replaced, ..
        } => {
            let files = [from.dir, to.dir].into_iter().chain(*replaced);
            nodes.extend(files.filter_map(|file| node(cx, file)));
        }
        Change::Exchange {
            from, to, other, ..
        } => {
            let files = [from.dir, to.dir, *other].into_iter();
            nodes.extend(files.filter_map(|file| node(cx, file)));
        }
        Change::Modify { links, .. }
        | Change::Attrib { links, .. }
        | Change::Close { links, .. } => {
            nodes.extend(links.iter().filter_map(|link| any_node(cx, link.dir)));
        }
    }
    nodes
}

pub(super) fn is_watched(cx: &Context, watches: &Watches, change: &Change) -> bool {
    let nodes = nodes(cx, change);
    nodes.into_iter().any(|node| watches.is_watched(node))
}

fn is_link_watched(cx: &Context, watches: &Watches, link: &Link) -> bool {
    any_node(cx, link.dir).is_some_and(|node| watches.is_watched(node))
}

/// Whether the kernel's directory may have got a link's number only after the file's change.
fn may_be_successor(cx: &Context, link: &Link, latest_birth: u64) -> bool {
    directory(cx, link.dir).is_some_and(|directory| directory.generation > latest_birth)
}

/// Looks up the watched names that a changed inode has not kept, or whose directories are in doubt.
pub(super) async fn find_names(
    cx: &Context,
    watches: &Watches,
    change: &mut Change,
    latest_birth: u64,
) {
    let (Change::Modify { file, links }
    | Change::Attrib { file, links }
    | Change::Close { file, links }) = change
    else {
        return;
    };
    for link in links {
        let is_sure = link.name.is_some() && !may_be_successor(cx, link, latest_birth);
        if !is_sure
            && is_link_watched(cx, watches, link)
            && let Ok(name) = cx.fs.linked_name(*file, link).await
        {
            link.name = name;
        }
    }
}

/// The events of a change.
pub(super) fn events(cx: &Context, watches: &Watches, change: &Change) -> Vec<Event> {
    let inode = change.file();
    let place = |at: &Name| EventPlace {
        directory: at.dir,
        name: at.name.clone(),
    };
    let places = |links| places(cx, watches, links).into_iter();

    match change {
        Change::Create { at, .. } => vec![Event::Create {
            inode,
            place: place(at),
        }],
        Change::Link { at, .. } => vec![Event::Link {
            inode,
            place: place(at),
        }],
        Change::Delete { at, .. } => vec![Event::Delete {
            inode,
            place: place(at),
        }],
        Change::Move {
            from, to, replaced, ..
        } => vec![Event::Move {
            inode,
            from: place(from),
            to: place(to),
            replaced: *replaced,
        }],
        Change::Exchange {
            from, to, other, ..
        } => vec![Event::Exchange {
            inode,
            from: place(from),
            to: place(to),
            other: *other,
        }],
        Change::Modify { links, .. } => places(links)
            .map(|place| Event::Modify { inode, place })
            .collect(),
        Change::Attrib { links, .. } => places(links)
            .map(|place| Event::Attrib { inode, place })
            .collect(),
        Change::Close { links, .. } => places(links)
            .map(|place| Event::Close { inode, place })
            .collect(),
    }
}

/// The writer's kernel does not say which name a program has used. So each watched name gets the
/// event. Without one, the inode itself gets it once.
fn places(cx: &Context, watches: &Watches, links: &[Link]) -> Vec<Option<EventPlace>> {
    let place = |link: &Link| {
        Some(EventPlace {
            directory: directory(cx, link.dir)?,
            name: link.name.clone()?,
        })
    };
    let watched = links
        .iter()
        .filter(|link| is_link_watched(cx, watches, link));
    let mut places = Vec::from_iter(watched.filter_map(place).map(Some));
    if places.is_empty() {
        places.push(links.iter().find_map(place));
    }
    places
}
