//! The keys of one partition, and the effects that change them.
//!
//! Invariants:
//! - The same effects give the same table, with the same order of keys, fields and members. So
//!   cursors survive a new owner.
//! - No key is past its deadline, and no hash, list or set is empty.

mod undo;

pub(crate) use undo::Point;

use crate::slots::crc16;
use bytes::{Bytes, BytesMut};
use indexmap::{IndexMap, IndexSet};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use undo::{Gap, Undo, UndoStep};

/// A copy of the table shares each shard until it changes.
pub(crate) const SHARDS: usize = 1024;
/// The number of databases that `SELECT` offers.
pub(crate) const DATABASES: usize = 16;
/// The memory that a key takes beside its name and value, and the same for a field, item or member.
/// Both are estimates.
const KEY_BYTES: usize = 256;
const ITEM_BYTES: usize = 96;
/// The table forgets its oldest scripts beyond this number. Clients then load them again.
const SCRIPTS_MAX: usize = 1000;
/// The table also forgets its oldest scripts while all of them together exceed this size.
const SCRIPTS_BYTES_MAX: usize = 16 << 20;
/// An effect of a snapshot takes no further item beyond this size.
const PIECE_BYTES: usize = 1 << 20;

/// A moment on a partition's own clock, which runs only while the partition has an owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Millis(pub u64);

/// Counts the effects on a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version(pub(crate) u64);

/// A name in a database.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    pub(crate) db: u8,
    pub(crate) name: Bytes,
}

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    Left,
    Right,
}

/// One change of a table. The log stores effects, so new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Sets the clock, and removes the keys whose deadlines lie before that.
    Time(Millis),
    /// Ends a snapshot of this version.
    Base(Version),
    /// Replaces a key with a string, and sets its deadline.
    Set(Key, Bytes, Option<Millis>),
    /// Appends to a string.
    Append(Key, Bytes),
    /// Removes a key.
    Remove(Key),
    /// Sets or clears the deadline of a key.
    Deadline(Key, Option<Millis>),
    /// Moves the first key over the second one.
    Rename(Key, Key),
    /// Sets fields of a hash. Names and values alternate.
    SetFields(Key, Vec<Bytes>),
    /// Removes fields of a hash.
    RemoveFields(Key, Vec<Bytes>),
    /// Adds members to a set.
    AddMembers(Key, Vec<Bytes>),
    /// Removes members of a set.
    RemoveMembers(Key, Vec<Bytes>),
    /// Adds items to a list, one after the other.
    Push(Key, End, Vec<Bytes>),
    /// Removes this many items from an end of a list.
    Pop(Key, End, usize),
    /// Removes this many items with this value, from an end of a list on.
    RemoveItems(Key, End, usize, Bytes),
    /// Empties one database, or all.
    Flush(Option<u8>),
    /// Stores a script: its SHA-1 and its source.
    Script(Bytes, Bytes),
    /// Forgets all scripts.
    FlushScripts,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    String(Bytes),
    Hash(Arc<IndexMap<Bytes, Bytes>>),
    List(Arc<VecDeque<Bytes>>),
    Set(Arc<IndexSet<Bytes>>),
}

