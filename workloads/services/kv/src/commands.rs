//! The commands that partitions carry out: their names, their keys, and what they may change.

mod hashes;
mod keys;
mod lists;
mod scan;
mod sets;
mod strings;

use crate::reply::{Outcome, Reply, WRONG_TYPE, excerpt};
use crate::table::{Effect, End, Key, Millis, Table, Value};
use crate::{Partition, Share, numbers};
use bytes::Bytes;

pub(crate) use scan::partition_of_cursor;

/// One command on its way through a partition.
pub(crate) struct Call<'a> {
    pub partition: &'a mut Partition,
    pub name: &'static str,
    pub db: u8,
    /// With the command's name as the first one.
    pub words: &'a [Bytes],
    /// The time on the client's node, in milliseconds since 1970.
    pub wall: i64,
}

impl Call<'_> {
    fn table(&self) -> &Table {
        self.partition.table()
    }

    fn share(&self) -> Share {
        self.partition.share()
    }

    fn now(&self) -> Millis {
        self.partition.now()
    }

    fn key(&self, word: usize) -> Key {
        Key {
            db: self.db,
            name: self.words[word].clone(),
        }
    }

    fn exists(&self, word: usize) -> bool {
        self.table().get(&self.key(word)).is_some()
    }

    /// The value of a key, if `pick` accepts its type.
    fn typed<T>(&self, word: usize, pick: fn(&Value) -> Option<&T>) -> Outcome<Option<&T>> {
        self.table()
            .get(&self.key(word))
            .map(|entry| pick(&entry.value).ok_or(WRONG_TYPE))
            .transpose()
    }

    fn apply(&mut self, effect: Effect) {
        self.partition.apply(effect);
    }

    fn whole(&self, word: usize) -> Outcome<i64> {
        numbers::whole(&self.words[word])
    }
}

pub(crate) fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

pub(crate) fn wrong_arity(name: &str) -> Reply {
    Reply::error(format!(
        "ERR wrong number of arguments for '{name}' command"
    ))
}

pub(crate) fn unknown_subcommand(words: &[Bytes]) -> Reply {
    Reply::error(format!(
        "ERR unknown subcommand '{}' of {}",
        excerpt(&words[1]),
        excerpt(&words[0]).to_uppercase()
    ))
}

/// Checks the number of words. A negative arity is a least number.
pub(crate) fn check_arity(name: &str, arity: i8, words: &[Bytes]) -> Outcome<()> {
    let least = usize::from(arity.unsigned_abs());
    if words.len() == least || arity < 0 && words.len() > least {
        Ok(())
    } else {
        Err(wrong_arity(name))
    }
}

/// How much a command may change the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    Reads,
    /// It changes the table, and may run in a full one if it takes no more memory.
    Shrinks,
    Grows,
}

/// How the replies of several partitions become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Merge {
    Sum,
    /// Each reply is a list with one item for each key.
    ByKey,
    Join,
    /// The replies agree, or are lists of flags that must all be set.
    Agree,
}

/// The keys of a command, and so its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// It has no key, and needs no table.
    Nothing,
    /// The keys are this many words after the name.
    First(u8),
    /// Every second word.
    Pairs,
    /// All words except the last one.
    AllButLast,
    /// As many words as the third one says.
    Counted,
    /// All words. Each partition gets its own.
    Each(Merge),
    /// All partitions get the whole command.
    Everything(Merge),
    /// The second word is a cursor of `SCAN`.
    Cursor,
}

