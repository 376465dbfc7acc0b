//! Tells users what has happened to their objects. `kubectl describe` shows that.

use super::api::escape;
use super::objects::Object;
use super::{DRIVER, Driver};
use crate::{Result, clock};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

/// Kubernetes forgets an event after an hour, so a lasting failure gets a new one.
const REPEAT: Duration = Duration::from_secs(1200);

/// The last warning about each object, by its uid, with its time.
#[derive(Default)]
pub(super) struct Warnings(BTreeMap<String, (String, Duration)>);

impl Driver {
    /// Passes a result on. Its error becomes an event of the object, unless that has it already.
    pub(super) fn warn<T>(&self, object: &Value, reason: &str, result: Result<T>) -> Result<T> {
        let Err(error) = &result else { return result };
        let now = clock::now();
        let mut warnings = self.warnings.lock();
        warnings.0.retain(|_, (_, at)| now < *at + REPEAT);

        let is_new = warnings
            .0
            .get(object.uid())
            .is_none_or(|(text, _)| *text != error.message);
        drop(warnings);
        if is_new && self.post(object, "Warning", reason, &error.message) {
            self.warnings
                .lock()
                .0
                .insert(object.uid().into(), (error.message.clone(), now));
        }
        result
    }

    /// A lost event stops no work.
    pub(super) fn tell(&self, object: &Value, kind: &str, reason: &str, text: &str) {
        self.post(object, kind, reason, text);
    }

    fn post(&self, object: &Value, kind: &str, reason: &str, text: &str) -> bool {
        let now = humantime::format_rfc3339_seconds(
            UNIX_EPOCH + Duration::from_secs(clock::unix_seconds()),
        )
        .to_string();
        let event = json!({
            "metadata": {"generateName": format!("{DRIVER}-")},
            "involvedObject": {
                "apiVersion": object["apiVersion"], "kind": object["kind"],
                "namespace": object.namespace(), "name": object.name(), "uid": object.uid(),
            },
            "type": kind, "reason": reason, "message": text,
            "source": {"component": DRIVER, "host": self.volumes.site.node},
            "count": 1, "firstTimestamp": now, "lastTimestamp": now,
        });

        let namespace = Some(object.namespace())
            .filter(|own| !own.is_empty())
            .unwrap_or("default");
        self.api
            .create(
                &format!("/api/v1/namespaces/{}/events", escape(namespace)),
                &event,
            )
            .is_ok()
    }
}
