//! A client of Kubernetes' API: requests, paged lists and watches, all as JSON.
//!
//! Invariant: the token goes only to a server that has proved itself.

use super::Setting;
use super::https::{self, Link, Response};
use crate::{Error, Kind};
use rustls::ClientConfig;
use serde_json::{Value, json};
use std::fmt::{self, Write};
use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

const PAGE_ITEMS: usize = 100;
/// Kubernetes stores no object above 1.5 MiB, but JSON is longer.
const OBJECT_BYTES_MAX: u64 = 8 << 20;
const PAGE_BYTES_MAX: u64 = 64 << 20;
/// The server ends each watch after this time. So a longer silence means that the server is lost.
const WATCH_S: u64 = 30;
const SILENCE: Duration = Duration::from_secs(WATCH_S + 10);

pub(super) const NOT_FOUND: u16 = 404;
/// The object exists already, or has changed since the version that the request names.
pub(super) const CONFLICT: u16 = 409;
/// The server has forgotten the version at which a list or a watch continues.
pub(super) const GONE: u16 = 410;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ApiError {
    /// No whole answer has arrived. The request may have taken effect.
    Away(String),
    Refused(u16, String),
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ApiError::Away(why) => write!(f, "the API server of Kubernetes does not answer: {why}"),
            ApiError::Refused(401 | 403, why) => write!(
                f,
                "Kubernetes refuses: {why}; run 'pulsar kubernetes enable' again"
            ),
            ApiError::Refused(_, why) => write!(f, "Kubernetes refuses: {why}"),
        }
    }
}

impl From<io::Error> for ApiError {
    fn from(error: io::Error) -> ApiError {
        ApiError::Away(error.to_string())
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Error {
        Error::new(
            if matches!(error, ApiError::Away(_)) {
                Kind::Unavailable
            } else {
                Kind::Failed
            },
            error.to_string(),
        )
    }
}

pub(super) type Answer<T> = Result<T, ApiError>;

/// Turns a refusal with this status into `None`.
pub(super) fn unless<T>(status: u16, answer: Answer<T>) -> Answer<Option<T>> {
    match answer {
        Err(ApiError::Refused(own, _)) if own == status => Ok(None),
        answer => answer.map(Some),
    }
}

/// Makes a text one part of a path or a query.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' => escaped.push(char::from(byte)),
            _ => drop(write!(escaped, "%{byte:02X}")),
        }
    }
    escaped
}

pub(super) struct Api {
    setting: Setting,
    tls: Arc<ClientConfig>,
    /// The place of the server that gets the next request.
    favourite: AtomicUsize,
}

