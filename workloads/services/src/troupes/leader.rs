//! One term of a troupe's leader. One task takes calls in, one for each member follows the voter's
//! plans, one makes the nested calls, and one looks for old verdicts.
//!
//! Invariant: the task that changes the log keeps the [`LeaderState`] until the change is durable.
//! So callers and members hear only of durable entries.

use super::log::{Entry, Ids, Log};
use super::member::{Act, Difference, Digest, Index, Nested, NestedAnswer, Order, Report, Trial};
use super::trial::Trials;
use super::voter::{Image, Plan, ReplyVoter};
use super::{Answer, Call, Refusal};
use crate::builtin::{BuiltinTerm, Figures};
use crate::calls::{Incoming, Memory, Recall};
use crate::catalog::IMAGE_SUFFIX;
use crate::catalog::kind::GroupKind;
use crate::journal::{Files, Journal, Reader};
use crate::messages::figures::Roster;
use crate::spec::Spec;
use crate::store::Store;
use bytes::Bytes;
use cluster::{BoxFuture, watch};
use failure::{Context, Failure, Outcome};
use reports::events::Kind;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, timeout};

/// The pause between two looks at an idle member, and at one that waits for its rebuild.
const TICK: Duration = Duration::from_millis(250);
/// The time that a member gets beyond the limit of a call.
const SLACK: Duration = Duration::from_secs(5);
/// The time limit of an image.
const IMAGE_TIME_MAX: Duration = Duration::from_secs(120);
/// A nested call fails after this time. Two troupes that call each other at once would otherwise
/// wait for ever.
const NESTED_TIME_MAX: Duration = Duration::from_secs(60);
/// The leader takes no call in while this many wait for their verdicts.
const UNDECIDED_MAX: Index = 1024;
/// The leader also takes no call in while those that wait have this size.
const UNDECIDED_BYTES_MAX: usize = 16 << 20;
/// This many may wait even close to the limit of the log.
const UNDECIDED_MIN: Index = 8;
/// How often a trial is repeated to tell a clock from random numbers.
const REPEATS: usize = 3;
/// The leader shrinks the log in its memory to this many calls.
const WINDOW_CALLS: usize = 4096;
/// The leader also shrinks that log to this size.
const WINDOW_BYTES: usize = 32 << 20;
/// The number of repeated calls that may wait for a search of the journal. Further callers try
/// again.
const SEARCHES_MAX: usize = 64;
/// The space in the journal that is kept for verdicts.
const SPARE_BYTES: u64 = 4 << 20;
/// A troupe counts as diverging after this many disagreements within [`DIVERGING_TIME`].
const DIVERGING_COUNT: usize = 3;
/// A disagreement counts for this long.
const DIVERGING_TIME: Duration = Duration::from_secs(600);

/// A caller whose verdict only the journal has, and the index of the call.
type Search = (Incoming, Index);

/// All that the tasks share.
struct LeaderState<'a> {
    voter: ReplyVoter,
    ids: Ids,
    journal: Journal<'a>,
    /// The entries that the journal lacks.
    record: Vec<u8>,
    waiters: BTreeMap<Index, Vec<Incoming>>,
    /// The calls that have found no space.
    refused: Memory,
    /// The times of the last disagreements.
    disagreements: VecDeque<Instant>,
    trials: Trials,
}

struct Leader<'a> {
    home: &'a BuiltinTerm<'a>,
    leader_state: Mutex<LeaderState<'a>>,
    /// Counts the changes of the state.
    changes: watch::Sender<u64>,
    log_files: Files<'a>,
    image_files: Files<'a>,
    images: Mutex<Journal<'a>>,
    last_serial: AtomicU64,
}

fn entries(record: &[u8]) -> Outcome<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut rest = record;
    while !rest.is_empty() {
        let entry;
        (entry, rest) = postcard::take_from_bytes(rest)
            .context(|| "a newer version has written its log".into())?;
        entries.push(entry);
    }
    Ok(entries)
}

fn encode(value: &impl serde::Serialize) -> Bytes {
    postcard::to_vec(value)
        .expect("a vector takes any value")
        .into()
}

fn answer_in(log: &Log, index: Index) -> Answer {
    log.get(index)
        .and_then(|logged| logged.verdict.clone())
        .ok_or(Refusal::Unknown)?
        .map_err(Refusal::Void)
}

