//! Takes effects back. A copy of the table would cost the size of each list that a script touches.
//!
//! Invariant: the table returns to its exact order, because the log never learns of the effects.

use super::{End, Entry, Key, Millis, Table, Value, Version, shard_of};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;

/// One change of the keys, with what it has replaced.
#[derive(Debug)]
pub(super) enum Undo {
    Put(Key, Option<Entry>),
    Removed(Gap, Entry),
    /// The entry lives on under this key. A second reference would make its next change copy it.
    Renamed(Gap, Key, Option<Entry>),
    Deadline(Key, Option<Millis>, Version),
    /// With the entry's memory and version.
    Edited(Key, Vec<UndoStep>, usize, Version),
}

/// The place that a key has left.
#[derive(Debug)]
pub(super) struct Gap {
    pub key: Key,
    pub index: usize,
    pub changed: Version,
    /// The last removal in its shard before this one.
    pub removal: Version,
}

/// One change within a value.
#[derive(Debug)]
pub(super) enum UndoStep {
    /// A string, a hash or a set had this length.
    Grown(usize),
    /// A field had this value.
    Replaced(usize, Bytes),
    /// A field with its value, or a member, had this place.
    Left(usize, Bytes, Option<Bytes>),
    Pushed(End, usize),
    Popped(End, Bytes),
    /// A list had this item behind each of these numbers of other items.
    Sifted(End, Vec<usize>, Bytes),
}

/// A moment to which a table can return.
#[derive(Clone, Copy)]
pub(crate) struct Point {
    /// `None` for the outermost one.
    undos: Option<usize>,
    now: Millis,
    version: Version,
}

impl UndoStep {
    fn undo(self, value: &mut Value) {
        match (self, value) {
            (UndoStep::Grown(length), Value::String(text)) => text.truncate(length),
            (UndoStep::Grown(length), Value::Hash(fields)) => {
                Arc::make_mut(fields).truncate(length)
            }
            (UndoStep::Grown(length), Value::Set(members)) => {
                Arc::make_mut(members).truncate(length)
            }
            (UndoStep::Replaced(index, old), Value::Hash(fields)) => {
                Arc::make_mut(fields)[index] = old
            }
            (UndoStep::Left(index, name, Some(old)), Value::Hash(fields)) => {
                let fields = Arc::make_mut(fields);
                let (last, _) = fields.insert_full(name, old);
                fields.swap_indices(index, last);
            }
            (UndoStep::Left(index, member, None), Value::Set(members)) => {
                let members = Arc::make_mut(members);
                let (last, _) = members.insert_full(member);
                members.swap_indices(index, last);
            }
            (UndoStep::Pushed(end, count), Value::List(items)) => {
                for _ in 0..count {
                    end.pop(Arc::make_mut(items));
                }
            }
            (UndoStep::Popped(end, item), Value::List(items)) => {
                end.push(Arc::make_mut(items), item)
            }
            (UndoStep::Sifted(end, depths, item), Value::List(items)) => {
                let items = Arc::make_mut(items);
                let mut kept = Vec::from_iter(
                    std::iter::from_fn(|| end.pop(items)).take(depths.last().copied().unwrap_or(0)),
                );
                for depth in depths.into_iter().rev() {
                    for other in kept.drain(depth..).rev() {
                        end.push(items, other);
                    }
                    end.push(items, item.clone());
                }

                for other in kept.into_iter().rev() {
                    end.push(items, other);
                }
            }
            _ => unreachable!("a step belongs to the value that it has changed"),
        }
    }
}

impl Table {
    /// Notes all changes of the keys, until [`Table::keep`] or [`Table::undo`] gets the result.
    /// Points may nest.
    pub(crate) fn point(&mut self) -> Point {
        let undos = self.undos.as_ref().map(Vec::len);
        self.undos.get_or_insert_default();
        Point {
            undos,
            now: self.now,
            version: self.version,
        }
    }

    pub(crate) fn keep(&mut self, point: Point) {
        self.undos.take_if(|_| point.undos.is_none());
    }

    pub(crate) fn undo(&mut self, point: Point) {
        let mut undos = self.undos.take().unwrap_or_default();
        let mut edited = BTreeSet::new();
        for undo in undos.drain(point.undos.unwrap_or(0)..).rev() {
            match undo {
                Undo::Put(key, old) => {
                    self.put_back(key, old);
                }
                Undo::Removed(gap, entry) => self.fill(gap, entry),
                Undo::Renamed(gap, to, old) => {
                    let entry = self.put_back(to, old).expect("the rename has made the key");
                    self.fill(gap, entry);
                }
                Undo::Deadline(key, deadline, changed) => {
                    self.set_deadline(&key, deadline, changed);
                }
                Undo::Edited(key, steps, bytes, changed) => {
                    let entry = &mut Arc::make_mut(&mut self.shards[shard_of(&key)])[&key];
                    for step in steps.into_iter().rev() {
                        step.undo(&mut entry.value);
                    }
                    self.bytes = self.bytes + bytes - entry.bytes;
                    entry.bytes = bytes;
                    entry.changed = changed;
                    edited.insert(key);
                }
            }
        }

        // The memory limit does not count the space of undone effects.
        for key in edited {
            match Arc::make_mut(&mut self.shards[shard_of(&key)])
                .get_mut(&key)
                .map(|entry| &mut entry.value)
            {
                Some(Value::String(text)) => *text = Bytes::copy_from_slice(text),
                Some(value) => value.shrink(),
                None => {}
            }
        }

        self.undos = point.undos.map(|_| undos);
        self.now = point.now;
        self.version = point.version;
    }

    pub(super) fn note(&mut self, undo: Undo) {
        if let Some(undos) = &mut self.undos {
            undos.push(undo);
        }
    }

    /// Returns the entry that has replaced `old`. A new key is the last one of its shard.
    fn put_back(&mut self, key: Key, old: Option<Entry>) -> Option<Entry> {
        if let Some(old) = old {
            return self.insert(key, old);
        }
        let (gap, entry) = self.take(&key)?;
        self.removals[shard_of(&key)] = gap.removal;
        Some(entry)
    }

    fn fill(
        &mut self,
        Gap {
            key,
            index,
            changed,
            removal,
        }: Gap,
        entry: Entry,
    ) {
        let at = shard_of(&key);
        self.insert(key, Entry { changed, ..entry });
        let last = self.shards[at].len() - 1;
        Arc::make_mut(&mut self.shards[at]).swap_indices(index, last);
        self.removals[at] = removal;
    }
}
