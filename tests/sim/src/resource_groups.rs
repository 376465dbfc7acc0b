//! Services on simulated nodes, under cuts, freezes, crashes, restarts and wrong clocks, while an
//! administrator changes them.
//!
//! The run checks:
//! - No two supervisors have a service lease for one resource group, or run one program or address
//!   (`supervisors`).
//! - After the faults, each service runs exactly once, and `status` on each node names its place.
//! - The same holds soon after one node has failed for good.
//! - A node without consent blocks no service with its own instance of the unit.
//! - A restart of each daemon starts no program.
//! - No write of an ended term appears, and the other programs of its node keep their changes
//!   (`terms`).

use super::Planted;
use super::supervisors::{Floor, SimMachine};
use super::terms::Terms;
use super::world::World;
use cluster::Layer;
use cluster::Timing;
use parking_lot::Mutex;
use reports::status::ServiceState;
use services::Services;
use services::admin::Order;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

/// The files that the administrator applies. They move services between groups, and addresses
/// between services. The last one differs from the first only in addresses.
const FILES: [&str; 4] = [
    "a = { ip = '::2' }\nb = { ip = '::3', check = 'true', with = 'a' }\nc = { command = 'true', \
     after = 'b' }",
    "a = { ip = '::3', apart = 'c' }\nb = { ip = '::2', check = 'true' }\nc = { command = 'true', \
     with = 'b', reload = 'true' }",
    "b = { command = 'true' }\nc = { ip = '::2', on = 'n2, n1, n3' }\na = { ip = '::3', with = \
     'c' }",
    "a = { ip = ['::2', '::4'] }\nb = { ip = '::3', check = 'true', with = 'a' }\nc = { command = \
     'true', after = 'b' }",
];
/// A file with a unit.
const WITH_UNIT: &str = "a = { unit = 'a' }\nb = { command = 'true' }\nc = { command = 'true' }";
const NAMES: [&str; 3] = ["a", "b", "c"];
/// The time for all services to run again. After many failures, the attempts are a minute apart.
pub(super) const RETURN_MAX: Duration = Duration::from_secs(90);
/// The same after a single failure of a calm cluster.
pub(super) const FAIL_OVER_MAX: Duration = Duration::from_secs(15);
/// How long a daemon tries to hand over.
const RESTART_MAX: Duration = Duration::from_secs(10);

/// Starts the clients of a daemon.
type OnAttach = Box<dyn FnMut(&Arc<node::Node>, &Arc<Services>)>;

pub(super) struct Run<'a> {
    pub world: &'a mut World,
    pub floor: Arc<Mutex<Floor>>,
    pub services: Vec<Option<Arc<Services>>>,
    pub on_attach: OnAttach,
}

pub(super) fn apply_all(file: &str) -> Order {
    let entries = services::language::read(file.as_bytes()).expect("the file is valid");
    Order::Apply {
        file: "file".into(),
        entries,
        dry_run: false,
        prune: true,
        deletes: Vec::new(),
    }
}

fn apply(file: &str) -> Order {
    apply_all(&format!("[service]\n{file}"))
}

async fn carry_out(services: Arc<Services>, order: Order) -> Result<(), String> {
    let (answers, _) = mpsc::channel(1);
    services
        .carry_out(order, &answers)
        .await
        .map(drop)
        .map_err(|failure| failure.message)
}

/// Runs services under this many faults and commands.
///
/// # Errors
/// If a rule is broken.
pub async fn run(world: &mut World, steps: usize, has_faults: bool) -> Result<(), String> {
    let mut run = Run::new(world);
    let result = run.all(steps, has_faults).await;
    let violation = run.floor.lock().violation.take();
    violation
        .map_or(result, Err)
        .map_err(|what| format!("{what}\n{}", run.world.dump()))
}