async fn read_image(reader: &mut Reader<'_>) -> Outcome<Option<Image>> {
    let record = reader.next().await?;
    record
        .map(|record| postcard::from_bytes(&record))
        .transpose()
        .context(|| "a newer version has written its image".into())
}

/// Reads old calls from the journal.
struct Replay<'a> {
    reader: Reader<'a>,
    log: Log,
}

impl Replay<'_> {
    /// Reads until the call with this index has its verdict.
    async fn reach(&mut self, index: Index) -> Outcome<&Log> {
        let mut has_ended = false;
        while self.log.decided <= index
            || self.log.decided < index + UNDECIDED_MAX / 2
                && self.log.bytes_from(index) < UNDECIDED_BYTES_MAX / 8
        {
            self.log.forget(index);
            match self.reader.next().await? {
                Some(record) => {
                    for entry in entries(&record)? {
                        self.log.apply(entry);
                    }
                }
                None if self.log.decided > index => break,
                // The reader may have seen the end before the last records.
                None if std::mem::replace(&mut has_ended, true) => {
                    return Err(Failure::new(format!("its log lacks call {}", index + 1)));
                }
                None => {}
            }
        }

        Ok(&self.log)
    }
}

/// Leads a troupe until a journal fails.
pub(crate) async fn lead(home: &BuiltinTerm<'_>) -> Outcome<Infallible> {
    let inbox = home.services.calls.open(&home.service.name, home.term);
    let store = Store::wait_for(&home.services.node, &home.service).await?;
    let key = home.service.data_key();
    let image_key = format!("{key}{IMAGE_SUFFIX}");
    let log_files = Files::open(&store, &key).await?;
    let image_files = Files::open(&store, &image_key).await?;

    let mut reader = log_files.read().await?;
    let mut log = Log::default();
    let mut ids = Ids::default();
    while let Some(record) = reader.next().await? {
        for entry in entries(&record)? {
            ids.note(&entry, &log);
            log.apply(entry);
        }
        if log.end() - log.base > 2 * WINDOW_CALLS as Index
            || record.len() > WINDOW_BYTES / WINDOW_CALLS
        {
            log.shrink_to(WINDOW_CALLS, WINDOW_BYTES);
        }
    }

    let journal = reader.into_journal(home.is_held, home.seed()).await?;
    let mut reader = image_files.read().await?;
    let image = read_image(&mut reader).await?;

    // This leader only ever replaces the segment, so it needs no end of it.
    let images = reader.into_journal(home.is_held, home.seed()).await?.into();
    let replicas = usize::from(home.service.spec.parts() - 1);
    let voter = ReplyVoter::new(log, image, replicas);
    let leader_state = LeaderState {
        voter,
        ids,
        journal,
        record: Vec::new(),
        waiters: BTreeMap::new(),
        refused: Memory::default(),
        disagreements: VecDeque::new(),
        trials: Trials::default(),
    }
    .into();

    let leader = Leader {
        home,
        leader_state,
        changes: watch::Sender::new(0),
        log_files,
        image_files,
        images,
        last_serial: AtomicU64::new(1),
    };
    leader.change(|_| {}).await?;

    let (searches, searched) = mpsc::channel(SEARCHES_MAX);
    let mut tasks: Vec<BoxFuture<'_, Outcome<Infallible>>> = vec![
        Box::pin(leader.follow_catalog()),
        Box::pin(leader.take_calls(inbox, searches)),
        Box::pin(leader.make_nested_calls()),
        Box::pin(leader.find_old_verdicts(searched)),
    ];
    for member in 0..replicas {
        tasks.push(Box::pin(leader.direct(member)));
    }

    std::future::poll_fn(|cx| {
        tasks
            .iter_mut()
            .map(|task| task.as_mut().poll(cx))
            .find(Poll::is_ready)
            .unwrap_or(Poll::Pending)
    })
    .await
}

impl LeaderState<'_> {
    fn add(&mut self, entry: Entry) {
        self.record.extend_from_slice(&encode(&entry));
        self.ids.note(&entry, &self.voter.log);
        if matches!(entry, Entry::Disagreement) {
            self.disagreements.push_front(Instant::now());
            self.disagreements.truncate(DIVERGING_COUNT);
        }
        self.voter.log.apply(entry);
    }
}

impl<'a> Leader<'a> {
    fn answer(&self, caller: &Incoming, answer: &Answer) {
        self.home.services.calls.answer(caller, encode(answer));
    }

