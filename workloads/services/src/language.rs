//! The file of `pulsar apply`: a section `[service.NAME]`, `[kv.NAME]` or `[troupe.NAME]` for each,
//! with the options of its `add` as the keys.

use crate::name::Name;
use crate::spec::{self, Fence, Kind, SERVICES_MAX, Share, Spec, StoreSpec, TroupeSpec};
use reports::size::Size;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::str::FromStr;
use std::time::Duration;
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

/// The size limit of the file.
pub const BYTES_MAX: usize = 256 << 10;
/// Each kind with the first word of its sections, and its keys.
const SECTIONS: [(Kind, &str, &str); 3] = [
    (
        Kind::Service,
        "service",
        "command, unit, ip, dir, check, with, after, on, user, env, start_time, stop_time, \
         check_every, check_timeout, check_misses, before_start, stop, reload, apart, keep, hold, \
         unfenced, shares",
    ),
    (
        Kind::Store,
        "kv",
        "listen, partitions, max_memory, password_file, password_hash, on",
    ),
    (
        Kind::Troupe,
        "troupe",
        "command, replicas, listen, password_file, password_hash, spread, timeout, replace_after, \
         max_log, on, user, dir, env",
    ),
];

/// Reads the file of a password.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> Result<Vec<u8>, String>;

/// A service, with the places of its keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The `NAME` of its section.
    pub name: Name,
    /// The keys of its section.
    pub spec: Spec,
    /// The line of each key. The empty key stands for the section.
    pub lines: BTreeMap<String, usize>,
}

impl Entry {
    fn empty(name: Name, kind: Kind, line: usize) -> Entry {
        let spec = Spec {
            store: (kind == Kind::Store).then(StoreSpec::default),
            troupe: (kind == Kind::Troupe).then(TroupeSpec::default),
            ..Spec::default()
        };
        Entry {
            name,
            spec,
            lines: [(String::new(), line)].into(),
        }
    }

    /// The line of a key, or else that of the section.
    pub fn line(&self, key: &str) -> Option<usize> {
        self.lines.get(key).or_else(|| self.lines.get("")).copied()
    }
}

/// A mistake, with the number of its line.
pub type LineMistake = (usize, String);

/// The offsets at which the lines of a text end.
struct Lines(Vec<usize>);

impl Lines {
    fn of(bytes: &[u8]) -> Lines {
        Lines(
            bytes
                .iter()
                .enumerate()
                .filter(|(_, byte)| **byte == b'\n')
                .map(|(at, _)| at)
                .collect(),
        )
    }

    fn at(&self, offset: usize) -> usize {
        self.0.partition_point(|end| *end < offset) + 1
    }
}

/// Reads the services of a file that names no other files.
///
/// # Errors
/// The first mistake.
pub fn read(bytes: &[u8]) -> Result<Vec<Entry>, LineMistake> {
    read_with(bytes, &|_| Err("no file can be read here".into()))
}

/// Reads the services of a file, in their order.
///
/// # Errors
/// The first mistake.
pub fn read_with(bytes: &[u8], read_file: ReadFile<'_>) -> Result<Vec<Entry>, LineMistake> {
    if bytes.len() > BYTES_MAX {
        return Err((1, format!("the file exceeds {} KiB", BYTES_MAX >> 10)));
    }

    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    let lines = Lines::of(bytes);
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let encoding = if matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            "UTF-16"
        } else {
            "another encoding"
        };
        (
            lines.at(error.valid_up_to()),
            format!("the file has {encoding}; save it as UTF-8"),
        )
    })?;

    let top = DeTable::parse(text).map_err(|error| {
        let at = error.span().map_or(0, |span| span.start);
        let line = text.lines().nth(lines.at(at) - 1).unwrap_or_default();
        (
            lines.at(at),
            format!("{}{}", error.message(), pasting_advice(line)),
        )
    })?;

    let mut sections = Vec::new();
    for (key, value) in top.get_ref() {
        match (
            value.get_ref(),
            SECTIONS
                .iter()
                .find(|(_, word, _)| key.get_ref().eq_ignore_ascii_case(word)),
        ) {
            (DeValue::Table(all), Some((kind, _, keys))) => {
                sections.extend(all.iter().map(|(name, pairs)| (name, pairs, *kind, *keys)))
            }
            _ => {
                return Err((
                    lines.at(key.span().start),
                    format!(
                        "{:?} cannot stand here; write [service.NAME], [kv.NAME] or \
                         [troupe.NAME], with single brackets",
                        key.get_ref()
                    ),
                ));
            }
        }
    }

    sections.sort_by_key(|(name, ..)| name.span().start);
    let mut entries: Vec<Entry> = Vec::new();
    for (name, section, kind, keys) in sections {
        let line = lines.at(name.span().start);
        let name: Name = name.get_ref().parse().map_err(|why| (line, why))?;
        if entries.iter().any(|entry| entry.name == name) {
            return Err((line, format!("{name} has two sections")));
        }

        if entries.len() == SERVICES_MAX {
            return Err((
                line,
                format!("a cluster can have at most {SERVICES_MAX} services"),
            ));
        }

        entries.push(entry(
            Entry::empty(name, kind, line),
            section,
            keys,
            &lines,
            read_file,
        )?);
    }

    Ok(entries)
}

