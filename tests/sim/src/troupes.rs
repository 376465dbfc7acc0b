//! Two troupes on simulated nodes, under the faults of `resource_groups` and failures of all power.
//! The first one calls the second one.
//!
//! The callers repeat each call with its id until it has an answer. The run checks:
//! - The replies show one order, in which each call counts once, and a void one never. So no lie
//!   has won.
//! - A repeated id gets the same answer.
//! - The second troupe has executed each nested call once.
//! - After the leader's node has failed for good, a caller only waits.

use super::Planted;
use super::resource_groups::{FAIL_OVER_MAX, RETURN_MAX, Run, apply_all};
use super::shims::Traits;
use super::world::World;
use cluster::testing::Rng;
use parking_lot::Mutex;
use reports::answer::Answer;
use reports::status::MemberStanding;
use services::Services;
use services::admin::Order;
use services::troupes::Call;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

const FILE: &str = "[troupe.a]\ncommand = 'add'\nreplace_after = 5\n[troupe.b]\ncommand = \
                    'add'\nreplace_after = 5";

/// A reply as count, sum and note. `None` for a void call.
type Reply = Option<[u64; 3]>;

struct Made {
    verb: &'static str,
    number: u64,
    answers: Vec<Reply>,
}

#[derive(Default)]
struct Load {
    calls: Vec<Made>,
    verbs: Vec<&'static str>,
    is_over: bool,
}

async fn call(
    services: &Arc<Services>,
    troupe: &str,
    id: &str,
    line: &str,
) -> Result<Reply, String> {
    let (answers, mut inbox) = mpsc::channel(100_000);
    match services
        .carry_out(
            Order::Call(
                troupe.parse()?,
                Call::new(Some(id.as_bytes()), line.as_bytes())?,
            ),
            &answers,
        )
        .await
    {
        Err(failure) if failure.message.contains("is void") => Ok(None),
        Err(failure) => Err(failure.message),
        Ok(_) => loop {
            if let Answer::Output { bytes } =
                inbox.try_recv().map_err(|_| "the call has no output")?
            {
                let numbers = Vec::from_iter(
                    bytes
                        .split_whitespace()
                        .filter_map(|word| word.parse().ok()),
                );
                return numbers
                    .try_into()
                    .map(Some)
                    .map_err(|_| format!("{bytes:?} is no reply"));
            }
        },
    }
}

async fn repeat(services: &Arc<Services>, load: &Mutex<Load>, id: usize) -> Result<(), String> {
    let line = load
        .lock()
        .calls
        .get(id)
        .map(|made| format!("{} {}", made.verb, made.number))
        .unwrap_or_default();
    let reply = call(services, "a", &id.to_string(), &line).await?;
    load.lock().calls[id].answers.push(reply);
    Ok(())
}

async fn caller(services: Arc<Services>, load: Arc<Mutex<Load>>, mut rng: Rng) {
    loop {
        let longest = if rng.percent(70) { 30 } else { 2000 };
        sleep(Duration::from_millis(rng.below(longest))).await;
        let id = match &mut *load.lock() {
            Load { is_over: true, .. } => return,
            Load { calls, .. } if !calls.is_empty() && rng.percent(20) => {
                calls.len() - 1 - rng.below(calls.len().min(9) as u64) as usize
            }
            Load { calls, verbs, .. } => {
                let verb = rng
                    .pick(verbs)
                    .copied()
                    .filter(|_| rng.percent(15))
                    .unwrap_or("add");
                calls.push(Made {
                    verb,
                    number: 1 + rng.below(1_000_000),
                    answers: Vec::new(),
                });
                calls.len() - 1
            }
        };
        let _ = repeat(&services, &load, id).await;
    }
}

/// Runs troupes under this many faults.
///
/// # Errors
/// If a rule is broken.
pub async fn run(world: &mut World, steps: usize, has_faults: bool) -> Result<(), String> {
    let mut run = Run::new(world);
    let result = all(&mut run, steps, has_faults).await;
    result.map_err(|what| format!("{what}\n{}", run.world.dump()))
}

