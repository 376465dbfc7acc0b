//! An API server for the tests, with TLS on the loopback address. It grants only the rights of
//! [`setup::objects`].

use super::objects::Object;
use super::{Setting, setup};
use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

const TOKEN: &str = "secret";
/// So that a few objects need several pages.
const PAGE_ITEMS: usize = 3;

/// The resource, the namespace and the name of an object.
type Key = (String, String, String);
/// Sees the verb and the resource of a request before the server does. It may refuse with a status.
pub(super) type Hook = Box<dyn FnMut(&mut State, &str, &str) -> Option<u16> + Send>;

#[derive(Default)]
pub(super) struct State {
    objects: BTreeMap<Key, Value>,
    /// Each change with its resource. Its version is its place plus one.
    changes: Vec<(String, Value)>,
    /// Watches from before this version have expired.
    oldest: usize,
    pub(super) is_away: bool,
    pub(super) grants_fail_over: bool,
    pub(super) hook: Option<Hook>,
    /// The verb and the resource of each request.
    pub(super) requests: Vec<String>,
}

fn merge(old: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => {
            for (key, value) in fields {
                merge(&mut old[key], value);
            }
        }
        None => *old = patch.clone(),
    }
}

impl State {
    pub(super) fn all(&self, resource: &str) -> Vec<Value> {
        self.objects
            .iter()
            .filter(|((own, ..), _)| own == resource)
            .map(|(_, object)| object.clone())
            .collect()
    }

    pub(super) fn get(&self, resource: &str, name: &str) -> Value {
        self.all(resource)
            .into_iter()
            .find(|object| object.name() == name)
            .unwrap_or_default()
    }

    /// Stores an object. A deleted one vanishes with its last finalizer.
    pub(super) fn put(&mut self, resource: &str, mut object: Value) -> Value {
        let key = (
            resource.into(),
            object.namespace().into(),
            object.name().into(),
        );
        if self.objects.get(&key) == Some(&object) {
            return object;
        }

        if object.uid().is_empty() {
            object["metadata"]["uid"] = json!(format!("uid-{}", object.name()));
        }
        object["metadata"]["resourceVersion"] = json!((self.changes.len() + 1).to_string());
        self.changes.push((resource.into(), object.clone()));
        self.objects.insert(key.clone(), object.clone());
        if object.is_deleted() && object.texts("/metadata/finalizers").is_empty() {
            self.objects.remove(&key);
        }
        object
    }

    pub(super) fn change(&mut self, resource: &str, name: &str, patch: &Value) {
        let mut object = self.get(resource, name);
        assert!(object.is_object(), "{resource} has no {name}");
        merge(&mut object, patch);
        self.put(resource, object);
    }

    pub(super) fn delete(&mut self, resource: &str, name: &str) {
        self.change(
            resource,
            name,
            &json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
        );
    }

    /// Forgets all changes so far, and ends the watches that have not seen them.
    pub(super) fn compact(&mut self) {
        self.oldest = self.changes.len();
    }

    fn list(&self, resource: &str, query: &BTreeMap<&str, &str>) -> Value {
        let selector = query
            .get("fieldSelector")
            .and_then(|selector| selector.split_once('='));
        let selector =
            selector.map(|(field, value)| (format!("/{}", field.replace('.', "/")), value));
        let after = query
            .get("continue")
            .and_then(|token| token.split_once('/'));
        let version = after.map_or(self.changes.len().to_string(), |(version, _)| {
            version.into()
        });
        let mut items = self.all(resource);

        items.retain(|item| {
            selector
                .as_ref()
                .is_none_or(|(path, value)| item.text(path) == *value)
                && after.is_none_or(|(_, after)| item.name() > after)
        });
        items.sort_by_key(|item| item.name().to_owned());

        let next = items
            .get(PAGE_ITEMS)
            .map(|_| format!("{version}/{}", items[PAGE_ITEMS - 1].name()));
        items.truncate(PAGE_ITEMS);
        json!({
            "apiVersion": "v1",
            "kind": "SomeList",
            "metadata": {"resourceVersion": version, "continue": next},
            "items": items,
        })
    }

    fn perform(&mut self, verb: &str, mut key: Key, mut body: Value) -> Result<Value, u16> {
        if verb == "create" {
            key.2 = if body.name().is_empty() {
                format!("{:06}", self.changes.len())
            } else {
                body.name().into()
            };
            body["metadata"]["name"] = json!(key.2);
            return if self.objects.contains_key(&key) {
                Err(409)
            } else {
                Ok(self.put(&key.0, body))
            };
        }

        let mut object = self.objects.get(&key).ok_or(404u16)?.clone();
        let expected = [body.version(), body.text("/preconditions/resourceVersion")];
        if expected
            .iter()
            .any(|own| !["", object.version()].contains(own))
            || !["", object.uid()].contains(&body.uid())
        {
            return Err(409);
        }

        match verb {
            "delete" => self.delete(&key.0, &key.2),
            "patch" => {
                if let Some(gone) = body["metadata"]
                    .as_object_mut()
                    .and_then(|own| own.remove("$deleteFromPrimitiveList/finalizers"))
                {
                    let kept = object
                        .texts("/metadata/finalizers")
                        .into_iter()
                        .filter(|own| !gone.texts("").contains(own));
                    body["metadata"]["finalizers"] = kept.collect();
                }
                merge(&mut object, &body);
                object = self.put(&key.0, object);
            }
            _ => {}
        }

        Ok(object)
    }
}