impl Value {
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Value::String(_) => "string",
            Value::Hash(_) => "hash",
            Value::List(_) => "list",
            Value::Set(_) => "set",
        }
    }

    /// Gives back the space of former items, because the limit of the memory does not count it.
    fn shrink(&mut self) {
        match self {
            Value::Hash(fields) if fields.capacity() > 4 * fields.len() => {
                Arc::make_mut(fields).shrink_to_fit()
            }
            Value::List(items) if items.capacity() > 4 * items.len() => {
                Arc::make_mut(items).shrink_to_fit()
            }
            Value::Set(members) if members.capacity() > 4 * members.len() => {
                Arc::make_mut(members).shrink_to_fit()
            }
            _ => {}
        }
    }

    fn is_void(&self) -> bool {
        match self {
            Value::String(_) => false,
            Value::Hash(fields) => fields.is_empty(),
            Value::List(items) => items.is_empty(),
            Value::Set(members) => members.is_empty(),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub value: Value,
    pub deadline: Option<Millis>,
    changed: Version,
    /// The memory of the value.
    bytes: usize,
}

type Shard = Arc<IndexMap<Key, Entry>>;

fn shard_of(key: &Key) -> usize {
    usize::from(crc16(&key.name)) % SHARDS
}

fn weight(item: &Bytes) -> usize {
    item.len() + ITEM_BYTES
}

#[derive(Debug)]
pub(crate) struct Table {
    shards: Vec<Shard>,
    /// For each shard, its last version that may have removed a key.
    removals: Vec<Version>,
    deadlines: BTreeSet<(Millis, Key)>,
    scripts: IndexMap<Bytes, Bytes>,
    counts: [usize; DATABASES],
    bytes: usize,
    now: Millis,
    version: Version,
    /// The table knows nothing about the changes before this version.
    base: Version,
    /// The changes since the outermost [`Point`].
    undos: Option<Vec<Undo>>,
}

impl Default for Table {
    fn default() -> Table {
        Table {
            shards: vec![Shard::default(); SHARDS],
            removals: vec![Version(0); SHARDS],
            deadlines: BTreeSet::new(),
            scripts: IndexMap::new(),
            counts: [0; DATABASES],
            bytes: 0,
            now: Millis(0),
            version: Version(0),
            base: Version(0),
            undos: None,
        }
    }
}

impl Table {
    pub(crate) fn get(&self, key: &Key) -> Option<&Entry> {
        self.shards[shard_of(key)].get(key)
    }

    pub(crate) fn shard(&self, shard: usize, db: u8) -> impl Iterator<Item = (&Bytes, &Value)> {
        self.shards[shard]
            .iter()
            .filter(move |(key, _)| key.db == db)
            .map(|(key, entry)| (&key.name, &entry.value))
    }

    pub(crate) fn script(&self, sha: &[u8]) -> Option<&Bytes> {
        self.scripts.get(sha)
    }

    pub(crate) fn counts(&self) -> &[usize; DATABASES] {
        &self.counts
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn now(&self) -> Millis {
        self.now
    }

    pub(crate) fn version(&self) -> Version {
        self.version
    }

    pub(crate) fn deadlines(&self) -> impl Iterator<Item = Millis> {
        self.deadlines.iter().map(|(deadline, _)| *deadline)
    }

    /// Whether a key may have changed after this version.
    pub(crate) fn has_changed(&self, key: &Key, since: Version) -> bool {
        self.get(key)
            .map_or(self.removals[shard_of(key)], |entry| entry.changed)
            .max(self.base)
            > since
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot {
            shards: self.shards.clone(),
            scripts: self.scripts.clone(),
            now: self.now,
            version: self.version,
        }
    }

    /// An effect that does not fit its key's type changes nothing. No command has such effects.
    pub(crate) fn apply(&mut self, effect: Effect) {
        self.version.0 += 1;
        match effect {
            Effect::Time(now) => {
                self.now = now;
                while let Some((_, key)) = self
                    .deadlines
                    .first()
                    .filter(|(deadline, _)| *deadline < now)
                    .cloned()
                {
                    self.remove(&key);
                }
            }
            Effect::Base(version) => {
                self.version = version.max(self.version);
                self.base = self.version;
            }
            Effect::Set(key, text, deadline) => {
                self.put(
                    key,
                    Entry {
                        bytes: text.len(),
                        value: Value::String(text),
                        deadline,
                        changed: self.version,
                    },
                );
            }
            Effect::Remove(key) => self.remove(&key),
            Effect::Deadline(key, deadline) => {
                if let Some((old, changed)) = self.set_deadline(&key, deadline, self.version) {
                    self.note(Undo::Deadline(key, old, changed));
                }
            }
            Effect::Rename(from, to) => {
                if let Some((gap, entry)) = self.take(&from) {
                    let old = self.insert(
                        to.clone(),
                        Entry {
                            changed: self.version,
                            ..entry
                        },
                    );
                    self.note(Undo::Renamed(gap, to, old));
                }
            }
            Effect::Flush(db) => self.flush(db),
            Effect::Script(sha, source) => {
                self.scripts.insert(sha, source);
                while self.scripts.len() > SCRIPTS_MAX
                    || self.scripts.values().map(Bytes::len).sum::<usize>() > SCRIPTS_BYTES_MAX
                {
                    self.scripts.shift_remove_index(0);
                }
            }
            Effect::FlushScripts => self.scripts.clear(),
            Effect::Append(ref key, _) => {
                self.edit(key.clone(), || Value::String(Bytes::new()), effect)
            }
            Effect::SetFields(ref key, _) | Effect::RemoveFields(ref key, _) => {
                self.edit(key.clone(), || Value::Hash(Arc::default()), effect);
            }
            Effect::AddMembers(ref key, _) | Effect::RemoveMembers(ref key, _) => {
                self.edit(key.clone(), || Value::Set(Arc::default()), effect);
            }
            Effect::Push(ref key, ..)
            | Effect::Pop(ref key, ..)
            | Effect::RemoveItems(ref key, ..) => {
                self.edit(key.clone(), || Value::List(Arc::default()), effect);
            }
        }
    }

    fn put(&mut self, key: Key, entry: Entry) {
        let old = self.insert(key.clone(), entry);
        self.note(Undo::Put(key, old));
    }

    fn remove(&mut self, key: &Key) {
        if let Some((gap, entry)) = self.take(key) {
            self.note(Undo::Removed(gap, entry));
        }
    }

    /// Returns the entry that the new one replaces.
    fn insert(&mut self, key: Key, entry: Entry) -> Option<Entry> {
        let deadline = entry.deadline;
        let shard = Arc::make_mut(&mut self.shards[shard_of(&key)]);
        self.bytes += KEY_BYTES + key.name.len() + entry.bytes;
        self.counts[usize::from(key.db) % DATABASES] += 1;

        let (index, old) = shard.insert_full(key, entry);
        // The limit counts a name once, so the deadline must share its bytes.
        let key = shard.keys()[index].clone();
        if let Some(old) = &old {
            self.discount(key.clone(), old);
        }

        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, key));
        }
        old
    }

    fn take(&mut self, key: &Key) -> Option<(Gap, Entry)> {
        let shard = shard_of(key);
        let (index, key, entry) = Arc::make_mut(&mut self.shards[shard]).swap_remove_full(key)?;
        let removal = std::mem::replace(&mut self.removals[shard], self.version);
        self.discount(key.clone(), &entry);
        Some((
            Gap {
                key,
                index,
                changed: entry.changed,
                removal,
            },
            entry,
        ))
    }

    /// Returns the deadline and the version that the key had.
    fn set_deadline(
        &mut self,
        key: &Key,
        deadline: Option<Millis>,
        changed: Version,
    ) -> Option<(Option<Millis>, Version)> {
        let new = Entry {
            deadline,
            changed,
            ..self.get(key)?.clone()
        };
        self.insert(key.clone(), new)
            .map(|old| (old.deadline, old.changed))
    }

    fn discount(&mut self, key: Key, entry: &Entry) {
        self.bytes -= KEY_BYTES + key.name.len() + entry.bytes;
        self.counts[usize::from(key.db) % DATABASES] -= 1;
        if let Some(deadline) = entry.deadline {
            self.deadlines.remove(&(deadline, key));
        }
    }

    fn flush(&mut self, db: Option<u8>) {
        for shard in 0..SHARDS {
            let keys = self.shards[shard]
                .keys()
                .rev()
                .filter(|key| db.is_none_or(|db| key.db == db));
            for key in &Vec::from_iter(keys.cloned()) {
                self.remove(key);
            }
            if self.shards[shard].is_empty() && self.shards[shard].capacity() > 0 {
                self.shards[shard] = Shard::default();
            }
        }
    }

    /// Changes a value in place.
    fn edit(&mut self, key: Key, empty: fn() -> Value, effect: Effect) {
        if self.get(&key).is_none() {
            self.put(
                key.clone(),
                Entry {
                    value: empty(),
                    deadline: None,
                    changed: self.version,
                    bytes: 0,
                },
            );
        }

        let Some(entry) = Arc::make_mut(&mut self.shards[shard_of(&key)]).get_mut(&key) else {
            return;
        };

        let mut steps = Vec::new();
        let is_noted = self.undos.is_some();
        let (added, removed) = change(&mut entry.value, effect, &mut |step| {
            if is_noted {
                steps.push(step);
            }
        });
        let undo = Undo::Edited(key.clone(), steps, entry.bytes, entry.changed);
        entry.bytes = entry.bytes + added - removed;
        entry.changed = self.version;
        self.bytes = self.bytes + added - removed;

        let is_void = entry.value.is_void();
        if removed > added {
            entry.value.shrink();
        }
        self.note(undo);
        if is_void {
            self.remove(&key);
        }
    }
}