async fn all(run: &mut Run<'_>, steps: usize, has_faults: bool) -> Result<(), String> {
    let mut rng = run.world.rng.fork();
    // Without a majority the first member wins, and that may be the liar.
    let traits = Traits {
        has_criu: rng.percent(60) || run.world.planted == Some(Planted::HollowImages),
        liar: rng.percent(40).then_some(0),
    };
    let verbs = if traits.liar.is_some() {
        vec!["die", "pass"]
    } else {
        vec!["die", "pass", "toss"]
    };
    run.floor.lock().traits = traits;
    run.attach_all();
    run.order(0, apply_all(FILE)).await?;

    let load = Arc::new(Mutex::new(Load {
        verbs,
        ..Load::default()
    }));
    let shared = load.clone();
    run.on_attach = Box::new(move |node, services| {
        node.spawn(caller(services.clone(), shared.clone(), rng.fork()))
    });

    for (node, services) in
        (0..run.world.len()).filter_map(|node| run.world.node(node).zip(run.services[node].clone()))
    {
        (run.on_attach)(&node, &services);
    }

    run.disturb(steps, has_faults, Run::toggle_standby).await?;
    load.lock().is_over = true;
    run.heal().await?;
    if has_faults && run.world.rng.percent(50) {
        run.world.blackout();
        for node in 0..run.world.len() {
            run.floor.lock().power_off(node);
        }
        run.heal().await?;
    }

    let services = run.services[0].clone().ok_or("n1 is down")?;
    let count = load.lock().calls.len();
    for id in 0..count {
        if load.lock().calls[id].answers.is_empty() || id % 16 == 0 {
            let answered = timeout(3 * RETURN_MAX, repeat(&services, &load, id)).await;
            answered.map_err(|_| format!("call {id} has no answer"))??;
        }
    }

    let leader = until_whole(&services, traits).await?;
    run.world
        .until("all copies are in sync", World::in_sync)
        .await?;

    let services = run.services[(leader + 1) % run.world.len()]
        .clone()
        .ok_or("a node is down")?;
    if traits.liar.is_none() {
        run.lose(leader);
    }

    let mut last = Vec::new();
    for troupe in ["a", "b"] {
        let reply = timeout(FAIL_OVER_MAX, call(&services, troupe, "last", "add 0")).await;
        last.push(
            reply
                .map_err(|_| format!("troupe {troupe} does not survive n{}", leader + 1))??
                .ok_or("the last call is void")?,
        );
    }

    *run.world.coverage.entry("troupe call").or_default() += count as u64;
    check(&load.lock().calls, last[0], last[1])
}

/// Waits until the members are current, except those of a liar. Returns the node of the first
/// leader.
async fn until_whole(services: &Arc<Services>, traits: Traits) -> Result<usize, String> {
    let began = Instant::now();
    let least = if traits.liar.is_some() { 2 } else { 3 };
    loop {
        let said = services.overview().await.services;
        let is_whole = said.iter().all(|troupe| {
            troupe
                .members
                .iter()
                .filter(|member| member.state == MemberStanding::Current)
                .count()
                >= least
        });
        match said
            .first()
            .and_then(|troupe| troupe.node.as_ref()?[1..].parse::<usize>().ok())
        {
            Some(number) if is_whole => return Ok(number - 1),
            _ if began.elapsed() > 2 * RETURN_MAX => {
                return Err(format!("the troupes stay degraded: {said:#?}"));
            }
            _ => sleep(Duration::from_millis(300)).await,
        }
    }
}

fn check(calls: &[Made], last: [u64; 3], last_of_b: [u64; 3]) -> Result<(), String> {
    let mut order = Vec::new();
    let mut passed = (0, 0);
    for (
        id,
        Made {
            verb,
            number,
            answers,
        },
    ) in calls.iter().enumerate()
    {
        match (
            answers.iter().all(|answer| *answer == answers[0]),
            answers[0],
            *verb,
        ) {
            (false, ..) => return Err(format!("call {id} has the answers {answers:?}")),
            (_, Some(_), "die") | (_, None, "add" | "pass") => {
                return Err(format!(
                    "call {id}, {verb}, has the answer {:?}",
                    answers[0]
                ));
            }
            (_, Some([count, sum, note]), verb) => {
                order.push((count, sum, *number));
                // A nested call that has timed out may have had its effect.
                passed = if verb == "pass" {
                    (passed.0 + note * number, passed.1 + number)
                } else {
                    passed
                };
            }
            _ => {}
        }
    }

    order.push((last[0], last[1], 0));
    order.sort_unstable();
    let mut expected = (0, 0);
    for (count, sum, number) in order {
        expected = (expected.0 + 1, expected.1 + number);
        if (count, sum) != expected {
            return Err(format!(
                "a reply has the count and the sum {:?} instead of {expected:?}",
                (count, sum)
            ));
        }
    }

    if (passed.0..=passed.1).contains(&last_of_b[1]) {
        Ok(())
    } else {
        Err(format!(
            "troupe b has {last_of_b:?}, after calls of {passed:?}"
        ))
    }
}
