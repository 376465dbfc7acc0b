//! Lets this version live with the state that a later one has written.
//!
//! Invariants:
//! - A node that rewrites a value keeps the keys that it does not know.
//! - An unknown variant hides only the smallest part of a value that holds it.
//! - A new key of a description is unset by default. A node starts no service that has set a key
//!   that it does not know.

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// The keys of later versions, as a flattened field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unknown(Map<String, Value>);

impl Unknown {
    /// The keys that the administrator has set.
    pub(crate) fn set_keys(&self) -> impl Iterator<Item = &str> {
        let is_set = |value: &Value| match value {
            Value::Null | Value::Bool(false) => false,
            Value::Array(items) => !items.is_empty(),
            Value::Object(pairs) => !pairs.is_empty(),
            _ => true,
        };
        self.0
            .iter()
            .filter(move |(_, value)| is_set(value))
            .map(|(key, _)| key.as_str())
    }
}

/// Reads a variant, and takes `fallback` for one of a later version.
pub(crate) fn or<'de, T: DeserializeOwned, D: Deserializer<'de>>(
    from: D,
    fallback: T,
) -> Result<T, D::Error> {
    Ok(T::deserialize(Value::deserialize(from)?).unwrap_or(fallback))
}

/// Reads a value whose keys all have defaults, without the parts that this version cannot read.
pub(crate) fn skip<'de, T: DeserializeOwned, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    let value = Value::deserialize(from)?;
    T::deserialize(&value).or_else(|error| {
        let known = readable(&value, &|part| T::deserialize(part).is_ok()).ok_or(error);
        known.and_then(T::deserialize).map_err(Error::custom)
    })
}

/// The parts of a value that `fits` accepts one by one.
fn readable(value: &Value, fits: &dyn Fn(Value) -> bool) -> Option<Value> {
    let known = match value {
        _ if fits(value.clone()) => return Some(value.clone()),
        Value::Object(pairs) => {
            let own = |(key, part): (&String, _)| {
                Some((
                    key.clone(),
                    readable(part, &|part| fits(Value::from_iter([(key.clone(), part)])))?,
                ))
            };
            Value::Object(pairs.iter().filter_map(own).collect())
        }
        Value::Array(items) => items
            .iter()
            .filter(|item| fits(Value::Array(vec![(*item).clone()])))
            .cloned()
            .collect(),
        _ => return None,
    };
    fits(known.clone()).then_some(known)
}
