//! Sessions on partitions in memory. Redis's own suite checks the single commands
//! (`tests/programs/redis.sh`).

use crate::script::{Input, Interpreter, Output};
use crate::{
    Effect, LogSpace, Millis, Owners, Partition, PasswordHash, Reply, Request, Session, Settings,
    Share, Work,
};
use proptest::prelude::*;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::sync::Mutex;

/// The real interpreter, on a thread.
struct Thread(mpsc::Sender<Input>, mpsc::Receiver<Output>);

impl Thread {
    fn new() -> Thread {
        let (inputs, inbox) = mpsc::channel();
        let (outbox, outputs) = mpsc::channel();
        std::thread::spawn(move || {
            crate::script::serve(move |output| {
                outbox.send(output).ok().and_then(|()| inbox.recv().ok())
            })
        });
        outputs.recv().unwrap();
        Thread(inputs, outputs)
    }
}

impl Interpreter for Thread {
    fn exchange(
        &mut self,
        input: Input,
    ) -> Pin<Box<dyn Future<Output = Result<Output, String>> + Send + '_>> {
        self.0.send(input).unwrap();
        Box::pin(std::future::ready(Ok(self.1.recv().unwrap())))
    }
}

struct Store {
    settings: Settings,
    partitions: Mutex<(Vec<Partition>, Thread)>,
}

impl Owners for Store {
    fn settings(&self) -> Arc<Settings> {
        Arc::new(self.settings.clone())
    }

    fn wall(&self) -> i64 {
        1_000_000
    }

    async fn call(&self, partition: u16, request: Request) -> Option<Vec<Reply>> {
        if let Work::Await(_, time) = request.work {
            tokio::time::sleep(time).await;
        }
        let (partitions, scripts) = &mut *self.partitions.lock().await;
        Some(
            partitions[usize::from(partition)]
                .perform(&request, scripts)
                .await,
        )
    }

    fn can_hold(&self, _: usize) -> bool {
        true
    }
}

impl Store {
    fn new(count: u16) -> Store {
        let partitions = (0..count)
            .map(|index| Partition::new(Share { index, count }))
            .collect();
        let settings = Settings {
            name: "s".into(),
            partitions: count,
            bytes_max: 0,
            password: None,
        };
        Store {
            settings,
            partitions: Mutex::new((partitions, Thread::new())),
        }
    }

    /// Sends bytes, and returns the replies with spaces for their line breaks.
    async fn send(&self, session: &mut Session, bytes: &[u8]) -> String {
        let mut output = Vec::new();
        session
            .serve((bytes, &mut output), self, std::future::pending())
            .await;
        String::from_utf8_lossy(&output)
            .replace("\r\n", " ")
            .trim_end()
            .into()
    }

    /// Sends commands, which `;` separates, in a new session.
    async fn ask(&self, commands: &str) -> String {
        self.send(&mut Session::new(1), lines(commands).as_bytes())
            .await
    }

    fn first(&mut self) -> &mut Partition {
        &mut self.partitions.get_mut().0[0]
    }
}

fn lines(commands: &str) -> String {
    commands.replace(';', "\n") + "\n"
}

fn replayed(effects: impl IntoIterator<Item = Effect>) -> Partition {
    let mut partition = Partition::new(Share { index: 0, count: 1 });
    for effect in effects {
        partition.replay(effect);
    }
    partition
}

fn contents(partition: &Partition) -> (Vec<Effect>, u64) {
    let effects = partition
        .snapshot()
        .effects()
        .filter(|effect| !matches!(effect, Effect::Base(_)))
        .collect();
    (effects, partition.bytes())
}

#[tokio::test]
async fn both_protocols_have_their_types() {
    let replies = Store::new(1)
        .ask("hset h a b;hgetall h;get x;hello 3;hgetall h;get x;smembers x")
        .await;
    assert!(
        replies.starts_with(":1 *2 $1 a $1 b $-1 %7") && replies.ends_with("%1 $1 a $1 b _ ~0"),
        "{replies}"
    );
}

#[tokio::test]
async fn clients_must_give_the_password() {
    let mut store = Store::new(1);
    store.settings.password = Some(PasswordHash::new("s", b"right"));
    let replies = store
        .ask("get a;multi;auth wrong;hello 3;auth right;get a")
        .await;
    let kinds = Vec::from_iter(
        replies
            .split(' ')
            .filter(|word| word.starts_with(['-', '+', '$'])),
    );

    assert_eq!(
        kinds,
        ["-NOAUTH", "-NOAUTH", "-WRONGPASS", "-NOAUTH", "+OK", "$-1"]
    );
    assert!(
        store
            .ask("*1\r\n$20000\r")
            .await
            .starts_with("-ERR Protocol error")
    );
}