/// Returns the memory that an effect has added to a value, and the memory that it has freed.
fn change(value: &mut Value, effect: Effect, note: &mut dyn FnMut(UndoStep)) -> (usize, usize) {
    match (value, effect) {
        (Value::String(text), Effect::Append(_, more)) => {
            note(UndoStep::Grown(text.len()));
            let mut whole = BytesMut::from(std::mem::take(text));
            whole.extend_from_slice(&more);
            *text = whole.freeze();
            (more.len(), 0)
        }
        (Value::Hash(fields), Effect::SetFields(_, words)) => {
            set_fields(Arc::make_mut(fields), &words, note)
        }
        (Value::Hash(fields), Effect::RemoveFields(_, names)) => {
            (0, remove_fields(Arc::make_mut(fields), &names, note))
        }
        (Value::Set(members), Effect::AddMembers(_, new)) => {
            (add_members(Arc::make_mut(members), &new, note), 0)
        }
        (Value::Set(members), Effect::RemoveMembers(_, old)) => {
            (0, remove_members(Arc::make_mut(members), &old, note))
        }
        (Value::List(items), Effect::Push(_, end, new)) => {
            let items = Arc::make_mut(items);
            let added = new.iter().map(weight).sum();
            note(UndoStep::Pushed(end, new.len()));
            for item in new {
                end.push(items, item);
            }
            (added, 0)
        }
        (Value::List(items), Effect::Pop(_, end, count)) => {
            (0, pop_items(Arc::make_mut(items), end, count, note))
        }
        (Value::List(items), Effect::RemoveItems(_, end, count, value)) => (
            0,
            remove_items(Arc::make_mut(items), end, count, value, note),
        ),
        _ => (0, 0),
    }
}