fn entry(
    mut entry: Entry,
    section: &Spanned<DeValue<'_>>,
    keys: &str,
    lines: &Lines,
    read_file: ReadFile<'_>,
) -> Result<Entry, LineMistake> {
    let line = entry.line("").unwrap_or(1);
    let title = format!("{} {}", entry.spec.kind(), entry.name);
    let DeValue::Table(pairs) = section.get_ref() else {
        return Err((
            line,
            format!(
                "{} must stand in a section like [service.NAME], [kv.NAME] or [troupe.NAME], with \
                 single brackets",
                entry.name
            ),
        ));
    };

    let mut pairs = Vec::from_iter(pairs);
    pairs.sort_by_key(|(key, _)| key.span().start);
    for (key, value) in pairs {
        let line = lines.at(key.span().start);
        let key = key.get_ref().to_lowercase().replace('-', "_");
        let mistake = |why| (line, format!("{title}: {why}"));
        match value.get_ref() {
            value if keys.split(", ").any(|known| known == key) => {
                set(&mut entry, &key, value, read_file).map_err(mistake)?
            }
            DeValue::Table(_) => {
                return Err(mistake(format!(
                    "{key:?} is unknown; write a name with a dot as [service.\"a.b\"]"
                )));
            }
            _ => {
                return Err(mistake(format!(
                    "the key {key:?} is unknown; the keys are {keys}"
                )));
            }
        }

        if entry.lines.insert(key.clone(), line).is_some() {
            return Err(mistake(format!("{key} stands twice")));
        }
    }

    match entry.spec.clone().complete() {
        Ok(spec) => Ok(Entry { spec, ..entry }),
        Err(mistake) => Err((
            entry.line(mistake.key).unwrap_or(line),
            format!("{title}: {}", mistake.text),
        )),
    }
}

