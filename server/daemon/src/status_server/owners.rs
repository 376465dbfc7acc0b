//! Looks up the names of the users and groups whose quotas the page shows.
//!
//! Invariant: a directory service that hangs takes one thread, and the page then shows numbers.

use crate::quotas::Fullest;
use nix::unistd::{Gid, Group, Uid, User};
use reports::quotas::Subject;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// The page shows no more accounts of one file system.
const OWNERS_MAX: usize = 5;
const LOOK_UP_TIME_MAX: Duration = Duration::from_millis(600);

/// Names by their ids.
#[derive(Default, Serialize)]
pub(super) struct OwnerNames {
    users: BTreeMap<u32, String>,
    groups: BTreeMap<u32, String>,
}

#[derive(Default)]
pub(super) struct Owners {
    turn: Arc<Mutex<()>>,
}

impl Owners {
    pub(super) async fn names(&self, quotas: &Fullest) -> Option<OwnerNames> {
        let mut owners = BTreeSet::new();
        for accounts in quotas.values() {
            let subjects = accounts.iter().map(|account| account.subject);
            let people = subjects.filter(|who| matches!(who, Subject::User(_) | Subject::Group(_)));
            owners.extend(people.take(OWNERS_MAX));
        }

        let in_turn = async {
            let turn = self.turn.clone().lock_owned().await;
            let names = tokio::task::spawn_blocking(move || {
                let _turn = turn;
                look_up(owners)
            });
            names.await.ok()
        };
        tokio::time::timeout(LOOK_UP_TIME_MAX, in_turn).await.ok()?
    }
}

fn look_up(owners: BTreeSet<Subject>) -> OwnerNames {
    let mut names = OwnerNames::default();
    for owner in owners {
        if let Subject::User(Some(id)) = owner
            && let Ok(Some(user)) = User::from_uid(Uid::from_raw(id))
        {
            names.users.insert(id, user.name);
        }
        if let Subject::Group(Some(id)) = owner
            && let Ok(Some(group)) = Group::from_gid(Gid::from_raw(id))
        {
            names.groups.insert(id, group.name);
        }
    }
    names
}