/// Names and values alternate in `words`. Returns the added and the freed memory.
fn set_fields(
    fields: &mut IndexMap<Bytes, Bytes>,
    words: &[Bytes],
    note: &mut dyn FnMut(UndoStep),
) -> (usize, usize) {
    note(UndoStep::Grown(fields.len()));
    let mut freed = 0;
    for pair in words.as_chunks::<2>().0 {
        let name = &pair[0];
        if let (index, Some(old)) = fields.insert_full(name.clone(), pair[1].clone()) {
            freed += weight(name) + weight(&old);
            note(UndoStep::Replaced(index, old));
        }
    }
    (words.iter().map(weight).sum(), freed)
}

/// Returns the freed memory.
fn remove_fields(
    fields: &mut IndexMap<Bytes, Bytes>,
    names: &[Bytes],
    note: &mut dyn FnMut(UndoStep),
) -> usize {
    let mut freed = 0;
    for name in names {
        if let Some((index, name, old)) = fields.swap_remove_full(name) {
            freed += weight(&name) + weight(&old);
            note(UndoStep::Left(index, name, Some(old)));
        }
    }
    freed
}

/// Returns the added memory.
fn add_members(
    members: &mut IndexSet<Bytes>,
    new: &[Bytes],
    note: &mut dyn FnMut(UndoStep),
) -> usize {
    note(UndoStep::Grown(members.len()));
    let mut added = 0;
    for member in new {
        if members.insert(member.clone()) {
            added += weight(member);
        }
    }
    added
}

/// Returns the freed memory.
fn remove_members(
    members: &mut IndexSet<Bytes>,
    old: &[Bytes],
    note: &mut dyn FnMut(UndoStep),
) -> usize {
    let mut freed = 0;
    for member in old {
        if let Some((index, removed)) = members.swap_remove_full(member) {
            freed += weight(member);
            note(UndoStep::Left(index, removed, None));
        }
    }
    freed
}

/// Removes up to `count` items from one end. Returns the freed memory.
fn pop_items(
    items: &mut VecDeque<Bytes>,
    end: End,
    count: usize,
    note: &mut dyn FnMut(UndoStep),
) -> usize {
    let mut freed = 0;
    for _ in 0..count {
        let Some(item) = end.pop(items) else { break };
        freed += weight(&item);
        note(UndoStep::Popped(end, item));
    }
    freed
}

/// Removes up to `count` items that equal `value`, beginning at one end. Returns the freed memory.
fn remove_items(
    items: &mut VecDeque<Bytes>,
    end: End,
    count: usize,
    value: Bytes,
    note: &mut dyn FnMut(UndoStep),
) -> usize {
    let mut kept = Vec::new();
    let mut depths = Vec::new();
    while depths.len() < count
        && let Some(item) = end.pop(items)
    {
        if item == value {
            depths.push(kept.len());
        } else {
            kept.push(item);
        }
    }

    for item in kept.into_iter().rev() {
        end.push(items, item);
    }

    let freed = depths.len() * weight(&value);
    note(UndoStep::Sifted(end, depths, value));
    freed
}

