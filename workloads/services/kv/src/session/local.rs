//! The commands about the connection, which need no partition.

use super::transaction::STEPS;
use super::{Kind, Session, Settings};
use crate::commands::{self, Spec, check_arity, is, unknown_subcommand};
use crate::glob::Glob;
use crate::reply::{OK, Outcome, SYNTAX, excerpt};
use crate::table::DATABASES;
use crate::{PasswordHash, Protocol, Reply, numbers};
use bytes::Bytes;

/// Clients choose their commands by this version.
const REDIS_VERSION: &str = "7.0.0";
/// The size limit of a client's name.
const NAME_BYTES_MAX: usize = 1024;

pub(super) struct Local {
    pub name: &'static str,
    arity: i8,
    pub run: fn(&mut Session, &[Bytes], &Settings) -> Outcome,
}

static ALL: [Local; 9] = [
    Local {
        name: "auth",
        arity: -2,
        run: auth,
    },
    Local {
        name: "client",
        arity: -2,
        run: client,
    },
    Local {
        name: "command",
        arity: -1,
        run: command,
    },
    Local {
        name: "config",
        arity: -2,
        run: config,
    },
    Local {
        name: "function",
        arity: -2,
        run: |_, words, _| {
            is(&words[1], "flush")
                .then_some(OK)
                .ok_or(unknown_subcommand(words))
        },
    },
    Local {
        name: "hello",
        arity: -1,
        run: hello,
    },
    Local {
        name: "info",
        arity: -1,
        run: info,
    },
    Local {
        name: "quit",
        arity: -1,
        run: quit,
    },
    Local {
        name: "select",
        arity: 2,
        run: select,
    },
];

impl Session {
    /// Finds a command, and checks that this client may use it.
    pub(super) fn screen(&mut self, words: &[Bytes], settings: &Settings) -> Outcome<Kind> {
        // A web page can make a browser send a request to this port, with commands in its body.
        self.is_closing |= is(&words[0], "post") || is(&words[0], "host:");
        let kind = if let Some(local) = ALL.iter().find(|local| is(&words[0], local.name)) {
            check_arity(local.name, local.arity, words).map(|()| Kind::Local(local))?
        } else if let Some((name, arity, step)) =
            STEPS.into_iter().find(|(name, ..)| is(&words[0], name))
        {
            check_arity(name, arity, words).map(|()| Kind::Transaction(step))?
        } else {
            Kind::Remote(Spec::of(words)?)
        };

        self.is_admitted |= settings.password.is_none();
        match kind {
            Kind::Local(Local {
                name: "auth" | "hello" | "quit",
                ..
            }) => Ok(kind),
            _ => self
                .is_admitted
                .then_some(kind)
                .ok_or(Reply::error("NOAUTH Authentication required.")),
        }
    }

    fn log_in(&mut self, user: &[u8], password: &[u8], settings: &Settings) -> Outcome {
        let is_right = settings
            .password
            .as_ref()
            .is_none_or(|hash| *hash == PasswordHash::new(&settings.name, password));
        if user != b"default" || !is_right {
            return Err(Reply::error(
                "WRONGPASS invalid username-password pair or user is disabled.",
            ));
        }
        self.is_admitted = true;
        Ok(OK)
    }

    fn set_name(&mut self, name: &Bytes) -> Outcome {
        if name.len() > NAME_BYTES_MAX || !name.iter().all(u8::is_ascii_graphic) {
            return Err(Reply::error(
                "ERR Client names cannot contain spaces, newlines or special characters.",
            ));
        }
        self.name = (!name.is_empty()).then(|| name.clone());
        Ok(OK)
    }
}

fn auth(session: &mut Session, words: &[Bytes], settings: &Settings) -> Outcome {
    match words {
        [_, _] if settings.password.is_none() => Err(Reply::error(
            "ERR AUTH <password> called without any password configured for the default user. Are \
             you sure your configuration is correct?",
        )),
        [_, password] => session.log_in(b"default", password, settings),
        [_, user, password] => session.log_in(user, password, settings),
        _ => Err(SYNTAX),
    }
}

fn hello(session: &mut Session, words: &[Bytes], settings: &Settings) -> Outcome {
    let protocol = match words.get(1).map(|word| numbers::integer(word)) {
        None => session.protocol,
        Some(Some(2)) => Protocol::Resp2,
        Some(Some(3)) => Protocol::Resp3,
        Some(Some(_)) => return Err(Reply::error("NOPROTO unsupported protocol version")),
        Some(None) => {
            return Err(Reply::error(
                "ERR Protocol version is not an integer or out of range",
            ));
        }
    };

    let mut options = words.get(2..).unwrap_or_default();
    loop {
        options = match options {
            [] => break,
            [what, user, password, rest @ ..] if is(what, "auth") => {
                session.log_in(user, password, settings).map(|_| rest)?
            }
            [what, name, rest @ ..] if is(what, "setname") => {
                session.set_name(name).map(|_| rest)?
            }
            [what, ..] => {
                return Err(Reply::error(format!(
                    "ERR Syntax error in HELLO option '{}'",
                    excerpt(what)
                )));
            }
        };
    }

    if !session.is_admitted {
        return Err(Reply::error(
            "NOAUTH HELLO must be called with the client already authenticated, or with the \
             option AUTH",
        ));
    }

    session.protocol = protocol;
    let facts = [
        ("server", Reply::text("redis")),
        ("version", Reply::text(REDIS_VERSION)),
        (
            "proto",
            Reply::Integer(if protocol == Protocol::Resp3 { 3 } else { 2 }),
        ),
        ("id", Reply::count(session.id)),
        ("mode", Reply::text("standalone")),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ];

    Ok(Reply::Map(
        facts
            .into_iter()
            .flat_map(|(name, value)| [Reply::text(name), value])
            .collect(),
    ))
}

