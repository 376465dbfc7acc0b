//! Changes the catalog.
//!
//! Invariants:
//! - A change that is refused writes nothing, and creates no file system.
//! - A service ends before another resource group gets its name, its address or its unit.

use crate::base::Services;
use crate::base::answers::{Answers, note};
use crate::catalog::{Catalog, Edition, IMAGE_SUFFIX, Move, Service, Term};
use crate::lock::{self, Lock};
use crate::store::{self, FS_NAME, JOURNALS_NAME, Store};
use crate::world::lack::Effect;
use crate::world::{CATALOG, World, reverts};
use cluster::Incarnation;
use cluster::config::Revert;
use failure::{Context, Failure, Outcome};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{MutexGuard, oneshot};
use tokio::time::{sleep, timeout};

/// The pause between two attempts to take the catalog's lock.
const RETRY: Duration = Duration::from_millis(100);
/// How long a command waits for that lock, and for the nodes' offers.
const LOCK_TIME_MAX: Duration = Duration::from_secs(30);

/// Changes a copy of the catalog, which has the next edition. It runs more than once.
pub(crate) type Change = Box<dyn Fn(&World, &mut Catalog) -> Outcome<()> + Send + Sync>;

/// The catalog's lock. Only [`Services::end_editing`] releases it for the other nodes.
pub(crate) struct EditLock<'a> {
    /// Keeps the other commands of this node out.
    _editing: MutexGuard<'a, ()>,
    /// The incarnation in which this node has taken the lock.
    pub life: Incarnation,
}

/// Returns the catalog after a change.
pub(crate) fn preview(world: &World, change: &Change) -> Outcome<Catalog> {
    let mut next = world.catalog.clone();
    next.edition = Edition(next.edition.0 + 1);
    next.retiring = BTreeSet::new();
    change(world, &mut next)?;
    restart_for_addresses(world, &mut next);
    bring_followers(world, &mut next);
    Ok(next)
}

/// Restarts each service with other addresses, unless it runs well, so that its supervisor can
/// change them.
fn restart_for_addresses(world: &World, next: &mut Catalog) {
    for new in &mut next.services {
        let can_change =
            world.is_ready(&new.name) && !world.catalog.maintained.contains(&new.group);
        if !can_change
            && world
                .catalog
                .get(&new.name)
                .is_some_and(|old| old.spec.ip != new.spec.ip)
        {
            new.edition = next.edition;
        }
    }
}

/// Moves each group whose owner cannot run a follower that the administrator has just asked for. No
/// owner does that by itself.
fn bring_followers(world: &World, next: &mut Catalog) {
    let after = world.with(next);
    for (group, &(owner, term)) in world
        .holders
        .iter()
        .filter(|(group, _)| !after.catalog.maintained.contains(*group))
    {
        let kept = after.reach(owner, group, |effect| effect <= Effect::NoGroup);
        let is_new = |new: &Service| {
            !world
                .catalog
                .active(group)
                .any(|old| old.name == new.name && old.spec == new.spec)
        };
        let is_lacking = after
            .catalog
            .active(group)
            .nth(kept)
            .is_some_and(|new| kept > 0 && is_new(new) && !world.is_ready(&new.name));

        if is_lacking
            && after
                .offers
                .keys()
                .any(|other| after.fit(*other, group) > kept)
        {
            next.moves.insert(
                group.clone(),
                Move {
                    term,
                    to: None,
                    from: Some(owner),
                },
            );
        }
    }
}

impl Services {
    /// Makes a change durable. Returns the state before it, with the new catalog.
    pub(crate) async fn edit(
        self: &Arc<Self>,
        change: Change,
        answers: &Answers,
    ) -> Outcome<World> {
        // This may take minutes, so other commands must not wait for it.
        let world = self.look().await?;
        if let Ok(next) = preview(&world, &change) {
            Box::pin(self.save_work(&world, &next, answers)).await?;
        }

        let this = self.clone();
        let answers = answers.clone();
        let (done, result) = oneshot::channel();

        // The change continues if the client disconnects.
        self.node
            .spawn(async move { drop(done.send(this.edit_under_lock(&change, &answers).await)) });
        result
            .await
            .unwrap_or_else(|_| Err(Failure::new("the daemon is stopping")))
    }