impl End {
    fn push(self, items: &mut VecDeque<Bytes>, item: Bytes) {
        if self == End::Left {
            items.push_front(item)
        } else {
            items.push_back(item)
        }
    }

    fn pop(self, items: &mut VecDeque<Bytes>) -> Option<Bytes> {
        if self == End::Left {
            items.pop_front()
        } else {
            items.pop_back()
        }
    }
}

/// A partition at one moment. It shares its memory with the partition, until that changes.
pub struct Snapshot {
    shards: Vec<Shard>,
    scripts: IndexMap<Bytes, Bytes>,
    pub(crate) now: Millis,
    version: Version,
}

impl Snapshot {
    /// The effects that make this state from an empty one.
    pub fn effects(&self) -> impl Iterator<Item = Effect> + Send {
        let keys = self
            .shards
            .iter()
            .flat_map(|shard| shard.iter())
            .flat_map(|(key, entry)| rebuild(key, entry));
        let scripts = self
            .scripts
            .iter()
            .map(|(sha, source)| Effect::Script(sha.clone(), source.clone()));
        [Effect::Time(self.now)]
            .into_iter()
            .chain(scripts)
            .chain(keys)
            .chain([Effect::Base(self.version)])
    }
}

/// The effects that make one key.
fn rebuild(key: &Key, entry: &Entry) -> Vec<Effect> {
    /// Gathers groups of words into pieces. A large group stands alone, so that each piece fits
    /// into a request.
    fn pieces<'a, const N: usize>(
        groups: impl Iterator<Item = [&'a Bytes; N]>,
    ) -> impl Iterator<Item = Vec<Bytes>> {
        let mut pieces = Vec::<Vec<Bytes>>::new();
        let mut bytes = 0;
        for group in groups {
            let size: usize = group.into_iter().map(weight).sum();
            if pieces.is_empty() || bytes + size > PIECE_BYTES {
                pieces.push(Vec::new());
                bytes = 0;
            }
            bytes += size;
            if let Some(piece) = pieces.last_mut() {
                piece.extend(group.into_iter().cloned());
            }
        }

        pieces.into_iter()
    }

    let mut effects: Vec<Effect> = match &entry.value {
        Value::String(text) => {
            let piece = |at: usize| text.slice(at..text.len().min(at + PIECE_BYTES));
            let rest = (PIECE_BYTES..text.len())
                .step_by(PIECE_BYTES)
                .map(|at| Effect::Append(key.clone(), piece(at)));
            return [Effect::Set(key.clone(), piece(0), entry.deadline)]
                .into_iter()
                .chain(rest)
                .collect();
        }
        Value::Hash(fields) => pieces(fields.iter().map(|(name, value)| [name, value]))
            .map(|words| Effect::SetFields(key.clone(), words))
            .collect(),
        Value::List(items) => pieces(items.iter().map(|item| [item]))
            .map(|items| Effect::Push(key.clone(), End::Right, items))
            .collect(),
        Value::Set(members) => pieces(members.iter().map(|member| [member]))
            .map(|members| Effect::AddMembers(key.clone(), members))
            .collect(),
    };

    effects.extend(
        entry
            .deadline
            .map(|deadline| Effect::Deadline(key.clone(), Some(deadline))),
    );
    effects
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_items_free_their_memory() {
        let key = Key {
            db: 0,
            name: "a".into(),
        };
        let words = Vec::from_iter((0..1000).map(|n| Bytes::from(n.to_string())));
        let cases = [
            [
                Effect::Push(key.clone(), End::Left, words.clone()),
                Effect::Pop(key.clone(), End::Left, 999),
            ],
            [
                Effect::SetFields(key.clone(), words.clone()),
                Effect::RemoveFields(key.clone(), words[1..].into()),
            ],
            [
                Effect::AddMembers(key.clone(), words.clone()),
                Effect::RemoveMembers(key.clone(), words[1..].into()),
            ],
        ];

        for effects in cases {
            let mut table = Table::default();
            for effect in effects {
                table.apply(effect);
            }
            let free_space = match &table.get(&key).unwrap().value {
                Value::Hash(fields) => fields.capacity(),
                Value::List(items) => items.capacity(),
                Value::Set(members) => members.capacity(),
                Value::String(_) => unreachable!(),
            };
            assert!(free_space <= 4, "{free_space}");
        }
    }
}