fn quit(session: &mut Session, _: &[Bytes], _: &Settings) -> Outcome {
    session.is_closing = true;
    Ok(OK)
}

fn select(session: &mut Session, words: &[Bytes], _: &Settings) -> Outcome {
    let db = u8::try_from(numbers::whole(&words[1])?)
        .ok()
        .filter(|db| usize::from(*db) < DATABASES);
    session.db = db.ok_or_else(|| Reply::error("ERR DB index is out of range"))?;
    Ok(OK)
}

fn client(session: &mut Session, words: &[Bytes], _: &Settings) -> Outcome {
    match &words[1..] {
        [what] if is(what, "id") => Ok(Reply::count(session.id)),
        [what] if is(what, "getname") => Ok(Reply::value(session.name.as_ref())),
        [what, name] if is(what, "setname") => session.set_name(name),
        [what, _, _] if is(what, "setinfo") => Ok(OK),
        [what] if is(what, "info") => {
            let name = excerpt(session.name.as_deref().unwrap_or_default());
            Ok(Reply::text(format!(
                "id={} name={name} db={}\n",
                session.id, session.db
            )))
        }
        _ => Err(unknown_subcommand(words)),
    }
}

fn command(_: &mut Session, words: &[Bytes], _: &Settings) -> Outcome {
    let others = ALL
        .iter()
        .map(|local| (local.name, local.arity))
        .chain(STEPS.map(|(name, arity, _)| (name, arity)));
    let all = commands::ALL
        .iter()
        .map(|spec| (spec.name, spec.arity, spec.key_places()));
    let all = all.chain(others.map(|(name, arity)| (name, arity, [0; 3])));
    let describe = |(name, arity, places): (&str, i8, [i64; 3])| {
        let start = [
            Reply::text(name),
            Reply::Integer(arity.into()),
            Reply::Set(Vec::new()),
        ];
        Reply::Array(
            start
                .into_iter()
                .chain(places.map(Reply::Integer))
                .chain([Reply::Set(Vec::new())])
                .collect(),
        )
    };

    match &words[1..] {
        [] => Ok(Reply::Array(all.map(describe).collect())),
        [what] if is(what, "count") => Ok(Reply::count(all.count())),
        [what] if is(what, "list") => Ok(Reply::Array(
            all.map(|(name, ..)| Reply::text(name)).collect(),
        )),
        [what, ..] if is(what, "docs") => Ok(Reply::Map(Vec::new())),
        [what, names @ ..] if is(what, "info") => {
            let find = |word: &Bytes| {
                all.clone()
                    .find(|(name, ..)| is(word, name))
                    .map_or(Reply::Nil, describe)
            };
            Ok(Reply::Array(names.iter().map(find).collect()))
        }
        _ => Err(unknown_subcommand(words)),
    }
}

fn config(_: &mut Session, words: &[Bytes], settings: &Settings) -> Outcome {
    if is(&words[1], "set") {
        return Err(Reply::error(
            "ERR CONFIG SET failed: only 'pulsar apply' changes the settings of this store",
        ));
    }
    if !is(&words[1], "get") || words.len() < 3 {
        return Err(unknown_subcommand(words));
    }

    let mut patterns = words[2..]
        .iter()
        .map(|pattern| Glob::new(pattern))
        .collect::<Outcome<Vec<_>>>()?;
    let all = [
        ("appendfsync", "always".into()),
        ("appendonly", "yes".into()),
        ("databases", DATABASES.to_string()),
        ("maxmemory", settings.bytes_max.to_string()),
        ("maxmemory-policy", "noeviction".into()),
        ("save", String::new()),
        ("timeout", "0".into()),
    ];

    let chosen = all.into_iter().filter(|(name, _)| {
        patterns
            .iter_mut()
            .any(|pattern| pattern.matches(name.as_bytes()) == Ok(true))
    });
    Ok(Reply::Map(
        chosen
            .flat_map(|(name, value)| [Reply::text(name), Reply::text(value)])
            .collect(),
    ))
}

fn info(_: &mut Session, words: &[Bytes], settings: &Settings) -> Outcome {
    let version = env!("CARGO_PKG_VERSION");
    let sections = [
        (
            "Server",
            format!(
                "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\npulsar_version:\
                 {version}"
            ),
        ),
        (
            "Memory",
            format!(
                "maxmemory:{}\r\nmaxmemory_policy:noeviction",
                settings.bytes_max
            ),
        ),
        ("Persistence", "loading:0\r\naof_enabled:1".into()),
        ("Replication", "role:master".into()),
        ("Cluster", "cluster_enabled:0".into()),
    ];

    let is_wanted = |name| {
        words[1..].iter().any(|word| {
            [name, "all", "default", "everything"]
                .iter()
                .any(|name| is(word, name))
        })
    };
    let chosen = sections
        .iter()
        .filter(|(name, _)| words.len() == 1 || is_wanted(name));
    Ok(Reply::text(
        Vec::from_iter(chosen.map(|(name, lines)| format!("# {name}\r\n{lines}\r\n"))).join("\r\n"),
    ))
}