    async fn edit_under_lock(&self, change: &Change, answers: &Answers) -> Outcome<World> {
        if !store::exists(&self.node.config()) {
            let world = self.look().await?;
            let next = preview(&world, change)?;
            if next.services.is_empty() {
                return Ok(World::clone(&world));
            }
            Box::pin(self.create_store(answers)).await?;
        }
        let lock = self.lock_for_edit().await?;
        let changed = self.edit_locked(change, lock.life, answers).await;
        self.end_editing().await;
        changed
    }

    /// Takes the catalog's lock.
    pub(crate) async fn lock_for_edit(&self) -> Outcome<EditLock<'_>> {
        let locked = async {
            let editing = self.editing.lock().await;
            let _ = self
                .plans
                .subscribe()
                .wait_for(|plans| plans.has_resumed)
                .await;
            self.gather_offers().await;

            loop {
                let life = lock::life(&self.node);
                let restart_lock = self.restart_lock.read().await;
                if let Some(life) = life
                    && Lock::CATALOG.take(&self.node, Term::default()).await
                {
                    return EditLock {
                        _editing: editing,
                        life,
                    };
                }
                drop(restart_lock);
                sleep(RETRY).await;
            }
        };

        let late = "another command is changing the services, or the cluster does not answer; \
                    nothing was changed";
        timeout(LOCK_TIME_MAX, locked)
            .await
            .map_err(|_| Failure::new(late))
    }

    pub(crate) async fn end_editing(&self) {
        let _restart_lock = self.restart_lock.read().await;
        Lock::CATALOG.release(&self.node).await;
    }

    async fn edit_locked(
        &self,
        change: &Change,
        life: Incarnation,
        answers: &Answers,
    ) -> Outcome<World> {
        // A revert after this point fails the change, which would bring the abandoned catalog back.
        let store = Store::open(&self.node).await?;
        let mut world = World::clone(&*self.look().await?);
        let mut next = preview(&world, change)?;
        Box::pin(self.choose_journals(&world.catalog, &mut next, answers)).await?;
        self.provide_for_shares(&next, answers).await?;

        self.retire_for(&mut next, &mut world.catalog, &store, life, answers)
            .await?;
        Box::pin(self.carry_terms(&world.catalog, &mut next)).await?;

        self.publish(&store, &next, life).await?;
        if units_of(&world.catalog) != units_of(&next) {
            Box::pin(self.gather_guards()).await;
        }

        // The next change tries again.
        if let Err(error) = self.delete_removed_data(&world.catalog, &next).await {
            note(answers, format!("warning: {error}")).await;
        }
        Ok(World {
            catalog: next,
            ..world
        })
    }

    /// Ends the services whose names, addresses or units `next` gives to other resource groups.
    /// That order takes an edition of its own, so `next` then gets a later one.
    async fn retire_for(
        &self,
        next: &mut Catalog,
        current: &mut Catalog,
        store: &Store,
        life: Incarnation,
        answers: &Answers,
    ) -> Outcome<()> {
        let retiring = current.must_retire_for(next);
        if retiring.is_empty() {
            return Ok(());
        }

        current.edition = next.edition;
        current.retiring = retiring.clone();
        self.publish(store, current, life).await?;
        self.until_down(current, &retiring, answers).await?;
        next.edition.0 += 1;
        Ok(())
    }

    async fn publish(&self, store: &Store, catalog: &Catalog, life: Incarnation) -> Outcome<()> {
        let written = store
            .put(CATALOG, catalog, &|| {
                Lock::CATALOG.is_held(&self.node, life)
            })
            .await;
        self.announce();
        written.map_err(|error| {
            Failure::new(format!(
                "{error}; 'pulsar ha status' shows whether the change has happened"
            ))
        })
    }

    async fn delete_removed_data(&self, before: &Catalog, catalog: &Catalog) -> Outcome<()> {
        let config = self.node.config();
        let has_reverted = reverts::of_catalog(&config) != Revert::default();
        let is_left = |key: &str| is_of_removed_service(key, before, catalog, has_reverted);
        for name in [FS_NAME, JOURNALS_NAME]
            .into_iter()
            .filter(|name| config.fs_named(name).is_some_and(|(_, fs)| fs.formatted))
        {
            let what = || format!("cannot delete old data in file system {name}");
            Box::pin(
                Store::named(&self.node, name)
                    .await
                    .context(what)?
                    .remove(is_left),
            )
            .await
            .context(what)?;
        }

        Ok(())
    }
}