impl<'a> Run<'a> {
    pub(super) fn new(world: &'a mut World) -> Run<'a> {
        let rng = world.rng.fork();
        let floor = Floor::new(
            (0..world.len()).map(|node| world.clock(node).clone()),
            rng,
            world.planted,
        );
        Run {
            services: vec![None; world.len()],
            world,
            floor,
            on_attach: Box::new(|_, _| {}),
        }
    }

    pub(super) fn attach_all(&mut self) {
        for node in 0..self.world.len() {
            self.attach(node, false);
        }
    }

    /// Takes turns between faults and the commands of `administer`.
    pub(super) async fn disturb(
        &mut self,
        steps: usize,
        has_faults: bool,
        administer: fn(&mut Self, usize),
    ) -> Result<(), String> {
        for _ in 0..steps {
            let node = self.world.rng.below(self.world.len() as u64) as usize;
            if has_faults && self.world.rng.percent(70) {
                self.fault(node).await?
            } else {
                administer(self, node)
            }

            let longest = if self.world.rng.percent(50) {
                300
            } else {
                3000
            };
            sleep(Duration::from_millis(self.world.rng.below(longest))).await;
            self.floor.lock().violation.clone().map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    async fn all(&mut self, steps: usize, has_faults: bool) -> Result<(), String> {
        let terms = Terms::new(self.world, self.floor.clone()).await?;
        let writers = terms.clone();
        self.on_attach = Box::new(move |node, _| writers.start(node));
        self.attach_all();
        self.order(0, apply(FILES[0])).await?;
        self.disturb(steps, has_faults, Run::administer).await?;
        self.calm_down().await?;
        terms.end(self.world).await?;

        let starts = self.floor.lock().starts;
        for node in 0..self.world.len() {
            self.restart(node, true).await?;
            self.world.settled().await?;
            self.until_all_run(FAIL_OVER_MAX, None).await?;
        }

        if self.floor.lock().starts != starts {
            return Err("a restart of a daemon has started a program".into());
        }

        self.lose_an_owner().await?;
        if self.world.len() > 1 && self.world.rng.percent(25) {
            self.start_beside_a_client().await?;
        }
        *self.world.coverage.entry("service started").or_default() += self.floor.lock().starts;
        Ok(())
    }

    /// Starts the services on a node, as its daemon does.
    fn attach(&mut self, node: usize, has_locks: bool) {
        let Some(running) = self.world.node(node) else {
            return;
        };

        let mut timing = Timing::quick();
        if self.world.planted == Some(Planted::HastySuccessors) && node == 0 {
            timing.dead = timing.lease;
        }

        let services = Services::new(
            running.clone(),
            Arc::new(SimMachine {
                floor: self.floor.clone(),
                node,
            }),
            timing,
        );
        self.services[node] = Some(services.clone());
        (self.on_attach)(&running, &services);
        running.spawn(async move { services.resume(has_locks).await });
    }

    async fn start(&mut self, node: usize, has_locks: bool) -> Result<(), String> {
        self.world.start(node).await?;
        self.attach(node, has_locks);
        Ok(())
    }

    pub(super) async fn order(&self, node: usize, order: Order) -> Result<(), String> {
        carry_out(
            self.services[node].clone().ok_or("the node is down")?,
            order.clone(),
        )
        .await
        .map_err(|why| format!("{order:?}: {why}"))
    }

    fn administer(&mut self, node: usize) {
        let rng = &mut self.world.rng;
        let name = NAMES[rng.below(3) as usize]
            .parse()
            .expect("the name is valid");
        let other = format!("n{}", 1 + rng.below(self.services.len() as u64));
        let order = match rng.below(10) {
            0 | 1 => apply(FILES[rng.below(FILES.len() as u64) as usize]),
            2 => Order::Move(name, rng.percent(50).then_some(other)),
            3 => Order::Stop(name),
            4 => Order::Start(name),
            5 => Order::Restart(name),
            6 => Order::Remove(name),
            7 => Order::Maintain {
                name,
                cancel: rng.percent(50),
            },
            8 => Order::Reload(name),
            _ => Order::Standby {
                node: other,
                cancel: rng.percent(60),
            },
        };
        self.begin(node, order);
    }

    pub(super) fn toggle_standby(&mut self, node: usize) {
        let other = format!("n{}", 1 + self.world.rng.below(self.services.len() as u64));
        let cancel = self.world.rng.percent(60);
        self.begin(
            node,
            Order::Standby {
                node: other,
                cancel,
            },
        );
    }

    /// Gives a command, and does not wait for it.
    pub(super) fn begin(&mut self, node: usize, order: Order) {
        if let Some((running, services)) = self.world.node(node).zip(self.services[node].clone()) {
            self.world.cover("service command");
            running.spawn(async move { drop(carry_out(services, order).await) });
        }
    }

    async fn fault(&mut self, node: usize) -> Result<(), String> {
        let Some(services) = self.services[node]
            .clone()
            .filter(|_| self.world.is_up(node))
        else {
            return self.start(node, false).await;
        };

        let other = (node + 1) % self.world.len();
        let time = Duration::from_millis(self.world.rng.below(5000));
        match self.world.rng.below(16) {
            0 => self.world.kill(node),
            1 => {
                self.world.power_off(node);
                self.floor.lock().power_off(node);
            }
            2 => self.world.isolate(node),
            3 => self.world.cut_one_way(node, other),
            4 | 5 => {
                self.world.cover("freeze");
                self.floor
                    .lock()
                    .freeze(node, time, self.world.rng.percent(50));
                self.world.isolate(node);
                sleep(time).await;
                self.world.heal();
            }
            6 | 7 => self.restart(node, false).await?,
            8 => {
                self.world.cover("clock speed");
                self.world
                    .clock(node)
                    .clone()
                    .set_speed(self.world.rng.below(100_000) as i64 - 50_000);
            }
            12 => {
                self.world.cover("program missing");
                self.floor.lock().install(node, self.world.rng.percent(30));
            }
            9 => self
                .floor
                .lock()
                .crash_something(node, self.world.rng.percent(30)),
            10 => {
                self.floor.lock().allow(node, self.world.rng.percent(50));
                services.follow_consent();
            }
            11 => {
                self.world.cover("services closed");
                services.close().await;
                self.world.kill(node);
            }
            _ => {
                self.world.heal();
                for node in self.world.down() {
                    self.start(node, false).await?;
                }
            }
        }

        Ok(())
    }

    /// Restarts a daemon as `pulsar restart` does. Unless `is_sure`, the restart may fail at each
    /// step.
    async fn restart(&mut self, node: usize, is_sure: bool) -> Result<(), String> {
        let (running, services) = self
            .world
            .node(node)
            .zip(self.services[node].clone())
            .ok_or("the node is down")?;
        let hand_over = async {
            let restarting = services.expect_restart(false).await.ok()?;
            running
                .base
                .announce(node::Notice::Restarting(running.cluster().local()))
                .await;
            let _ = running
                .cluster()
                .view()
                .wait_for(|view| view.recovered == Layer::Fs)
                .await;
            Some((restarting, running.base.locks().0.save_locks()))
        };

        let outcome = if is_sure { 9 } else { self.world.rng.below(8) };
        let Some((_restarting, saved_locks)) = timeout(RESTART_MAX, hand_over)
            .await
            .ok()
            .flatten()
            .filter(|_| outcome > 0)
        else {
            return if is_sure {
                Err(format!("n{} cannot hand over", node + 1))
            } else {
                Ok(())
            };
        };

        self.world.cover("restart with resource groups");
        self.world.kill(node);
        let saved_locks = if outcome == 1 {
            Default::default()
        } else {
            saved_locks
        };
        let has_locks = services::has_resource_groups(&saved_locks);

        self.world.nodes[node].saved_locks = saved_locks;
        self.start(node, has_locks).await?;
        if outcome == 2 {
            sleep(Duration::from_millis(self.world.rng.below(400))).await;
            self.world.kill(node);
        }
        Ok(())
    }

    /// Ends all faults.
    pub(super) async fn heal(&mut self) -> Result<(), String> {
        self.world.heal();
        for node in 0..self.world.len() {
            self.floor.lock().allow(node, true);
            self.floor.lock().install(node, true);
            self.world.clock(node).set_speed(0);
            if !self.world.is_up(node) {
                self.start(node, false).await?;
            }
            if let Some(services) = &self.services[node] {
                services.follow_consent();
            }
        }

        self.world.settled().await?;
        // The commands that have waited for a majority come first.
        sleep(Duration::from_secs(5)).await;
        for node in 1..=self.world.len() {
            self.order(
                0,
                Order::Standby {
                    node: format!("n{node}"),
                    cancel: true,
                },
            )
            .await?;
        }

        Ok(())
    }

    /// Ends all faults, and asks for all services.
    async fn calm_down(&mut self) -> Result<(), String> {
        self.heal().await?;
        // These fail while a service that they need is stopped, or pauses after its failures.
        let file = FILES[self.world.rng.below(FILES.len() as u64) as usize];

        for name in NAMES {
            let _ = self
                .order(
                    0,
                    Order::Maintain {
                        name: name.parse()?,
                        cancel: true,
                    },
                )
                .await;
        }

        for _ in 0..2 {
            let _ = self.order(0, apply(file)).await;
            for status in self.services[0]
                .clone()
                .ok_or("n1 is down")?
                .overview()
                .await
                .services
            {
                if status.state == ServiceState::Stopped {
                    let _ = self.order(0, Order::Start(status.name.parse()?)).await;
                }
            }
        }

        self.until_all_run(RETURN_MAX, None).await
    }

    async fn lose_an_owner(&mut self) -> Result<(), String> {
        let node = self
            .floor
            .lock()
            .programs()
            .first()
            .ok_or("nothing runs")?
            .1;
        self.world
            .until("all copies are in sync", World::in_sync)
            .await?;
        if self.world.len() < 3 {
            return Ok(());
        }

        self.lose(node);
        self.until_all_run(FAIL_OVER_MAX, Some(node)).await
    }

    /// Starts a unit while a node that allows no services runs its own instance of it.
    async fn start_beside_a_client(&mut self) -> Result<(), String> {
        self.world.cover("own instance of a unit");
        self.heal().await?;
        let client = self.world.len() - 1;
        self.floor.lock().allow(client, false);
        self.floor.lock().start_own_instances(client);

        let began = Instant::now();
        while !self.floor.lock().runs_a_unit() {
            let outcome = self.order(0, apply(WITH_UNIT)).await;
            if began.elapsed() > RETURN_MAX {
                return Err(format!("no unit runs beside the client: {outcome:?}"));
            }
            sleep(Duration::from_secs(1)).await;
        }
        self.until_all_run(RETURN_MAX, None).await
    }

    pub(super) fn lose(&mut self, node: usize) {
        match self.world.rng.below(3) {
            0 => self.world.isolate(node),
            1 => self.world.kill(node),
            _ => {
                self.world.power_off(node);
                self.floor.lock().power_off(node);
            }
        }
    }

    /// Waits until each service runs once, and all nodes except the lost one say where.
    async fn until_all_run(&self, limit: Duration, lost: Option<usize>) -> Result<(), String> {
        let began = Instant::now();
        loop {
            let mut programs = self.floor.lock().programs();
            programs.retain(|(_, node)| Some(*node) != lost);
            let mut wrong = (!programs.iter().map(|(name, _)| name).eq(NAMES))
                .then(|| "the programs are wrong".to_owned());
            for (node, services) in self
                .services
                .iter()
                .enumerate()
                .filter(|(node, _)| Some(*node) != lost)
            {
                let said = services
                    .as_ref()
                    .ok_or("a node is down")?
                    .overview()
                    .await
                    .services;
                let is_said = |(name, place): &(String, usize)| {
                    said.iter().any(|s| {
                        s.name == *name
                            && s.state == ServiceState::Running
                            && s.node == Some(format!("n{}", place + 1))
                    })
                };

                if wrong.is_some() || !programs.iter().all(is_said) {
                    wrong = Some(format!(
                        "these programs run: {programs:?}, and n{} says {said:#?}",
                        node + 1
                    ));
                    break;
                }
            }

            match wrong {
                None => return Ok(()),
                Some(what) if began.elapsed() > limit => {
                    return Err(format!("after {limit:?}, {what}"));
                }
                Some(_) => sleep(Duration::from_millis(300)).await,
            }
        }
    }
}