fn set(
    Entry { name, spec, .. }: &mut Entry,
    key: &str,
    value: &DeValue<'_>,
    read_file: ReadFile<'_>,
) -> Result<(), String> {
    let one = || text(key, value);
    match (key, value) {
        ("command", DeValue::String(line)) => {
            spec.command = vec!["/bin/sh".into(), "-c".into(), line.to_string()]
        }
        ("command", _) => spec.command = texts(key, value)?,
        ("unit", _) => spec.unit = Some(one()?),
        ("ip", _) => spec.ip = words(key, value)?,
        ("dir", _) => spec.set_dirs(texts(key, value)?),
        ("check_every", _) => spec.care.check_every = Some(spec::time(&one()?)?),
        ("check_timeout", _) => spec.care.check_timeout = Some(spec::time(&one()?)?),
        ("check_misses", _) => spec.care.check_misses = Some(number(key, value)?),
        ("before_start", _) => spec.care.before_start = Some(one()?),
        ("stop", _) => spec.care.stop = Some(one()?),
        ("reload", _) => spec.care.reload = Some(one()?),
        ("apart", _) => spec.care.apart = words(key, value)?,
        ("check", _) => spec.check = Some(one()?),
        ("with", _) => spec.with = Some(one()?.parse()?),
        ("after", _) => spec.after = words(key, value)?,
        ("on", _) => spec.on = words(key, value)?,
        ("user", _) => spec.user = Some(one()?),
        ("env", DeValue::Table(pairs)) => {
            let pairs = pairs
                .iter()
                .map(|(name, value)| Ok((name.get_ref().to_string(), text(key, value.get_ref())?)));
            spec.env = pairs.collect::<Result<_, String>>()?;
        }
        ("env", _) => {
            spec.env = texts(key, value)?
                .iter()
                .map(|pair| spec::variable(pair))
                .collect::<Result<_, _>>()?
        }
        ("start_time", _) => spec.start_time = Some(spec::time(&one()?)?),
        ("stop_time", _) => spec.stop_time = Some(spec::time(&one()?)?),
        ("keep", DeValue::Boolean(_)) => {
            return Err("keep takes the time between two checkpoints, such as \"60s\"".into());
        }
        ("keep", _) => spec.keep = Some(spec::time(&one()?)?),
        ("hold", DeValue::Boolean(holds)) => spec.hold = *holds,
        ("unfenced", DeValue::Boolean(is_unfenced)) => {
            spec.fence = if *is_unfenced {
                Fence::Waived
            } else {
                Fence::Checked
            }
        }
        ("hold" | "unfenced", _) => {
            return Err(format!("{key} takes true or false, without quotes"));
        }
        ("shares", _) => spec.shares = shares(value)?,
        ("listen", _) => spec.listen = Some(spec::listen(&one()?)?),
        ("password_file" | "password_hash", _) if spec.password.is_some() => {
            return Err("it can have only one password".into());
        }
        ("password_file", _) => spec.password = Some(spec::password(name, &read_file(&one()?)?)?),
        ("password_hash", _) => spec.password = Some(one()?.parse()?),
        ("replicas", _) => spec.troupe.get_or_insert_default().replicas = number(key, value)?,
        ("spread", _) => spec.troupe.get_or_insert_default().spread = Some(one()?),
        ("timeout", _) => spec.troupe.get_or_insert_default().timeout = spec::time(&one()?)?,
        ("replace_after", _) => {
            spec.troupe.get_or_insert_default().replace_after = spec::time(&one()?)?
        }
        ("max_log", _) => {
            spec.troupe.get_or_insert_default().max_log = Some(Size::ignoring_plus(&one()?)?.0)
        }
        ("partitions", _) => spec.store.get_or_insert_default().partitions = number(key, value)?,
        ("max_memory", _) => {
            spec.store.get_or_insert_default().max_memory = Size::ignoring_plus(&one()?)?.0
        }
        _ => return Err(format!("the key {key:?} is unknown")),
    }

    Ok(())
}

/// The end of an error about a line of TOML, if the line has a character that a web page or a word
/// processor puts in.
pub fn pasting_advice(line: &str) -> &'static str {
    if line.contains(['“', '”', '‘', '’']) {
        "; use straight quotes"
    } else if line.contains(|letter: char| letter.is_whitespace() && !letter.is_ascii()) {
        "; replace the no-break space in this line with a plain one"
    } else {
        ""
    }
}

fn text(key: &str, value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) if number.radix() == 10 => Ok(number.as_str().into()),
        _ => Err(format!("{key} takes a text in quotes")),
    }
}

fn number<T: FromStr>(key: &str, value: &DeValue<'_>) -> Result<T, String> {
    text(key, value)
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .ok_or_else(|| format!("{key} takes a small whole number"))
}

/// Reads a list, or a single text.
fn texts(key: &str, value: &DeValue<'_>) -> Result<Vec<String>, String> {
    match value {
        DeValue::Array(items) => items.iter().map(|item| text(key, item.get_ref())).collect(),
        _ => Ok(vec![text(key, value)?]),
    }
}

/// Like `texts`, and commas separate the words too.
fn words<T: FromStr<Err: ToString>>(key: &str, value: &DeValue<'_>) -> Result<Vec<T>, String> {
    let texts = texts(key, value)?;
    let words = texts.iter().flat_map(|text| text.split(',')).map(str::trim);
    words
        .map(|word| word.parse().map_err(|why: T::Err| why.to_string()))
        .collect()
}

fn shares(value: &DeValue<'_>) -> Result<Vec<Share>, String> {
    let value = ValueDeserializer::from(Spanned::new(0..0, value.clone()));
    Vec::deserialize(value).map_err(|error| {
        let why = error.message();
        format!("shares takes the list of 'pulsar apply --print': {why}")
    })
}