impl Api {
    pub(super) fn new(setting: Setting) -> Answer<Api> {
        if !setting.token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ApiError::Refused(401, "the token is malformed".into()));
        }
        let tls = https::trusting(&setting.authority);
        let tls = tls.map_err(|error| {
            ApiError::Refused(401, format!("its certificate is unusable ({error})"))
        })?;
        Ok(Api {
            setting,
            tls,
            favourite: AtomicUsize::new(0),
        })
    }

    pub(super) fn probe(&self) -> Answer<()> {
        self.call("GET", "/api/v1/persistentvolumes?limit=1", None)
            .map(drop)
    }

    pub(super) fn get(&self, path: &str) -> Answer<Option<Value>> {
        unless(NOT_FOUND, self.call("GET", path, None))
    }

    /// Finds an object through its list, for which the token has the right.
    pub(super) fn find(&self, list: &str, name: &str) -> Answer<Option<Value>> {
        let mut found = self.call(
            "GET",
            &format!("{list}?fieldSelector=metadata.name%3D{}", escape(name)),
            None,
        )?;
        Ok(items(&mut found).next())
    }

    pub(super) fn create(&self, list: &str, object: &Value) -> Answer<Value> {
        self.call("POST", list, Some(object))
    }

    /// Built-in types merge the patch's lists with their own. For other types, the patch's lists
    /// replace them.
    pub(super) fn patch(&self, path: &str, patch: &Value) -> Answer<Value> {
        self.call("PATCH", path, Some(patch))
    }

    /// Fails with [`CONFLICT`] unless the object still has this version.
    pub(super) fn delete(&self, path: &str, version: &str) -> Answer<Value> {
        self.call(
            "DELETE",
            path,
            Some(&json!({"preconditions": {"resourceVersion": version}})),
        )
    }

    /// Waits for no kubelet. Fails with [`CONFLICT`] if a successor has the name.
    pub(super) fn delete_at_once(&self, path: &str, uid: &str) -> Answer<Value> {
        let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}});
        self.call("DELETE", path, Some(&options))
    }

    /// Visits all objects, and returns the version at which a watch continues. After an error, some
    /// objects are missing.
    pub(super) fn list(&self, list: &str, visit: &mut dyn FnMut(&Value)) -> Answer<String> {
        let joint = if list.contains('?') { '&' } else { '?' };
        let mut next = String::new();
        loop {
            let mut page = self.call(
                "GET",
                &format!("{list}{joint}limit={PAGE_ITEMS}&continue={}", escape(&next)),
                None,
            )?;
            for item in items(&mut page) {
                visit(&item);
            }

            page["metadata"]["continue"]
                .as_str()
                .unwrap_or_default()
                .clone_into(&mut next);
            if next.is_empty() {
                return Ok(page["metadata"]["resourceVersion"]
                    .as_str()
                    .unwrap_or_default()
                    .into());
            }
        }
    }

    /// Visits each object that changes or vanishes after `version`, and advances that. Returns when
    /// the server ends the watch.
    pub(super) fn watch(
        &self,
        list: &str,
        version: &mut String,
        visit: &mut dyn FnMut(&Value),
    ) -> Answer<()> {
        let query = format!(
            "watch=1&allowWatchBookmarks=true&timeoutSeconds={WATCH_S}&resourceVersion={}",
            escape(version)
        );
        let mut events = BufReader::new(self.open("GET", &format!("{list}?{query}"), None)?);
        loop {
            let mut line = Vec::new();
            if events
                .by_ref()
                .take(OBJECT_BYTES_MAX)
                .read_until(b'\n', &mut line)?
                == 0
            {
                return Ok(());
            }

            let event: Value = serde_json::from_slice(&line).map_err(io::Error::from)?;
            let object = &event["object"];
            match event["type"].as_str() {
                Some("ERROR") => {
                    return Err(refusal(
                        object["code"].as_u64().unwrap_or(500) as u16,
                        object,
                    ));
                }
                Some("BOOKMARK") => {}
                _ => visit(object),
            }

            object["metadata"]["resourceVersion"]
                .as_str()
                .unwrap_or_default()
                .clone_into(version);
        }
    }

    fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Answer<Value> {
        Ok(json_of(self.open(method, path, body)?)?)
    }

    fn open(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Answer<Response<BufReader<Link>>> {
        #[cfg(test)]
        crate::testing::step();
        let (place, link) = self.connect()?;
        let Setting { servers, token, .. } = &self.setting;
        let kind = match method {
            "PATCH" if path.starts_with("/api/") => "strategic-merge-patch+json",
            "PATCH" => "merge-patch+json",
            _ => "json",
        };
        let host = &servers[place];
        let body = body.map(Value::to_string).unwrap_or_default();
        let request = format!(
            "{method} {path} HTTP/1.1\r\n\
             Host: {host}\r\n\
             Authorization: Bearer {token}\r\n\
             User-Agent: pulsar\r\n\
             Connection: close\r\n\
             Accept: application/json\r\n\
             Content-Type: application/{kind}\r\n\
             Content-Length: {}\r\n\r\n\
             {body}",
            body.len()
        );
        let response = https::exchange(link, request.as_bytes(), SILENCE);

        // A server that has lost its database still accepts connections.
        let is_sound = response
            .as_ref()
            .is_ok_and(|response| response.status < 500);
        self.favourite
            .store(place + usize::from(!is_sound), Relaxed);
        match response? {
            response if response.status < 300 => Ok(response),
            response => Err(refusal(
                response.status,
                &json_of(response).unwrap_or_default(),
            )),
        }
    }

    fn connect(&self) -> Answer<(usize, Link)> {
        let servers = &self.setting.servers;
        let first = self.favourite.load(Relaxed);
        let mut failures = Vec::new();
        for place in (0..servers.len()).map(|step| (first + step) % servers.len()) {
            match https::connect(&self.tls, &servers[place]) {
                Ok(link) => return Ok((place, link)),
                Err(error) => failures.push(format!("{}: {error}", servers[place])),
            }
        }
        failures.sort();
        Err(ApiError::Away(failures.join("; ")))
    }
}

/// Gives the objects of a list their type, which the server states only once.
fn items(page: &mut Value) -> impl Iterator<Item = Value> {
    let version = page["apiVersion"].clone();
    let kind = json!(
        page["kind"]
            .as_str()
            .and_then(|kind| kind.strip_suffix("List"))
    );
    let items = page
        .get_mut("items")
        .and_then(Value::as_array_mut)
        .map(std::mem::take)
        .unwrap_or_default();
    items
        .into_iter()
        .filter(Value::is_object)
        .map(move |mut item| {
            item["apiVersion"] = version.clone();
            item["kind"] = kind.clone();
            item
        })
}

fn json_of(response: impl Read) -> io::Result<Value> {
    let mut bytes = Vec::new();
    response.take(PAGE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

fn refusal(status: u16, body: &Value) -> ApiError {
    ApiError::Refused(
        status,
        body["message"]
            .as_str()
            .map_or_else(|| format!("status {status}"), String::from),
    )
}