fn units_of(catalog: &Catalog) -> BTreeSet<&String> {
    let services = catalog.services.iter();
    services.filter_map(|own| own.spec.unit.as_ref()).collect()
}

/// Whether the data with this key belongs to a removed service. Usually that holds for all data
/// that `catalog` lacks, and that is not from a later one. But a catalog that has reverted also
/// lacks the services that it has forgotten, so only a removal since `before` is proof then.
fn is_of_removed_service(
    key: &str,
    before: &Catalog,
    catalog: &Catalog,
    has_reverted: bool,
) -> bool {
    let data_key = key.trim_end_matches(IMAGE_SUFFIX);
    let is_in = |some: &Catalog| some.services.iter().any(|own| own.data_key() == data_key);
    let is_older = Service::birth_in(key).is_some_and(|born| born <= catalog.edition);
    is_older && !is_in(catalog) && (!has_reverted || is_in(before))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::place::tests::{run_on, world};

    /// The catalog after `pulsar apply` of these keys.
    fn applied(world: &World, lines: &'static str) -> Catalog {
        let change: Change = Box::new(|_, next| {
            for new in crate::catalog::tests::catalog(lines).unwrap().services {
                next.set(&new.name, &new.spec, None).unwrap();
            }
            next.arrange()
                .map_err(|(_, mistake)| Failure::new(mistake.text))
        });
        preview(world, &change).unwrap()
    }

    #[test]
    fn a_revert_spares_the_forgotten_journals() {
        let before = world("a.ip = '::2'").catalog;
        let mut after = before.clone();
        let removed = after.services.remove(0).data_key();
        let forgotten = format!("{removed}-forgotten");

        let goes = |key: &str, reverted| is_of_removed_service(key, &before, &after, reverted);
        assert!(goes(&removed, false) && goes(&removed, true));
        assert!(goes(&forgotten, false) && !goes(&forgotten, true));
        assert!(!is_of_removed_service(&removed, &before, &before, false));
    }

    #[test]
    fn a_new_address_needs_no_restart() {
        let mut world = world("a.ip = '::2'");
        run_on(&mut world, 1, &["a"]);
        let plan = world.plan_for(&applied(&world, "a.ip = '::3'"));
        assert_eq!(plan.concat(), "change a (ip), without a restart");
    }

    #[test]
    fn the_plan_names_a_move() {
        let mut world = world("a");
        run_on(&mut world, 1, &["a"]);
        let plans = ["a.on = 'n1'", "a.on = 'n2'"]
            .map(|lines| world.plan_for(&applied(&world, lines)).concat());
        assert_eq!(
            plans,
            [
                "change a (on), without a restart",
                "change a (on), and move it to another node"
            ]
        );
    }

    #[test]
    fn no_change_ends_a_repair() {
        let mut world = world("a");
        run_on(&mut world, 1, &["a"]);
        world
            .catalog
            .maintained
            .insert(world.catalog.services[0].name.clone());

        // The administrator has stopped the unit, and has started it again.
        let members = world
            .records
            .values_mut()
            .flat_map(|record| record.progress.members.values_mut());
        for member in members {
            member.state = crate::messages::ServiceState::Waiting;
        }

        let refusal = |lines| {
            world
                .spare_running(&world.with(&applied(&world, lines)))
                .err()
                .map(|error| error.message)
        };
        for lines in [
            "a.env.A = '1'",
            "a.ip = '::2'",
            "a.on = 'n2'",
            "a.with = 'b'\nb",
        ] {
            assert!(
                refusal(lines).is_some_and(|text| text.contains("maintenance")),
                "{lines}"
            );
        }

        assert_eq!(refusal("a.check = 'true'"), None);
        assert!(
            applied(&world, "a\nb.with = 'a'\nb.on = 'n2'")
                .moves
                .is_empty()
        );
        assert!(
            world
                .require_restart(&world.catalog.services[0], |_| false)
                .is_err()
        );
    }
}
