//! An in-process fake of the etcd features that the metaserver uses: keys with revisions,
//! transactions, leases and authentication. It also injects faults.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use super::{PASSWORD, ROOT, USER};
use crate::cluster::harness::wait;

/// The minimum lease TTL in seconds. It is short, to keep the tests fast.
const LEASE_SECONDS: u64 = 1;

/// The number of calls after which a token of the metaservers' user expires.
const TOKEN_CALLS: usize = 100;

type Keys = BTreeMap<String, Key>;

/// Keys and values stay in base64, whose sort order suffices for these keys.
#[derive(Clone)]
struct Key {
    value: Value,
    created: usize,
    modified: usize,
    lease: String,
}

/// An error of etcd, with its gRPC code.
#[derive(Clone, Copy)]
pub struct Failure {
    pub code: u8,
    pub message: &'static str,
}

#[derive(Default)]
pub struct FakeEtcd {
    /// The keys at each revision, from 0 on.
    revisions: Vec<Keys>,
    leases: BTreeMap<String, Time>,
    leases_last: u64,
    /// The remaining calls of each token.
    tokens: Vec<usize>,
    /// Requests with a token below this number hang, as they do after a snapshot restore.
    tokens_restored: usize,
    pub authentication: bool,
    /// How long the response to a transaction is delayed.
    pub transaction_delay: Duration,
    /// The error of the next transactions, and their number.
    pub rejections: Option<(Failure, usize)>,
    /// The error that the next transaction returns although it is applied.
    pub failure_after_applying: Option<Failure>,
    /// Whether the status reports the NOSPACE alarm.
    pub has_alarm: bool,
    /// Responds with 404, like a member without the gateway.
    pub has_no_gateway: bool,
    /// Successful lease renewals.
    pub renewals: usize,
}

impl FakeEtcd {
    /// Starts the fake, and returns its URL and state. It runs until this process exits.
    pub fn start() -> (String, Arc<Mutex<FakeEtcd>>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let revisions = vec![Keys::new()];
        let fake = FakeEtcd { revisions, authentication: true, ..FakeEtcd::default() };
        let fake = Arc::new(Mutex::new(fake));
        let state = fake.clone();
        thread::spawn(move || {
            for caller in listener.incoming().flatten() {
                let fake = fake.clone();
                thread::spawn(move || serve(&caller, &fake));
            }
        });
        (url, state)
    }

    pub fn revision(&self) -> usize {
        self.revisions.len() - 1
    }

    /// Restores a snapshot that was taken at `revision`.
    pub fn restore(&mut self, revision: usize) {
        self.revisions.truncate(revision + 1);
        self.tokens_restored = self.tokens.len();
        // As after any restart of etcd, leases get more time.
        self.leases.values_mut().for_each(|end| *end += Span::from_millis(2_000));
    }

    /// Deletes the keys that end with `suffix`. Their leases stay.
    pub fn delete(&mut self, suffix: &str) {
        let name = |key: &str| STANDARD.decode(key).expect("base64");
        self.change(|keys, _| keys.retain(|key, _| !name(key).ends_with(suffix.as_bytes())));
    }

    pub fn expire_tokens(&mut self) {
        self.tokens.fill(0);
    }

    pub fn end_leases(&mut self) {
        let now = clock::now();
        self.leases.values_mut().for_each(|end| *end = now);
    }

    fn now(&self) -> &Keys {
        self.revisions.last().expect("the first revision always exists")
    }

    fn change(&mut self, change: impl FnOnce(&mut Keys, usize)) {
        let (mut keys, revision) = (self.now().clone(), self.revisions.len());
        change(&mut keys, revision);
        self.revisions.push(keys);
    }

    fn end_lease(&mut self, lease: &str) {
        self.leases.remove(lease);
        if self.now().values().any(|it| it.lease == lease) {
            self.change(|keys, _| keys.retain(|_, it| it.lease != lease));
        }
    }