pub(crate) type Run = fn(&mut Call<'_>) -> Outcome;

#[derive(Clone, Copy)]
pub(crate) enum Body {
    Plain(Run),
    /// The last word is a time for which the client waits while the reply is missing.
    Blocking(Run),
    /// It needs the interpreter.
    Script,
}

pub(crate) struct Spec {
    pub name: &'static str,
    pub arity: i8,
    pub access: Access,
    pub reach: Reach,
    pub body: Body,
}

impl Spec {
    /// Finds the command, and checks the number of its words.
    pub(crate) fn of(words: &[Bytes]) -> Outcome<&'static Spec> {
        let name = words.first().map_or(&[][..], |name| name);
        let lower = || name.iter().map(u8::to_ascii_lowercase);
        let Ok(at) = ALL.binary_search_by(|spec| spec.name.bytes().cmp(lower())) else {
            let start: String = words
                .iter()
                .skip(1)
                .take(3)
                .map(|word| format!("'{}' ", excerpt(word)))
                .collect();
            return Err(Reply::error(format!(
                "ERR unknown command '{}', with args beginning with: {start}",
                excerpt(name)
            )));
        };

        check_arity(ALL[at].name, ALL[at].arity, words).map(|()| &ALL[at])
    }

    /// The first and the last word that are keys, and the step between them, as `COMMAND` reports
    /// them. The last word is -1.
    pub(crate) fn key_places(&self) -> [i64; 3] {
        match self.reach {
            Reach::Nothing | Reach::Everything(_) | Reach::Cursor | Reach::Counted => [0, 0, 0],
            Reach::First(count) => [1, count.into(), 1],
            Reach::Pairs => [1, -1, 2],
            Reach::AllButLast => [1, -2, 1],
            Reach::Each(_) => [1, -1, 1],
        }
    }

    pub(crate) fn keys<'a>(&self, words: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let (places, step) = match self.key_places() {
            _ if self.reach == Reach::Counted => (
                3..numbers::count(&words[2]).unwrap_or(0).saturating_add(3),
                1,
            ),
            [0, ..] => (0..0, 1),
            [_, last, step] => (
                1..last.rem_euclid(words.len() as i64) as usize + 1,
                step as usize,
            ),
        };
        words
            .iter()
            .take(places.end)
            .skip(places.start)
            .step_by(step)
    }
}

const fn plain(name: &'static str, arity: i8, access: Access, reach: Reach, run: Run) -> Spec {
    Spec {
        name,
        arity,
        access,
        reach,
        body: Body::Plain(run),
    }
}

/// A command with one key.
const fn one(name: &'static str, arity: i8, access: Access, run: Run) -> Spec {
    plain(name, arity, access, Reach::First(1), run)
}

const fn blocking(name: &'static str, arity: i8, reach: Reach, run: Run) -> Spec {
    Spec {
        name,
        arity,
        access: Access::Shrinks,
        reach,
        body: Body::Blocking(run),
    }
}

/// Each command of a script has its own check of the memory.
const fn script(name: &'static str, arity: i8, reach: Reach) -> Spec {
    Spec {
        name,
        arity,
        access: Access::Reads,
        reach,
        body: Body::Script,
    }
}