#[derive(Clone)]
pub(super) struct Server {
    state: Arc<Mutex<State>>,
    pub(super) setting: Setting,
}

impl Server {
    pub(super) fn start() -> Server {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let tls = ServerConfig::builder_with_provider(super::https::crypto_provider().into());
        let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
        let tls = tls
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let tls = Arc::new(
            tls.with_single_cert(vec![own.cert.der().clone()], key)
                .unwrap(),
        );
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let servers = vec![listener.local_addr().unwrap().to_string()];
        let setting = Setting {
            servers,
            authority: own.cert.pem(),
            token: TOKEN.into(),
            has_snapshots: true,
            fails_over: false,
        };
        let server = Server {
            state: Arc::default(),
            setting,
        };
        let shared = server.clone();

        thread::spawn(move || {
            for socket in listener
                .incoming()
                .flatten()
                .filter(|_| !shared.state().is_away)
            {
                socket.set_nodelay(true).unwrap();
                let server = shared.clone();
                let link = StreamOwned::new(ServerConnection::new(tls.clone()).unwrap(), socket);
                thread::spawn(move || server.converse(BufReader::new(link)));
            }
        });
        server
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn converse(
        &self,
        mut link: BufReader<StreamOwned<ServerConnection, TcpStream>>,
    ) -> io::Result<()> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if link.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }

        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("Content-Length: "));
        let mut body = vec![0; length.unwrap().parse().unwrap()];
        link.read_exact(&mut body)?;

        let [method, target, ..] = Vec::from_iter(head.split(' '))[..] else {
            panic!("{head}")
        };

        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query = query.replace("%3D", "=").replace("%2F", "/");
        let query = BTreeMap::from_iter(query.split('&').filter_map(|pair| pair.split_once('=')));
        let steps = Vec::from_iter(path.split_once("/v1/").unwrap().1.split('/'));
        let (namespace, steps) = if let ["namespaces", namespace, rest @ ..] = &steps[..] {
            (*namespace, rest)
        } else {
            ("", &steps[..])
        };
        let resource = steps[0];
        let name = steps.get(1).copied().unwrap_or_default();
        let verb = match (method, name) {
            ("GET", "") if query.contains_key("watch") => "watch".into(),
            ("GET", "") => "list".into(),
            ("POST", _) => "create".into(),
            _ => method.to_lowercase(),
        };
        let asked = [resource]
            .into_iter()
            .chain(steps.get(2).copied())
            .collect::<Vec<_>>()
            .join("/");

        let mut state = self.state();
        state.requests.push(format!("{verb} {asked}"));
        let mut hook = state.hook.take();
        let refusal = hook
            .as_mut()
            .and_then(|hook| hook(&mut state, &verb, &asked));
        state.hook = hook;

        let answer = match refusal {
            Some(status) => Err(status),
            None if !head.contains(&format!("Bearer {TOKEN}\r\n")) => Err(401),
            None if !is_granted(&verb, &asked, state.grants_fail_over) => Err(403),
            None if verb == "watch" => {
                drop(state);
                return self.watch(
                    link.get_mut(),
                    resource,
                    query["resourceVersion"].parse().unwrap(),
                );
            }
            None if verb == "list" => Ok(state.list(resource, &query)),
            None => state.perform(
                &verb,
                (resource.into(), namespace.into(), name.into()),
                serde_json::from_slice(&body).unwrap_or_default(),
            ),
        };

        drop(state);
        let (status, body) = match answer {
            Ok(body) => (200, body),
            Err(status) => (
                status,
                json!({"message": format!("{status} for {verb} {asked}")}),
            ),
        };
        let body = body.to_string();
        let head = format!(
            "HTTP/1.1 {status} x\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        link.get_mut().write_all((head + &body).as_bytes())
    }

    fn watch(&self, link: &mut impl Write, resource: &str, mut seen: usize) -> io::Result<()> {
        link.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")?;
        let mut send = |event: Value| {
            let line = format!("{event}\n");
            link.write_all(format!("{:x}\r\n{line}\r\n", line.len()).as_bytes())
        };
        for _ in 0..100 {
            let state = self.state();
            if state.is_away {
                return Ok(());
            }
            if seen < state.oldest {
                return send(
                    json!({"type": "ERROR", "object": {"code": 410, "message": "too old"}}),
                );
            }

            let changes = Vec::from_iter(
                state.changes[seen..]
                    .iter()
                    .filter(|(own, _)| own == resource)
                    .cloned(),
            );
            seen = state.changes.len();
            drop(state);
            for (_, object) in changes {
                send(json!({"type": "MODIFIED", "object": object}))?;
            }
            thread::sleep(Duration::from_millis(10));
        }

        send(json!({
            "type": "BOOKMARK",
            "object": {"metadata": {"resourceVersion": seen.to_string()}},
        }))?;
        link.write_all(b"0\r\n\r\n")
    }
}

/// Whether the driver's role allows a request.
fn is_granted(verb: &String, resource: &String, fails_over: bool) -> bool {
    let objects = setup::objects(setup::Features {
        is_default_class: false,
        has_snapshots: true,
        fails_over,
    });
    let role = objects
        .iter()
        .find(|object| object["kind"] == "ClusterRole")
        .unwrap();
    let grants = |rule: &Value| {
        rule.texts("/resources").contains(resource) && rule.texts("/verbs").contains(verb)
    };
    role["rules"].as_array().unwrap().iter().any(grants)
}