    /// Handles a call, or rejects its token.
    fn answer(&mut self, token: &str, path: &str, request: &Value) -> Result<Value, Failure> {
        if path == "/v3/auth/authenticate" {
            if !self.authentication {
                return Err(Failure {
                    code: 9,
                    message: "etcdserver: authentication is not enabled",
                });
            }
            let password = request["password"].as_str();
            assert_eq!(password, Some(PASSWORD));
            self.tokens.push(match request["name"].as_str() {
                Some(USER) => TOKEN_CALLS,
                Some(ROOT) => usize::MAX,
                other => panic!("no user {other:?}"),
            });
            return Ok(json!({ "token": (self.tokens.len() - 1).to_string() }));
        }
        if self.authentication {
            if token.is_empty() {
                return Err(Failure { code: 3, message: "etcdserver: user name is empty" });
            }
            let calls = token.parse().ok().and_then(|it: usize| self.tokens.get_mut(it));
            let Some(calls) = calls.filter(|it| **it > 0) else {
                return Err(Failure { code: 16, message: "etcdserver: invalid auth token" });
            };
            *calls -= 1;
        }
        if path != "/v3/kv/txn" {
            return Ok(self.call(path, request));
        }
        if let Some((failure, left @ 1..)) = &mut self.rejections {
            *left -= 1;
            return Err(*failure);
        }
        let response = self.call(path, request);
        self.failure_after_applying.take().map_or(Ok(response), Err)
    }

    fn call(&mut self, path: &str, request: &Value) -> Value {
        let now = clock::now();
        let ended: Vec<String> =
            self.leases.iter().filter(|it| *it.1 <= now).map(|it| it.0.clone()).collect();
        ended.iter().for_each(|lease| self.end_lease(lease));
        let length = Span::from_millis(1_000 * LEASE_SECONDS);
        let lease = request["ID"].as_str().unwrap_or_default().to_owned();
        let seconds = LEASE_SECONDS.to_string();
        let mut reported = match path {
            "/v3/kv/range" => self.range(request),
            "/v3/kv/txn" => self.transact(request),
            "/v3/lease/grant" => {
                self.leases_last += 1;
                let lease = self.leases_last.to_string();
                self.leases.insert(lease.clone(), now + length);
                json!({ "ID": lease, "TTL": seconds })
            }
            "/v3/lease/keepalive" => match self.leases.get_mut(&lease) {
                Some(end) => {
                    *end = now + length;
                    self.renewals += 1;
                    json!({ "result": { "ID": lease, "TTL": seconds } })
                }
                None => json!({ "result": { "ID": lease } }),
            },
            "/v3/lease/revoke" => {
                self.end_lease(&lease);
                json!({})
            }
            "/v3/maintenance/status" if self.has_alarm => {
                json!({ "errors": ["memberID:1 alarm:NOSPACE "] })
            }
            "/v3/maintenance/status" => json!({}),
            other => panic!("a call of {other}"),
        };
        reported["header"] = json!({ "revision": (self.revisions.len() - 1).to_string() });
        reported
    }

    fn range(&self, request: &Value) -> Value {
        let text = |it: &Value| it.as_str().map(str::to_owned);
        let revision =
            text(&request["revision"]).and_then(|it| it.parse().ok()).filter(|it| *it > 0);
        let keys = revision.map_or(self.now(), |it: usize| &self.revisions[it]);
        let decoded = |it: &str| STANDARD.decode(it).expect("base64");
        let from = decoded(request["key"].as_str().expect("a key"));
        let to = text(&request["range_end"]).map(|it| decoded(&it));
        let is_in = |key: &[u8]| match &to {
            Some(to) => key >= &from[..] && key < &to[..],
            None => key == &from[..],
        };
        let found = keys.iter().filter(|it| is_in(&decoded(it.0)));
        let shown = found.map(|(key, it)| {
            let (created, modified) = (it.created.to_string(), it.modified.to_string());
            json!({
                "key": key, "value": it.value, "create_revision": created, "mod_revision": modified,
            })
        });
        json!({ "kvs": shown.collect::<Vec<_>>() })
    }