#[tokio::test]
async fn a_browser_runs_no_command() {
    let store = Store::new(1);
    assert_eq!(
        [
            store.ask("POST / HTTP/1.1;set a 1").await,
            store.ask("get a").await
        ],
        ["", "$-1"]
    );
}

#[tokio::test]
async fn several_partitions_look_like_one() {
    let store = Store::new(3);
    assert_eq!(
        store
            .ask("set a 1;set b 2;set c 3;mget c x a b;dbsize")
            .await,
        "+OK +OK +OK *4 $1 3 $-1 $1 1 $1 2 :3"
    );
    assert_eq!(
        store.ask("scan 0;scan 1024;scan 2048").await,
        "*2 $4 1024 *1 $1 b *2 $4 2048 *1 $1 c *2 $1 0 *1 $1 a"
    );
    assert!(store.ask("mset a 1 b 2").await.starts_with("-CROSSSLOT"));
    assert!(
        store
            .ask("multi;get a;get b;exec")
            .await
            .ends_with("previous errors.")
    );
    assert!(
        store
            .ask("eval \"return redis.call('get', 'b')\" 1 a")
            .await
            .starts_with("-CROSSSLOT")
    );
    assert_eq!(
        store
            .ask("mset {a}x 1 {a}y 2;del a b x;flushall;dbsize")
            .await,
        "+OK :2 +OK :0"
    );
}

#[tokio::test]
async fn a_watch_sees_every_change() {
    for (change, runs) in [
        ("get a", true),
        ("set a 1", false),
        ("set a 1;del a", false),
        ("rpush a x", false),
        ("set b 1", true),
    ] {
        let store = Store::new(1);
        let mut session = Session::default();
        store.send(&mut session, b"watch a\n").await;
        store.ask(change).await;

        let replies = store
            .send(
                &mut session,
                lines("multi;select 2;incr n;exec;get n").as_bytes(),
            )
            .await;
        assert!(
            replies.ends_with(if runs { "*2 +OK :1 $1 1" } else { "*-1 $-1" }),
            "{change}: {replies}"
        );
    }
}

#[tokio::test]
async fn a_snapshot_forgets_no_watched_change() {
    let mut store = Store::new(1);
    let mut session = Session::default();
    store
        .send(
            &mut session,
            lines("incr a;incr a;incr a;watch a").as_bytes(),
        )
        .await;
    store.ask("incr a").await;
    *store.first() = replayed(store.first().snapshot().effects());
    assert_eq!(store.send(&mut session, b"multi\nexec\n").await, "+OK *-1");
}

#[tokio::test]
async fn expired_keys_never_return() {
    let mut store = Store::new(1);
    store.ask("set a 1 px 100;set b 1 pxat 1000200").await;
    let mut log = store.first().take_effects();
    store.first().advance(Millis(100));
    assert_eq!(store.ask("exists a;pttl b").await, ":1 :100");
    store.first().advance(Millis(101));
    log.extend(store.first().take_effects());
    *store.first() = replayed(log);
    assert_eq!(store.ask("exists a;pttl b").await, ":0 :99");
}

#[tokio::test]
async fn a_full_store_accepts_only_removals() {
    let mut store = Store::new(1);
    store.first().bytes_max = 1;
    let replies = store
        .ask("set a 1;set b 1;multi;del a;set b 1;exec;get a")
        .await;
    assert!(
        replies.matches("-OOM").count() == 2 && replies.ends_with("$1 1"),
        "{replies}"
    );

    store.first().free_space = LogSpace::None;
    assert!(store.ask("del a").await.contains("disks"));
    store.first().free_space = LogSpace::Little;
    assert_eq!(store.ask("del a").await, ":1");
    assert!(store.ask("spop s 9").await.contains("disks"));
}

#[tokio::test]
async fn slow_patterns_are_refused() {
    let store = Store::new(1);
    let name = "a".repeat(50_000);
    store.ask(&format!("set {name} 1")).await;
    for pattern in [
        format!("*{}b", &name[..1000]),
        format!("*[{}]", "b".repeat(1000)),
    ] {
        assert!(
            store
                .ask(&format!("keys {pattern}"))
                .await
                .contains("takes too long")
        );
    }

    assert_eq!(store.ask("keys *ab*").await, "*0");
}