/// Quotes a text. All control characters are escaped, because the file may go to a terminal.
fn quote(text: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        '\n' => "\\n".into(),
        _ if c.is_control() => format!("\\u{:04x}", u32::from(c)),
        _ => c.into(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

fn exact_size(bytes: u64) -> String {
    let unit = [("G", 30), ("M", 20), ("K", 10)]
        .into_iter()
        .find(|(_, shift)| bytes.trailing_zeros() >= *shift);
    unit.map_or_else(
        || bytes.to_string(),
        |(unit, shift)| format!("{}{unit}", bytes >> shift),
    )
}

/// A key of a section, and its value as text. `None` if the section leaves the key out.
type Setting = (&'static str, Option<String>);

fn write_list(items: &[impl ToString]) -> Option<String> {
    let items: Vec<String> = items.iter().map(|item| quote(&item.to_string())).collect();
    (!items.is_empty()).then(|| format!("[{}]", items.join(", ")))
}

fn write_time(time: Duration) -> String {
    quote(&humantime::format_duration(time).to_string())
}

fn write_env(spec: &Spec) -> Option<String> {
    let pairs: Vec<String> = spec
        .env
        .iter()
        .map(|(key, value)| format!("{key} = {}", quote(value)))
        .collect();
    (!pairs.is_empty()).then(|| format!("{{ {} }}", pairs.join(", ")))
}

/// The list has one line, like all values, because `amend` replaces lines.
fn write_shares(shares: &[Share]) -> Option<String> {
    let write = |share: &Share| {
        let mut pairs = vec![
            format!("name = {}", quote(share.name.as_str())),
            format!("number = {}", share.number),
            format!("directory = {}", quote(&String::from(share.directory))),
            format!("protocol = {}", quote(&share.protocol.to_string())),
        ];
        pairs.extend(write_list(&share.clients).map(|list| format!("clients = {list}")));
        pairs.extend(share.read_only.then(|| "read_only = true".into()));
        pairs.extend(share.allow_root.then(|| "allow_root = true".into()));
        format!("{{ {} }}", pairs.join(", "))
    };
    let all = Vec::from_iter(shares.iter().map(write));
    (!all.is_empty()).then(|| format!("[{}]", all.join(", ")))
}

/// The settings that describe a program and its place.
fn program_settings(spec: &Spec) -> Vec<Setting> {
    let care = &spec.care;
    let dir = if care.more_dirs.is_empty() {
        spec.dir.as_deref().map(quote)
    } else {
        write_list(&Vec::from_iter(spec.dirs()))
    };
    let is_unfenced = spec.fence == Fence::Waived;

    vec![
        ("command", write_list(&spec.command)),
        ("unit", spec.unit.as_deref().map(quote)),
        ("ip", write_list(&spec.ip)),
        ("shares", write_shares(&spec.shares)),
        ("dir", dir),
        ("check", spec.check.as_deref().map(quote)),
        ("check_every", care.check_every.map(write_time)),
        ("check_timeout", care.check_timeout.map(write_time)),
        (
            "check_misses",
            care.check_misses.map(|count| count.to_string()),
        ),
        ("before_start", care.before_start.as_deref().map(quote)),
        ("stop", care.stop.as_deref().map(quote)),
        ("reload", care.reload.as_deref().map(quote)),
        ("apart", write_list(&care.apart)),
        ("with", spec.with.as_ref().map(Name::as_str).map(quote)),
        ("after", write_list(&spec.after)),
        ("on", write_list(&spec.on)),
        ("user", spec.user.as_deref().map(quote)),
        ("env", write_env(spec)),
        ("unfenced", is_unfenced.then(|| "true".into())),
        ("start_time", spec.start_time.map(write_time)),
        ("stop_time", spec.stop_time.map(write_time)),
        ("keep", spec.keep.map(write_time)),
        ("hold", spec.hold.then(|| "true".into())),
    ]
}

/// The settings of troupes and stores.
fn listener_settings(spec: &Spec) -> Vec<Setting> {
    let troupe = spec.troupe.as_ref();
    let store = spec.store.as_ref();
    let size = |bytes| quote(&exact_size(bytes));

    vec![
        (
            "listen",
            spec.listen.map(|address| quote(&address.to_string())),
        ),
        ("replicas", troupe.map(|troupe| troupe.replicas.to_string())),
        (
            "spread",
            troupe
                .and_then(|troupe| troupe.spread.as_deref())
                .map(quote),
        ),
        ("timeout", troupe.map(|troupe| write_time(troupe.timeout))),
        (
            "replace_after",
            troupe.map(|troupe| write_time(troupe.replace_after)),
        ),
        ("max_log", spec.max_log().map(size)),
        (
            "partitions",
            store.map(|store| store.partitions.to_string()),
        ),
        ("max_memory", store.map(|store| size(store.max_memory))),
        (
            "password_hash",
            spec.password.as_ref().map(|hash| quote(&hash.to_string())),
        ),
    ]
}

/// Writes one service as a section.
pub(crate) fn write(name: &Name, spec: &Spec) -> String {
    let name = if name.as_str().contains('.') {
        quote(name.as_str())
    } else {
        name.to_string()
    };
    let word = SECTIONS
        .iter()
        .find(|(kind, ..)| *kind == spec.kind())
        .map_or("", |(_, word, _)| word);
    let mut section = format!("[{word}.{name}]");

    for (key, value) in program_settings(spec)
        .into_iter()
        .chain(listener_settings(spec))
    {
        if let Some(value) = value {
            let _ = write!(section, "\n{key} = {value}");
        }
    }

    if let Some(key) = spec.unknown_key() {
        let _ = write!(
            section,
            "\n# Only a later version can print the option {}.",
            quote(key)
        );
    }
    section
}

/// The key that a user means in `pulsar ha set`, where it may look like a flag.
pub fn plain_key(key: &str) -> String {
    key.trim()
        .trim_start_matches('-')
        .to_lowercase()
        .replace('-', "_")
}

/// Applies the pairs of `pulsar ha set` to a description. A key that stands several times gets a
/// list, and an empty value unsets it.
///
/// # Errors
/// The first mistake.
pub fn amend(name: &Name, spec: &Spec, pairs: &[(String, String)]) -> Result<Entry, String> {
    let mut spec = spec.clone();
    let mut values = BTreeMap::<String, Vec<String>>::new();
    let keys = SECTIONS
        .iter()
        .find(|(kind, ..)| *kind == spec.kind())
        .map_or("", |(.., keys)| keys);
    for (key, value) in pairs {
        let key = plain_key(key);
        match (&*key, value.split_once('=')) {
            _ if keys.split(", ").all(|known| known != key) => {
                return Err(format!("the key {key:?} is unknown; the keys are {keys}"));
            }
            ("env", Some((variable, text))) => {
                spec.env.insert(variable.into(), text.into());
            }
            ("env", None) if value.is_empty() => spec.env.clear(),
            ("env", None) => {
                if spec.env.remove(value).is_none() {
                    return Err(format!(
                        "it has no variable {value:?}; set one with env=KEY=VALUE"
                    ));
                }
            }
            _ => {
                let is_flag =
                    ["hold", "unfenced"].contains(&&*key) && ["true", "false"].contains(&&**value);
                values.entry(key).or_default().extend(
                    (!value.is_empty()).then(|| if is_flag { value.clone() } else { quote(value) }),
                );
            }
        }
    }

    // The file's reader then judges the result, so both ways have the same keys and rules.
    let old = write(name, &spec.complete().map_err(|mistake| mistake.text)?);
    let kept = old
        .lines()
        .filter(|line| {
            line.split_once(" = ")
                .is_none_or(|(key, _)| !values.contains_key(key))
        })
        .map(str::to_owned);
    let new = values.iter().filter_map(|(key, values)| match &values[..] {
        [] => None,
        [one] => Some(format!("{key} = {one}")),
        all => Some(format!("{key} = [{}]", all.join(", "))),
    });
    let entries = read(Vec::from_iter(kept.chain(new)).join("\n").as_bytes());
    let title = format!("service {name}: ");

    entries
        .map_err(|(_, why)| why.trim_start_matches(&title).to_owned())?
        .pop()
        .ok_or_else(|| "it has no description".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_work_as_people_save_them() {
        let text = "\u{feff}[Service.z]\r\nUNIT = 'db'\r\nip = '::2, ::3'\r\n\
                    Start-Time = '2 MIN'\r\n\
                    [service.\"a.b\"]\r\ncommand = 'echo \"$A\"'\r\nstop_time = 5\r\n\
                    env = { A = \"\\u001b\\\\\\n\", B = 7 }\r\n\
                    [KV.k]\r\nlisten = '*:6379'\r\nMax-Memory = '1.5 GiB'\r\n\
                    partitions = 3\r\npassword_file = 'p'";
        let entries = read_with(text.as_bytes(), &|_| Ok(b"secret".into())).unwrap();
        let first = &entries[0];
        let second = &entries[1];
        assert_eq!(
            (
                first.name.as_str(),
                first.spec.ip.len(),
                first.spec.start_time().as_secs()
            ),
            ("z", 2, 120)
        );

        assert_eq!(
            (
                second.line("env"),
                second.line("dir"),
                &*second.spec.env["B"]
            ),
            (Some(8), Some(5), "7")
        );

        for entry in entries {
            let printed = write(&entry.name, &entry.spec);
            let again = read(printed.as_bytes()).unwrap().remove(0);
            assert!(
                !printed.contains('\u{1b}') && (again.name, again.spec) == (entry.name, entry.spec),
                "{printed}"
            );
        }
    }

    #[test]
    fn mistakes_name_their_line() {
        let deep = format!("\nx = {}", "[".repeat(100_000));
        let wrong: [(&[u8], usize, &str); 13] = [
            (b"[kv.a]\nlisten = '0.0.0.0:1'", 2, "needs a password"),
            (b"[kv.a]\nlisten = 1\nunit = 'a'", 3, "the keys are listen"),
            (b"[kv.a]\nlisten = 1\nmax_memory = 256", 3, "too little"),
            (b"[service.a]\nunit = 'a'\nchek = 'b'", 3, "the keys are"),
            (b"[service.a]\nunit = 'a'\nUnit = 'b'", 3, "twice"),
            (b"\n[service.a]\n", 2, "needs a command"),
            (b"[service.a]\n\nip = '10.0.0.300'", 3, "no address"),
            (b"\n\n[services.a]", 3, "[service.NAME]"),
            ("[service.a]\nunit = “a”".as_bytes(), 2, "straight quotes"),
            (
                "[service.a]\nunit =\u{a0}'a'".as_bytes(),
                2,
                "no-break space",
            ),
            (b"\xff\xfe[\0", 1, "UTF-16"),
            (b"\n# \xe4", 2, "UTF-8"),
            (deep.as_bytes(), 2, ""),
        ];

        for (bytes, line, words) in wrong {
            let found = read(bytes).unwrap_err();
            assert!(
                found.0 == line && found.1.contains(words),
                "{found:?} lacks {line} and {words}"
            );
        }
    }

    #[test]
    fn set_changes_only_its_keys() {
        let text = b"[service.a]\ncommand = ['x', 'y']\nip = '::2'\ncheck = 'c'\ndir = '/m'\n\
                     env = { A = '1', B = '2' }";
        let Entry { name, spec, .. } = read(text).unwrap().remove(0);
        let set = |line: &str| {
            amend(
                &name,
                &spec,
                &Vec::from_iter(line.split(' ').map(|pair| spec::variable(pair).unwrap())),
            )
        };
        let new =
            set("check-every=5s ip=::2,::3 env=A env=C=\"\n dir=/m dir=/log stop=s check_misses=7")
                .unwrap()
                .spec;
        let changed = Vec::from_iter(spec.differences(&new).into_iter().map(|(key, _)| key));

        assert_eq!(
            changed,
            ["ip", "dir", "env", "check_every", "check_misses", "stop"]
        );
        assert_eq!(Vec::from_iter(new.env.values()), ["2", "\"\n"]);
        assert_eq!(
            serde_json::from_value::<Spec>(serde_json::to_value(&new).unwrap()).unwrap(),
            new
        );
        assert_eq!(
            set("check=").unwrap().spec,
            Spec {
                check: None,
                ..spec.clone()
            }
        );

        let wrong = [
            ("chek=x", "the keys are"),
            ("check= check_every=1s", "needs a check"),
            ("check_misses=0", "at least 1"),
            ("env=X", "no variable"),
        ];
        for (line, words) in wrong {
            assert!(set(line).unwrap_err().contains(words), "{line}");
        }
    }
}