    /// Changes the leader's state, and makes the new entries durable.
    async fn change<T>(&self, change: impl FnOnce(&mut LeaderState<'a>) -> T) -> Outcome<T> {
        let mut leader_state = self.leader_state.lock().await;
        let result = change(&mut leader_state);
        self.settle(&mut leader_state).await.map(|()| result)
    }

    async fn settle(&self, leader_state: &mut LeaderState<'a>) -> Outcome<()> {
        while let Some(entry) = leader_state.voter.next_entry() {
            leader_state.add(entry);
        }
        if !leader_state.record.is_empty() {
            leader_state
                .journal
                .append(&std::mem::take(&mut leader_state.record))
                .await?;
            while let Some(callers) = leader_state
                .waiters
                .first_entry()
                .filter(|first| *first.key() < leader_state.voter.log.decided)
            {
                let answer = answer_in(&leader_state.voter.log, *callers.key());
                for caller in &callers.remove() {
                    self.answer(caller, &answer);
                }
            }
        }

        for (member, fault) in leader_state.voter.news.drain(..) {
            let name = &self.home.service.name;
            let text = format!(
                "member {} of troupe {name} is rebuilt, because its program {fault}",
                member + 1
            );
            self.home.services.node.events().add_about(
                Some(name.to_string()),
                Kind::MemberReplaced,
                true,
                text,
            );
        }

        self.changes.send_modify(|count| *count += 1);
        Ok(())
    }

    async fn follow_catalog(&self) -> Outcome<Infallible> {
        loop {
            let world = self
                .home
                .services
                .world
                .borrow()
                .clone()
                .unwrap_or_default();
            let roster = self.change(|leader_state| {
                let own = world
                    .catalog
                    .get(&self.home.service.name)
                    .filter(|own| own.born == self.home.service.born);
                if let Some(own) = &own {
                    leader_state.voter.want(
                        own.edition,
                        &own.spec.command,
                        own.excused == own.edition,
                    )
                }

                for (member, part) in world
                    .catalog
                    .parts(&self.home.service.name)
                    .skip(1)
                    .enumerate()
                {
                    if own.is_some() && world.holder(&part.group).is_none() {
                        leader_state.voter.set_present(member, false);
                    }
                }

                leader_state.voter.log.shrink_to(WINDOW_CALLS, WINDOW_BYTES);
                let is_diverging = leader_state
                    .disagreements
                    .get(DIVERGING_COUNT - 1)
                    .is_some_and(|at| at.elapsed() < DIVERGING_TIME);
                Roster {
                    is_diverging,
                    log_bytes: leader_state.journal.bytes(),
                    differs: leader_state.trials.differs,
                    ..leader_state.voter.roster()
                }
            });
            self.home.report(Figures::Troupe(roster.await?));
            sleep(TICK).await;
        }
    }

    async fn take_calls(
        &self,
        mut inbox: mpsc::UnboundedReceiver<Incoming>,
        searches: mpsc::Sender<Search>,
    ) -> Outcome<Infallible> {
        let mut changes = self.changes.subscribe();
        let mut next = None;
        let mut full_until = Instant::now();
        loop {
            let first = match next.take() {
                Some(first) => first,
                None => inbox
                    .recv()
                    .await
                    .ok_or_else(|| Failure::new("another term has begun"))?,
            };

            let mut leader_state = self.leader_state.lock().await;
            let mut old = Vec::new();
            let log = &leader_state.voter.log;
            let lacks_space = |journal: &Journal<'_>| journal.free_space() < SPARE_BYTES;
            let mut count = log.end() - log.decided;
            let mut bytes = log.bytes_from(log.decided);

            if lacks_space(&leader_state.journal)
                && full_until <= Instant::now()
                && leader_state.journal.reserve(SPARE_BYTES).await.is_err()
            {
                full_until = Instant::now() + SLACK;
            }

            let left = self
                .home
                .spec(Spec::max_log)
                .unwrap_or(u64::MAX)
                .saturating_sub(leader_state.journal.bytes());

            // Each call that waits may get a reply of the largest size.
            let most = (left / super::LINE_BYTES_MAX as u64).clamp(UNDECIDED_MIN, UNDECIDED_MAX);
            next = Some(first);
            while count < most
                && bytes < UNDECIDED_BYTES_MAX
                && leader_state.record.len() < super::LINE_BYTES_MAX
                && let Some(caller) = next.take()
            {
                count += 1;
                bytes += caller.body.len();
                next = inbox.try_recv().ok();

                let has_space = !lacks_space(&leader_state.journal)
                    && (leader_state.record.len() as u64) < left;
                if let Some(search) = self.admit(&mut leader_state, caller, has_space) {
                    old.push(search);
                }
            }

            self.settle(&mut leader_state).await?;
            drop(changes.borrow_and_update());
            let has_majority = leader_state.voter.roster().has_majority;
            drop(leader_state);
            for search in old {
                let _ = searches.try_send(search);
            }

            if count >= most || bytes >= UNDECIDED_BYTES_MAX {
                let _ = changes.changed().await;
                // Callers repeat their calls, and the copies would take the space that all stores
                // of this node share.
                while !has_majority && inbox.try_recv().is_ok() {}
            }
        }
    }

    /// Logs a new call, or answers a repeated one. Returns the caller if only the journal has its
    /// verdict.
    fn admit(
        &self,
        leader_state: &mut LeaderState<'a>,
        caller: Incoming,
        has_space: bool,
    ) -> Option<Search> {
        let mut call: Call = postcard::from_bytes(&caller.body).ok()?;
        let id = call.id.get_or_insert_with(|| {
            [
                b"node ",
                &encode(&(caller.ticket.caller, caller.ticket.number))[..],
            ]
            .concat()
            .into()
        });

        let log = &leader_state.voter.log;
        let found = leader_state.ids.find(id);
        let index = found.map_or(log.end(), |(index, _)| index);
        let answer = match found {
            Some((_, known)) if known.line != Digest::of(&call.line) => Err(Refusal::Conflict),
            Some((_, known)) if index < log.decided => {
                match known
                    .verdict
                    .as_ref()
                    .or_else(|| log.get(index)?.verdict.as_ref())
                {
                    Some(verdict) => verdict.clone().map_err(Refusal::Void),
                    None => return Some((caller, index)),
                }
            }
            // The refusal is not in the log, so the call must never enter it in this term.
            None if !has_space || leader_state.refused.recall(caller.ticket) != Recall::New => {
                leader_state.refused.remember(caller.ticket, Bytes::new());
                Err(Refusal::Full)
            }
            _ => {
                if found.is_none() {
                    leader_state.add(Entry::Call(call));
                }
                let callers = leader_state.waiters.entry(index).or_default();
                callers.retain(|other| {
                    (other.ticket.caller, other.ticket.number)
                        != (caller.ticket.caller, caller.ticket.number)
                });
                callers.push(caller);
                return None;
            }
        };
        self.answer(&caller, &answer);
        None
    }

    /// One pass through the journal serves all callers that wait.
    async fn find_old_verdicts(&self, mut searches: mpsc::Receiver<Search>) -> Outcome<Infallible> {
        let mut waiting = Vec::new();
        while searches.recv_many(&mut waiting, SEARCHES_MAX).await > 0 {
            let mut replay = Replay {
                reader: self.log_files.read().await?,
                log: Log::default(),
            };
            waiting.sort_by_key(|(_, index)| *index);
            for (caller, index) in waiting.drain(..) {
                self.answer(&caller, &answer_in(replay.reach(index).await?, index));
            }
        }
        std::future::pending().await
    }

    async fn make_nested_calls(&self) -> Outcome<Infallible> {
        let mut changes = self.changes.subscribe();
        loop {
            let _ = changes.changed().await;
            let wanted = {
                let LeaderState { voter, .. } = &*self.leader_state.lock().await;
                let index = voter.log.decided;
                let first = voter.log.get(voter.log.decided);
                voter.nested_call().zip(first).map(|(nested, first)| {
                    (
                        nested.clone(),
                        index,
                        first.nested.len(),
                        first.call.callers.clone(),
                    )
                })
            };
            let Some((nested, index, count, callers)) = wanted else {
                continue;
            };

            let answer = self.call_other(&nested, (index, count), callers).await;
            self.change(|leader_state| {
                if leader_state.voter.log.decided == index {
                    leader_state.add(Entry::Nested(nested.digest(), answer));
                }
            })
            .await?;
        }
    }

    /// Each leader makes the call with the same id, so the other troupe executes it once.
    async fn call_other(
        &self,
        nested: &Nested,
        place: (Index, usize),
        mut callers: Vec<crate::name::Name>,
    ) -> NestedAnswer {
        let services = self.home.services;
        let own = &self.home.service;
        let name = &nested.troupe;
        callers.push(own.name.clone());
        if callers.contains(name) {
            return Err(format!("troupe {name} waits for this very call"));
        }

        let world = services.world.borrow().clone().unwrap_or_default();
        let other = world
            .catalog
            .get(name)
            .filter(|other| other.kind() == GroupKind::Leader);
        let born = other
            .ok_or_else(|| format!("there is no troupe {name}"))?
            .born;
        let mut call = Call {
            callers,
            ..Call::new(nested.id.as_deref(), &nested.line)?
        };

        call.id.get_or_insert_with(|| {
            [b"troupe ", &encode(&(&own.name, own.born, place))[..]]
                .concat()
                .into()
        });
        services
            .call_troupe(name, born, &call, NESTED_TIME_MAX)
            .await
            .map_err(|refusal| refusal.to_string())
    }

    /// Gives a member an order. `None` if it does not answer.
    async fn ask(&self, member: usize, act: Act) -> Option<Report> {
        postcard::from_bytes(&self.ask_with(member, act, None).await?).ok()
    }

    async fn ask_with(&self, member: usize, act: Act, trial: Option<&Trial>) -> Option<Bytes> {
        let own = &self.home.service;
        let limit = self
            .home
            .spec(|spec| spec.troupe.clone().unwrap_or_default().timeout);
        let patience = match act {
            Act::Save | Act::Restore(..) => IMAGE_TIME_MAX,
            Act::Quit => TICK,
            // The start of the second program has a limit of its own.
            _ if trial.is_some() => 2 * limit + SLACK,
            _ => limit + SLACK,
        };
        let order = encode(&Order {
            serial: (
                self.home.term,
                self.last_serial.fetch_add(1, Ordering::Relaxed),
            ),
            limit,
            act,
        });

        let order = match trial {
            Some(trial) => [order, encode(trial)].concat().into(),
            None => order,
        };
        let group = own.name.part(member as u16 + 1);
        let answer = self
            .home
            .services
            .calls
            .call(&group, own.born, order, patience);

        // The other members may wait for this one's image, so a death must end the wait.
        let mut worlds = self.home.services.world.subscribe();
        let had_owner = worlds
            .borrow()
            .as_ref()
            .is_some_and(|world| world.holder(&group).is_some());
        let owner_is_gone = async {
            let _ = worlds
                .wait_for(|world| {
                    world
                        .as_ref()
                        .is_some_and(|world| world.holder(&group).is_none())
                })
                .await;
        };
        tokio::select! {
            biased;
            answer = answer => answer,
            () = owner_is_gone, if had_owner => None,
        }
    }

    /// Like `ask`, and tells the voter the result.
    async fn order(&self, member: usize, act: Act) -> Outcome<Option<Report>> {
        let report = self.ask(member, act).await;
        self.change(|leader_state| match &report {
            Some(report) => leader_state
                .voter
                .hear(member, report.state.clone(), Instant::now()),
            None => leader_state.voter.set_present(member, false),
        })
        .await?;
        Ok(report)
    }

    /// Lets a member replay the first calls on a second program, and notes whether the replies fit.
    async fn try_replay(&self, member: usize, calls: Index) -> Outcome<()> {
        let (version, has_image) = self
            .change(|leader_state| {
                (
                    leader_state.voter.log.version.clone(),
                    leader_state.voter.usable_image().is_some(),
                )
            })
            .await?;

        let mut replay = Replay {
            reader: self.log_files.read().await?,
            log: Log::default(),
        };
        let log = replay.reach(0).await?;
        let trial = Trial {
            steps: log.steps(0, calls.min(log.decided), version.excused, |_| true),
            command: version.command,
        };
        let mut last = None;
        let mut differs = None;

        for _ in 0..=REPEATS {
            let answer = self
                .ask_with(member, Act::Run(0, Vec::new()), Some(&trial))
                .await
                .unwrap_or_default();
            let Ok((_, found)) = postcard::from_bytes::<(Report, Difference)>(&answer) else {
                return Ok(());
            };

            // An image keeps the seeds of random numbers, which differ at each start. A clock gives
            // two starts in a row one reply.
            if found.is_none() || !has_image || std::mem::replace(&mut last, found) == found {
                differs = found.map(|(index, _)| index);
                break;
            }
        }

        self.change(|leader_state| leader_state.trials.differs = differs)
            .await
    }

    async fn direct(&self, member: usize) -> Outcome<Infallible> {
        let mut changes = self.changes.subscribe();
        let mut replay = None::<Replay<'_>>;
        let mut look_at = Instant::now();
        loop {
            let (plan, trial) = {
                let LeaderState { voter, trials, .. } = &mut *self.leader_state.lock().await;
                drop(changes.borrow_and_update());
                let plan = voter.plan(member, Instant::now());
                let is_free = matches!(plan, Plan::Rest) && voter.can_try(member);
                (
                    plan,
                    is_free
                        .then(|| {
                            trials.take_due(
                                voter.log.version.edition,
                                voter.log.decided,
                                Instant::now(),
                            )
                        })
                        .flatten(),
                )
            };
            if let Some(calls) = trial {
                Box::pin(self.try_replay(member, calls)).await?;
                continue;
            }

            replay.take_if(
                |replay| !matches!(plan, Plan::Replay(first, _) if first >= replay.log.base),
            );
            let act = match plan {
                Plan::Rest if look_at <= Instant::now() => Act::Run(0, Vec::new()),
                Plan::Rest => {
                    let _ = timeout(look_at - Instant::now(), changes.changed()).await;
                    continue;
                }
                Plan::Run(first, steps) => Act::Run(first, steps),
                Plan::Replay(first, excused) => {
                    let replay = match &mut replay {
                        Some(replay) => replay,
                        none => none.insert(Replay {
                            reader: self.log_files.read().await?,
                            log: Log::default(),
                        }),
                    };
                    let log = replay.reach(first).await?;
                    Act::Run(first, log.steps(first, log.decided, excused, |_| true))
                }
                Plan::Start(version) => Act::Start(version.edition, version.command),
                Plan::Restore => self.load_image(member).await?,
                Plan::Save => {
                    let image = self.save_image(member).await?;
                    self.change(|leader_state| leader_state.voter.saved(member, image))
                        .await?;
                    continue;
                }
                Plan::Quit => Act::Quit,
            };
            if self.order(member, act).await?.is_none() {
                sleep(TICK).await;
            }

            look_at = Instant::now() + TICK;
        }
    }

    /// Sends the image to a member, and returns the order that restores it.
    async fn load_image(&self, member: usize) -> Outcome<Act> {
        let _images = self.images.lock().await;
        let mut reader = self.image_files.read().await?;
        let mut offset = 0;
        let image = read_image(&mut reader)
            .await?
            .ok_or_else(|| Failure::new("its image is gone"))?;
        while let Some(piece) = reader.next().await? {
            let act = Act::Load(offset, piece.clone());
            offset += piece.len();
            if self.ask(member, act).await.is_none() {
                break;
            }
        }

        Ok(Act::Restore(image.version, image.applied()))
    }

    /// Makes a member's image the newest one. The inner error ends a sentence about its program.
    async fn save_image(&self, member: usize) -> Outcome<Result<Image, String>> {
        let mut journal = self.images.lock().await;
        let (state, size) = match self.order(member, Act::Save).await? {
            Some(Report {
                state,
                image: Ok((size @ 1.., _)),
            }) if self
                .leader_state
                .lock()
                .await
                .voter
                .accepts_image(member, &state) =>
            {
                (state, size)
            }
            Some(Report {
                image: Err(why), ..
            }) => return Ok(Err(why)),
            _ => return Ok(Err("has not answered".to_owned())),
        };

        let image = Image {
            version: state.version,
            verified: state.verified,
            replies: state.replies.into(),
        };
        let writer = journal.writer;
        let mut segment = journal.draft();
        let mut offset = 0;
        let mut written = writer.add(&mut segment, &encode(&image)).await;
        while offset < size && written.is_ok() {
            match self
                .ask(member, Act::Fetch(offset))
                .await
                .map(|report| report.image)
            {
                Some(Ok((whole, piece))) if whole == size && !piece.is_empty() => {
                    written = writer.add(&mut segment, &piece).await;
                    offset += piece.len();
                }
                _ => written = Err(Failure::new("its member has not answered")),
            }
        }

        if written.is_ok() {
            journal.switch(segment).await?;
        }
        writer.free(journal.draft()).await?;
        Ok(written
            .map(|()| image)
            .map_err(|error| format!("has no image: {error}")))
    }
}