#[tokio::test(start_paused = true)]
async fn a_client_may_send_before_it_reads() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let store = Store::new(1);
    let (mut client, server) = tokio::io::duplex(1 << 20);
    let set = format!(
        "*3\r\n$3\r\nset\r\n$1\r\na\r\n$1000000\r\n{}\r\n",
        "x".repeat(1_000_000)
    );
    let pipeline = [set.clone(), "get a\n".repeat(70), set.repeat(10)].concat();
    let talk = async move {
        client
            .write_all(pipeline.as_bytes())
            .await
            .expect("the session must take the whole pipeline");
        let mut replies = vec![0; 70 * 1_000_012 + 11 * 5];
        client.read_exact(&mut replies).await.unwrap();
        assert!(replies.ends_with("+OK\r\n".repeat(10).as_bytes()));
    };

    let mut session = Session::default();
    tokio::join!(
        session.serve(tokio::io::split(server), &store, std::future::pending()),
        talk
    );
}

#[tokio::test(start_paused = true)]
async fn a_blocked_client_takes_a_later_item() {
    let store = Store::new(1);
    let (client, server) = tokio::io::duplex(64);
    let mut session = Session::default();
    let (mut reader, mut writer) = tokio::io::split(client);
    let talk = async move {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        writer
            .write_all(b"blpop q 0.1\nblpop p q 0\nblpop q 0\n")
            .await
            .unwrap();
        let mut replies = [0; 23];
        reader.read_exact(&mut replies).await.unwrap();
        assert_eq!(&replies, b"*-1\r\n*2\r\n$1\r\nq\r\n$1\r\nx\r\n");
    };

    let push = async {
        for item in ["x", "y"] {
            tokio::time::sleep(Duration::from_secs(5)).await;
            store.ask(&format!("rpush q {item}")).await;
        }
    };
    tokio::join!(
        session.serve(tokio::io::split(server), &store, std::future::pending()),
        talk,
        push
    );
    assert_eq!(
        store.ask("llen q").await,
        ":1",
        "a client that has left must take nothing"
    );
}

#[tokio::test]
async fn scripts_convert_as_in_redis() {
    let store = Store::new(1);
    let cases = [
        (
            "return {1, 2.9, ARGV[1], true, false, {ok = 'a'}, nil, 5}",
            "*6 :1 :2 $1 v :1 $-1 +a",
        ),
        (
            "redis.call('set', KEYS[1], 7) return redis.call('incrby', KEYS[1], 1.0)",
            ":8",
        ),
        ("return redis.call('get', 'missing') == false", ":1"),
        ("return redis.pcall('lpop', KEYS[1]).err", "$65 WRONGTYPE"),
        ("redis.call('lpop', KEYS[1]) return 1", "-WRONGTYPE"),
        ("x = 1", "-ERR user_script:1: Attempt to modify"),
        ("redis.call = nil", "-ERR user_script:1: Attempt to modify"),
        (
            "local s, t = string.rep('x', 1e5), {} for i = 1, 1e4 do t[i] = s .. i end",
            "-ERR not enough memory",
        ),
        ("return #('y'):rep(1e5)", ":100000"),
        (
            "return io",
            "-ERR user_script:1: Script attempted to access",
        ),
        (
            "return loadstring",
            "-ERR user_script:1: Script attempted to access",
        ),
        ("return (", "-ERR Error compiling"),
        ("\\x1bLua", "-ERR Error compiling"),
        (
            "local t = {} t[1] = t return t",
            "-ERR a result may have at most 32 levels",
        ),
        ("return #string.rep('x', 2^28)", "-ERR not enough memory"),
        (
            "return redis.call('eval', 'return 1', 0)",
            "-ERR This Redis command is not allowed",
        ),
    ];
    for (script, start) in cases {
        let reply = store.ask(&format!("eval \"{script}\" 1 k v")).await;
        assert!(reply.starts_with(start), "{script}: {reply}");
    }

    let sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    assert!(
        store
            .ask(&format!("evalsha {sha} 0"))
            .await
            .starts_with("-NOSCRIPT")
    );
    assert_eq!(
        store
            .ask(&format!("script load 'return 1';evalsha {sha} 0"))
            .await,
        format!("$40 {sha} :1")
    );
}