    fn transact(&mut self, request: &Value) -> Value {
        let list = |name: &str| request[name].as_array().cloned().unwrap_or_default();
        let holds = |it: &Value| {
            let found = it["key"].as_str().and_then(|key| self.now().get(key));
            let (there, wanted) = match it["target"].as_str() {
                Some("CREATE") => (found.map_or(0, |it| it.created), &it["create_revision"]),
                Some("MOD") => (found.map_or(0, |it| it.modified), &it["mod_revision"]),
                Some("VALUE") => return found.is_some_and(|found| found.value == it["value"]),
                other => panic!("a comparison of {other:?}"),
            };
            wanted.as_str() == Some(&there.to_string())
        };
        if !list("compare").iter().all(holds) {
            let read = |it: &Value| json!({ "response_range": self.range(&it["request_range"]) });
            return json!({ "responses": list("failure").iter().map(read).collect::<Vec<_>>() });
        }
        self.change(|keys, revision| {
            for put in list("success") {
                let put = &put["request_put"];
                let key = put["key"].as_str().expect("a key").to_owned();
                let created = keys.get(&key).map_or(revision, |it| it.created);
                let lease = put["lease"].as_str().unwrap_or_default().to_owned();
                let value = put["value"].clone();
                keys.insert(key, Key { value, created, modified: revision, lease });
            }
        });
        json!({ "succeeded": true })
    }
}

/// Serves the requests of one connection.
fn serve(caller: &TcpStream, fake: &Mutex<FakeEtcd>) {
    let mut reader = BufReader::new(caller);
    let mut line = String::new();
    while reader.read_line(&mut line).is_ok_and(|it| it > 0) {
        let path = line.split(' ').nth(1).expect("a path").to_owned();
        let (mut length, mut token) = (0, String::new());
        loop {
            line.clear();
            reader.read_line(&mut line).expect("a head");
            let head = line.trim().to_ascii_lowercase();
            if let Some(value) = head.strip_prefix("authorization:") {
                value.trim().clone_into(&mut token);
            }
            if head.is_empty() {
                break;
            }
            if let Some(value) = head.strip_prefix("content-length:") {
                length = value.trim().parse().expect("a length");
            }
        }
        line.clear();
        let mut body = vec![0; length];
        reader.read_exact(&mut body).expect("a body");
        let request = serde_json::from_slice(&body).expect("JSON");
        let mut state = fake.lock().expect("no test fails with it");
        if token.parse().is_ok_and(|it: usize| it < state.tokens_restored) {
            continue;
        }
        if state.has_no_gateway {
            let (mut writer, head) =
                (caller, "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
            // The next read notices a closed connection.
            let _ = writer.write_all(head.as_bytes());
            continue;
        }
        let answer = state.answer(&token, &path, &request);
        let delay = if path == "/v3/kv/txn" { state.transaction_delay } else { Duration::ZERO };
        drop(state);
        let due = clock::now() + Span::from(delay);
        wait::until("the injected delay", Duration::from_secs(60), || {
            if clock::now() >= due { Ok(()) } else { Err("it lasts".to_owned()) }
        });
        let status = if answer.is_ok() { "200 OK" } else { "400 Bad Request" };
        let reported = answer.unwrap_or_else(|Failure { code, message }| {
            let error = json!({ "code": code, "message": message });
            // The gateway nests the errors of streaming methods.
            if path == "/v3/lease/keepalive" { json!({ "error": error }) } else { error }
        });
        let reported = reported.to_string();
        let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", reported.len());
        let mut writer = caller;
        if writer.write_all((head + &reported).as_bytes()).is_err() {
            return;
        }
    }
}