/// In the order of their names.
pub(crate) static ALL: &[Spec] = {
    use Access::{Grows, Reads, Shrinks};
    use End::{Left, Right};
    use keys::Form::{At, AtMs, In, InMs};
    &[
        one("append", 3, Grows, strings::append),
        blocking("blmove", 6, Reach::First(2), lists::move_item),
        blocking("blpop", -3, Reach::AllButLast, |call| {
            lists::pop_first(call, Left)
        }),
        blocking("brpop", -3, Reach::AllButLast, |call| {
            lists::pop_first(call, Right)
        }),
        blocking("brpoplpush", 4, Reach::First(2), |call| {
            lists::transfer(call, Right, Left)
        }),
        plain(
            "dbsize",
            1,
            Reads,
            Reach::Everything(Merge::Sum),
            keys::count,
        ),
        one("decr", 2, Grows, |call| strings::add(call, -1)),
        one("decrby", 3, Grows, strings::subtract),
        plain("del", -2, Shrinks, Reach::Each(Merge::Sum), keys::remove),
        plain("echo", 2, Reads, Reach::Nothing, |call| {
            Ok(Reply::Bulk(call.words[1].clone()))
        }),
        script("eval", -3, Reach::Counted),
        script("evalsha", -3, Reach::Counted),
        plain("exists", -2, Reads, Reach::Each(Merge::Sum), keys::exist),
        one("expire", -3, Shrinks, |call| keys::expire(call, In)),
        one("expireat", -3, Shrinks, |call| keys::expire(call, At)),
        plain(
            "flushall",
            -1,
            Shrinks,
            Reach::Everything(Merge::Agree),
            |call| keys::flush(call, None),
        ),
        plain(
            "flushdb",
            -1,
            Shrinks,
            Reach::Everything(Merge::Agree),
            |call| keys::flush(call, Some(call.db)),
        ),
        one("get", 2, Reads, strings::get),
        one("getdel", 2, Shrinks, strings::take),
        one("getex", -2, Shrinks, strings::get_and_expire),
        one("getset", 3, Grows, strings::swap),
        one("hdel", -3, Shrinks, hashes::remove),
        one("hexists", 3, Reads, hashes::exists),
        one("hget", 3, Reads, hashes::get),
        one("hgetall", 2, Reads, hashes::all),
        one("hincrby", 4, Grows, hashes::add),
        one("hkeys", 2, Reads, hashes::names),
        one("hlen", 2, Reads, hashes::length),
        one("hmget", -3, Reads, hashes::get_many),
        one("hmset", -4, Grows, |call| {
            hashes::set(call).map(|_| crate::reply::OK)
        }),
        one("hscan", -3, Reads, scan::fields),
        one("hset", -4, Grows, hashes::set),
        one("hsetnx", 4, Grows, hashes::set_new),
        one("hvals", 2, Reads, hashes::values),
        one("incr", 2, Grows, |call| strings::add(call, 1)),
        one("incrby", 3, Grows, |call| {
            strings::add(call, call.whole(2)?)
        }),
        one("incrbyfloat", 3, Grows, strings::add_fraction),
        plain(
            "keys",
            2,
            Reads,
            Reach::Everything(Merge::Join),
            scan::all_keys,
        ),
        one("lindex", 3, Reads, lists::item),
        one("llen", 2, Reads, lists::length),
        plain("lmove", 5, Shrinks, Reach::First(2), lists::move_item),
        one("lpop", -2, Shrinks, |call| lists::pop(call, Left)),
        one("lpush", -3, Grows, |call| lists::push(call, Left)),
        one("lrange", 4, Reads, lists::range),
        one("lrem", 4, Shrinks, lists::remove),
        one("ltrim", 4, Shrinks, lists::trim),
        plain(
            "mget",
            -2,
            Reads,
            Reach::Each(Merge::ByKey),
            strings::get_many,
        ),
        plain("mset", -3, Grows, Reach::Pairs, strings::set_many),
        plain("msetnx", -3, Grows, Reach::Pairs, strings::set_many_new),
        one("persist", 2, Shrinks, keys::persist),
        one("pexpire", -3, Shrinks, |call| keys::expire(call, InMs)),
        one("pexpireat", -3, Shrinks, |call| keys::expire(call, AtMs)),
        plain("ping", -1, Reads, Reach::Nothing, |call| ping(call.words)),
        one("psetex", 4, Grows, |call| strings::set_expiring(call, InMs)),
        one("pttl", 2, Reads, |call| keys::time_left(call, 1)),
        plain("rename", 3, Shrinks, Reach::First(2), keys::rename),
        plain("renamenx", 3, Shrinks, Reach::First(2), keys::rename_new),
        one("rpop", -2, Shrinks, |call| lists::pop(call, Right)),
        plain("rpoplpush", 3, Shrinks, Reach::First(2), |call| {
            lists::transfer(call, Right, Left)
        }),
        one("rpush", -3, Grows, |call| lists::push(call, Right)),
        one("sadd", -3, Grows, sets::add),
        plain("scan", -2, Reads, Reach::Cursor, scan::keys),
        one("scard", 2, Reads, sets::length),
        script("script", -2, Reach::Everything(Merge::Agree)),
        one("set", -3, Grows, strings::set),
        one("setex", 4, Grows, |call| strings::set_expiring(call, In)),
        one("setnx", 3, Grows, strings::set_many_new),
        one("sismember", 3, Reads, sets::has),
        one("smembers", 2, Reads, sets::all),
        one("spop", -2, Shrinks, sets::pop),
        one("srem", -3, Shrinks, sets::remove),
        one("sscan", -3, Reads, scan::members),
        one("strlen", 2, Reads, strings::length),
        plain("time", 1, Reads, Reach::Nothing, |call| Ok(time(call.wall))),
        one("ttl", 2, Reads, |call| keys::time_left(call, 1000)),
        one("type", 2, Reads, keys::kind),
        plain("unlink", -2, Shrinks, Reach::Each(Merge::Sum), keys::remove),
    ]
};

fn ping(words: &[Bytes]) -> Outcome {
    match words {
        [_] => Ok(Reply::Status("PONG".into())),
        [_, text] => Ok(Reply::Bulk(text.clone())),
        _ => Err(wrong_arity("ping")),
    }
}

fn time(wall: i64) -> Reply {
    Reply::Array(
        [wall / 1000, wall % 1000 * 1000]
            .map(|part| Reply::text(part.to_string()))
            .into(),
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn commands_stand_in_order() {
        assert!(super::ALL.is_sorted_by_key(|spec| spec.name));
    }
}