#[tokio::test]
async fn a_full_store_makes_no_longer_name() {
    let mut store = Store::new(1);
    store.ask("rpush aa 1 2;rpush bb 3").await;
    store.first().bytes_max = 1;
    let before = store.first().bytes();
    let replies = store
        .ask(
            "rename aa aaa;renamenx aa aaa;lmove aa c left left;eval \"return \
             redis.call('rpoplpush', 'aa', 'c')\" 0",
        )
        .await;

    assert_eq!(
        (replies.matches("-OOM").count(), store.first().bytes()),
        (4, before),
        "{replies}"
    );
    assert_eq!(store.ask("rpoplpush aa bb;rename aa a").await, "$1 2 +OK");
}

#[tokio::test]
async fn only_own_errors_keep_earlier_changes() {
    let cases = [
        ("error('mine')", "$1 1"),
        ("redis.call('lpop', 'a')", "$1 1"),
        ("redis.pcall('zadd', 'z', 1, 'x')", "$1 1"),
        ("pcall(function() return cjson end)", "$1 1"),
        ("cjson.decode('1')", "$-1"),
        ("redis.setresp(3)", "$-1"),
        ("redis.call('zadd', 'z', 1, 'x')", "$-1"),
        ("string.rep('x', 2^28)", "$-1"),
        (
            "for i = 1, 9 do redis.pcall('set', i, string.rep('x', 2^20)) end",
            "$-1",
        ),
    ];
    for (end, expected) in cases {
        let mut store = Store::new(1);
        store.first().bytes_max = 1 << 20;
        let replies = store
            .ask(&format!("eval \"redis.call('set', 'a', 1) {end}\" 0;get a"))
            .await;
        assert!(replies.ends_with(expected), "{end}: {replies}");
    }
}

/// Any command with any short words.
fn commands() -> impl Strategy<Value = String> {
    // A blocked command would end the session, because no further input can come.
    let specs = crate::commands::ALL
        .iter()
        .filter(|spec| !matches!(spec.body, crate::commands::Body::Blocking(_)));
    let names = Vec::from_iter(
        specs
            .map(|spec| spec.name)
            .chain(["multi", "exec", "watch", "select"]),
    );
    let word =
        "[ab]|[ab]|-?[0-2]|left|right|ex|nx|count|''|-9223372036854775808|9223372036854775807";
    let command = (
        prop::sample::select(names),
        "[ab]",
        prop::collection::vec(word, 0..5),
    );
    let commands = prop::collection::vec(
        command.prop_map(|(name, key, words)| format!("{name} {key} {}", words.join(" "))),
        200,
    );
    commands.prop_map(|commands| commands.join(";"))
}

fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn an_undo_leaves_no_trace(first in commands(), second in commands()) {
        paused_runtime().block_on(async {
            // Equal names of two databases share a shard, so the order within a shard shows too.
            let (mut store, mut plain) = (Store::new(1), Store::new(1));
            let filled = "del a b;rpush a 0 1 a 1 b 1 2;hset b 0 0 1 1 a a b b;\
                          select 1;sadd a 0 1 2 a b;set b 1 ex 9";
            let selected = format!("select 1;{second}");
            for (before, undone) in [(&*first, &*second), (filled, &*first), (filled, &selected)] {
                tokio::join!(store.ask(before), plain.ask(before));
                let point = store.first().begin();
                store.ask(&undone.replace("script", "echo").replace("eval", "echo")).await;
                store.first().end(point, false);
                assert_eq!(
                    format!("{:?}", store.first().table()),
                    format!("{:?}", plain.first().table())
                );
                assert_eq!(store.first().take_effects(), plain.first().take_effects());
            }
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn logs_snapshots_and_exports_rebuild_the_table(commands in commands()) {
        paused_runtime().block_on(async {
            let (mut store, mut copy) = (Store::new(1), Store::new(1));
            store.ask(&commands).await;
            let (expected, snapshot) = (contents(store.first()), store.first().snapshot());
            assert_eq!(contents(&replayed(store.first().take_effects())), expected);
            assert_eq!(contents(&replayed(snapshot.effects())), expected);
            let exported: Vec<u8> = snapshot.export().flatten().collect();
            copy.send(&mut Session::default(), &exported).await;
            assert_eq!(contents(copy.first()), expected);
            store.ask("flushall").await;
            assert_eq!((store.first().bytes(), store.first().keys()), (0, 0));
        });
    }
}
