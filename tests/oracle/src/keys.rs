//! Clients of `pulsar kv`, and the check that one order explains all their replies. The simulator
//! and real clusters share them.

use crate::linear::{self, Call, Gathered, Spec, Verdict};
use cluster::testing::Rng;
use parking_lot::Mutex;
use std::hash::Hash;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

/// The clients move on to another key after this many calls. Calls with unknown outcomes make a
/// search grow quickly.
const CALLS_PER_KEY: usize = 40;
const CONFIGURATIONS_MAX: usize = 2_000_000;

/// A connection to a store.
pub struct Client<S>(BufReader<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// Uses this stream.
    pub fn new(stream: S) -> Self {
        Client(BufReader::new(stream))
    }

    /// Sends commands, which `;` separates, and returns the last reply. That is a list of values
    /// with spaces between them. `None` if the connection has ended.
    pub async fn ask(&mut self, commands: &str) -> Option<String> {
        let mut bytes = String::new();
        for words in commands
            .split(';')
            .map(|command| Vec::from_iter(command.split(' ')))
        {
            bytes += &format!("*{}\r\n", words.len());
            for word in &words {
                bytes += &format!("${}\r\n{word}\r\n", word.len());
            }
        }

        self.0.write_all(bytes.as_bytes()).await.ok()?;
        let mut last = None;
        for _ in commands.split(';') {
            last = Some(self.reply().await?);
        }
        last
    }

    async fn reply(&mut self) -> Option<String> {
        let mut values = Vec::new();
        let mut missing = 1;
        while missing > 0 {
            let mut line = String::new();
            self.0.read_line(&mut line).await.ok()?;
            missing -= 1;
            match line.trim_end().split_at_checked(1)? {
                ("$" | "*", "-1") => values.push("nil".into()),
                ("*", count) => missing += count.parse::<usize>().ok()?,
                ("$", length) => {
                    let mut value = vec![0; length.parse::<usize>().ok()? + 2];
                    self.0.read_exact(&mut value).await.ok()?;
                    values.push(String::from_utf8_lossy(&value[..value.len() - 2]).into_owned());
                }
                (_, text) => values.push(text.into()),
            }
        }

        Some(values.join(" "))
    }
}

/// A command on a key that holds a number.
#[derive(Clone, Copy, Debug)]
enum Act {
    Get,
    Add(u64),
    /// Adds 1 twice in a transaction.
    AddTwice,
    SetNew(u64),
    Take,
}

impl Act {
    fn commands(self, key: usize) -> String {
        match self {
            Act::Get => format!("get k{key}"),
            Act::Add(step) => format!("incrby k{key} {step}"),
            Act::AddTwice => format!("multi;incr k{key};incr k{key};exec"),
            Act::SetNew(value) => format!("setnx k{key} {value}"),
            Act::Take => format!("getdel k{key}"),
        }
    }
}

struct Number;

impl Spec for Number {
    type State = Option<u64>;
    type Act = Seen;

    fn apply(&self, state: &Option<u64>, (act, reply): &Self::Act) -> Vec<Option<u64>> {
        let old = state.unwrap_or(0);
        let shown = state.map_or("nil".into(), |value| value.to_string());
        let (next, expected) = match *act {
            _ if reply.as_ref().is_some_and(|reply| reply.starts_with("OOM")) => {
                return vec![*state];
            }
            Act::Get => (*state, shown),
            Act::Add(step) => (Some(old + step), (old + step).to_string()),
            Act::AddTwice => (Some(old + 2), format!("{} {}", old + 1, old + 2)),
            Act::SetNew(value) => (state.or(Some(value)), u8::from(state.is_none()).to_string()),
            Act::Take => (None, shown),
        };

        Vec::from_iter(
            reply
                .as_ref()
                .is_none_or(|reply| *reply == expected)
                .then_some(next),
        )
    }

    fn fingerprint(&self, state: &Option<u64>, hasher: &mut Gathered) {
        state.hash(hasher);
    }
}

/// A command with its reply, if one has come.
type Seen = (Act, Option<String>);

#[derive(Default)]
struct Record {
    clock: u64,
    /// The calls on each key.
    keys: Vec<Vec<Call<Seen>>>,
}

/// The calls of all clients.
#[derive(Default)]
pub struct Transcript(Mutex<Record>);

impl Transcript {
    /// Makes a random call. Returns false if the connection has ended.
    pub async fn call(
        &self,
        client: &mut Client<impl AsyncRead + AsyncWrite + Unpin>,
        rng: &mut Rng,
    ) -> bool {
        let act = match rng.below(10) {
            0..4 => Act::Get,
            4..7 => Act::Add(1 + rng.below(1000)),
            7 => Act::AddTwice,
            8 => Act::SetNew(rng.below(1000)),
            _ => Act::Take,
        };
        let key = {
            let keys = &mut self.0.lock().keys;
            if keys.last().is_none_or(|calls| calls.len() >= CALLS_PER_KEY) {
                keys.push(Vec::new());
            }
            keys.len() - 1
        };
        self.perform(client, key, act).await
    }

    /// Reads every key. Returns false if the connection has ended.
    pub async fn read_all(&self, client: &mut Client<impl AsyncRead + AsyncWrite + Unpin>) -> bool {
        let count = self.0.lock().keys.len();
        for key in 0..count {
            if !self.perform(client, key, Act::Get).await {
                return false;
            }
        }
        true
    }

    /// A call counts as unknown from its start, because its client may die.
    async fn perform(
        &self,
        client: &mut Client<impl AsyncRead + AsyncWrite + Unpin>,
        key: usize,
        act: Act,
    ) -> bool {
        let place = {
            let Record { clock, keys } = &mut *self.0.lock();
            *clock += 1;
            keys[key].push(Call {
                begun: *clock,
                ended: u64::MAX,
                must: false,
                ways: vec![vec![(act, None)]],
            });
            keys[key].len() - 1
        };
        let Some(reply) = client.ask(&act.commands(key)).await else {
            return false;
        };

        let Record { clock, keys } = &mut *self.0.lock();
        *clock += 1;
        keys[key][place] = Call {
            begun: keys[key][place].begun,
            ended: *clock,
            must: true,
            ways: vec![vec![(act, Some(reply))]],
        };
        true
    }

    /// Returns the number of calls with a reply.
    ///
    /// # Errors
    /// If no order explains the replies.
    pub fn check(&self) -> Result<u64, String> {
        let keys = &self.0.lock().keys;
        for (key, calls) in keys.iter().enumerate() {
            let calls = Vec::from_iter(
                calls
                    .iter()
                    .filter(|call| call.must || !matches!(call.ways[0][0].0, Act::Get))
                    .cloned(),
            );
            let verdict = linear::check(&Number, None, &calls, CONFIGURATIONS_MAX);
            if !matches!(verdict, Verdict::Linear { .. }) {
                let lines = calls.iter().enumerate().map(|(at, call)| {
                    format!("\n{at}: {}..{} {:?}", call.begun, call.ended, call.ways)
                });
                return Err(format!(
                    "no order explains the calls on k{key}: {verdict:?}{}",
                    lines.collect::<String>()
                ));
            }
        }

        Ok(keys.iter().flatten().filter(|call| call.must).count() as u64)
    }
}
