//! Makes the reports that all users may read, from those that root sees.
//!
//! Invariant: only what is marked as public gets through. So a new key of JSON, a new problem code
//! and a new kind of event stay private until their author adds them to a list. `keys` has the
//! lists of keys, and `sentences` those of the codes and the kinds.

pub mod keys;
mod sentences;

pub use sentences::{event, problem};

use super::status::Status;
use sentences::{ASK_AS_ROOT, before_quote};
use serde::Serialize;
use serde_json::{Map, Value};

/// Stands for each key of a map.
const ANY_KEY: &str = "*";

/// The public keys of one type. Spaces separate the keys in each list.
#[derive(Clone, Copy, Debug)]
pub struct PublicKeys {
    /// Those with numbers, words and lists of these. An object below them loses all its keys.
    pub plain: &'static str,
    /// Those with objects, or with lists of objects.
    pub nested: &'static [Nested],
    /// Private lists that a reader needs to find. They become empty.
    pub emptied: &'static str,
}

/// Some keys whose objects have the same public keys.
#[derive(Clone, Copy, Debug)]
pub struct Nested(pub &'static str, pub &'static PublicKeys);

fn lists(keys: &str, key: &str) -> bool {
    keys.split_whitespace()
        .any(|own| own == key || own == ANY_KEY)
}

impl PublicKeys {
    /// A type without objects below it.
    pub const fn plain(plain: &'static str) -> PublicKeys {
        PublicKeys {
            plain,
            nested: &[],
            emptied: "",
        }
    }

    /// Adds the keys that have objects.
    pub const fn with(self, nested: &'static [Nested]) -> PublicKeys {
        PublicKeys { nested, ..self }
    }

    const fn emptying(self, emptied: &'static str) -> PublicKeys {
        PublicKeys { emptied, ..self }
    }

    /// The JSON of a value, with these keys alone.
    ///
    /// # Errors
    /// If the value has no form in JSON.
    pub fn json_of(&self, value: &impl Serialize) -> serde_json::Result<Value> {
        Ok(self.filter(serde_json::to_value(value)?))
    }

    fn filter(&self, value: Value) -> Value {
        match value {
            Value::Array(items) => items.into_iter().map(|item| self.filter(item)).collect(),
            Value::Object(entries) => Value::Object(self.filter_entries(entries)),
            other => other,
        }
    }

    fn filter_entries(&self, entries: Map<String, Value>) -> Map<String, Value> {
        let mut kept = Map::new();
        for (key, value) in entries {
            let mut nested = self.nested.iter();
            if let Some(Nested(_, below)) = nested.find(|Nested(keys, _)| lists(keys, &key)) {
                kept.insert(key, below.filter(value));
            } else if lists(self.plain, &key) {
                kept.insert(key, PublicKeys::plain("").filter(value));
            } else if lists(self.emptied, &key) {
                kept.insert(key, Value::Array(Vec::new()));
            }
        }
        kept
    }
}

/// The status for everyone. A private field has its default there.
///
/// # Errors
/// If a private field has no default.
pub fn status(mut status: Status) -> serde_json::Result<Status> {
    for one in status.problems.iter_mut().chain(&mut status.notes) {
        *one = problem(one);
    }

    for service in &mut status.services {
        service.reason = before_quote(&service.reason);
        for one in &mut service.problems {
            *one = problem(one);
        }
    }

    for driver in &mut status.drivers {
        let report = &mut driver.report;
        let troubles = report.parts.values_mut().map(|part| &mut part.trouble);
        for why in troubles.chain([&mut report.absence]).flatten() {
            *why = ASK_AS_ROOT.into();
        }
    }

    serde_json::from_value(keys::STATUS.json_of(&status)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::assess;
    use crate::testing::{facts, three, view};
    use serde_json::json;

    #[test]
    fn a_new_key_is_private() {
        let mut sent = json!(assess(&view(three()), &facts()));
        sent["new"] = json!("secret");
        sent["disks"][0]["drive"]["new"] = json!("secret");
        sent["disks"][0]["path"] = json!({ "new": "secret" });

        let public = keys::STATUS.json_of(&sent).unwrap();
        assert!(!public.to_string().contains("secret"), "{public}");
    }

    #[test]
    fn users_see_the_state_of_the_cluster() {
        let mut config = three();
        let disk = cluster::DiskId(1);
        config.apply(&cluster::Command::DiskMissing { disk });
        let whole = assess(&view(config), &facts());
        assert_eq!(json!(status(whole.clone()).unwrap()), json!(whole));
    }

    #[test]
    fn a_service_shows_no_path() {
        let service = json!({
            "name": "s", "state": "failing", "term": 1, "reason": "cannot start: secret",
            "seat": "s", "addresses": [], "starts": 1, "ineligible": ["n1 lacks /secret"],
            "dirs": ["dev:/secret"],
        });
        let mut whole = assess(&view(three()), &facts());
        whole.services = vec![serde_json::from_value(service).unwrap()];

        let public = format!("{:?}", status(whole).unwrap());
        assert!(public.contains("cannot start") && !public.contains("secret"));
    }
}
