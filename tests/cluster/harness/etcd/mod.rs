//! etcd for tests: an in-process fake, or three real members if `TANDEM_TEST_ETCD` is set.
//!
//! `tools/interop metaservers` sets that variable. The tests therefore run on any machine, and
//! their assumptions are still checked against the real etcd.

pub mod fake;

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tandem_local::ports;
use tempfile::TempDir;

use super::wait;
use fake::FakeEtcd;

/// Members of a real etcd.
const MEMBERS: usize = 3;

const STARTED: Duration = Duration::from_secs(30);

/// The metaservers' user, who may access only their keys, and the root user.
pub const USER: &str = "tandem";
const ROOT: &str = "root";

/// The password of both users.
pub const PASSWORD: &str = "a \"password\"";

/// An etcd cluster with authentication, which runs until it is dropped.
pub struct Etcd {
    pub endpoints: Vec<String>,
    members: Vec<Child>,
    /// The members' data directories.
    _data: TempDir,
    /// False for the fake.
    pub is_real: bool,
}

impl Etcd {
    pub fn start() -> Etcd {
        let parent = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let data = TempDir::new_in(parent).expect("a directory");
        let is_real = std::env::var_os("TANDEM_TEST_ETCD").is_some();
        if !is_real {
            let endpoints = vec![FakeEtcd::start().0];
            return Etcd { endpoints, members: Vec::new(), _data: data, is_real };
        }
        let ports = ports::free(2 * MEMBERS).expect("free ports");
        let urls: Vec<String> = ports.iter().map(|it| format!("http://127.0.0.1:{it}")).collect();
        let (clients, peers) = urls.split_at(MEMBERS);
        let members: Vec<String> = (0..MEMBERS).map(|it| format!("n{it}={}", peers[it])).collect();
        let start = |number: usize| {
            Command::new("etcd")
                .args(["--name", &format!("n{number}"), "--log-level", "error"])
                .arg("--data-dir")
                .arg(data.path().join(format!("etcd-{number}")))
                .args(["--listen-client-urls", &clients[number]])
                .args(["--advertise-client-urls", &clients[number]])
                .args(["--listen-peer-urls", &peers[number]])
                .args(["--initial-advertise-peer-urls", &peers[number]])
                .args(["--initial-cluster", &members.join(",")])
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .expect("etcd is installed (apt install etcd-server)")
        };
        let members = (0..MEMBERS).map(start).collect();
        let etcd = Etcd { endpoints: clients.to_vec(), members, _data: data, is_real };
        let call = |method: &str, body: Value| etcd.call("", method, &body);
        wait::until("etcd", STARTED, || call("kv/range", json!({ "key": "AA==" })).map(drop));
        let (from, to) = (STANDARD.encode("/tandem/"), STANDARD.encode("/tandem0"));
        let keys = json!({ "permType": "READWRITE", "key": from, "range_end": to });
        for (method, body) in [
            ("user/add", json!({ "name": ROOT, "password": PASSWORD })),
            ("user/add", json!({ "name": USER, "password": PASSWORD })),
            ("role/add", json!({ "name": ROOT })),
            ("role/add", json!({ "name": USER })),
            ("role/grant", json!({ "name": USER, "perm": keys })),
            ("user/grant", json!({ "user": ROOT, "role": ROOT })),
            ("user/grant", json!({ "user": USER, "role": USER })),
            ("enable", json!({})),
        ] {
            call(&format!("auth/{method}"), body).unwrap_or_else(|it| panic!("{method}: {it}"));
        }
        etcd
    }

    fn call(&self, token: &str, method: &str, body: &Value) -> Result<Value, String> {
        let request = ureq::post(format!("{}/v3/{method}", self.endpoints[0]));
        let request = match token {
            "" => request,
            token => request.header("Authorization", token),
        };
        let mut answer = request.send(body.to_string()).map_err(|error| error.to_string())?;
        let text = answer.body_mut().read_to_string().map_err(|error| error.to_string())?;
        serde_json::from_str(&text).map_err(|error| error.to_string())
    }

    /// Kills a member of a real etcd.
    pub fn kill_one(&mut self) {
        if let Some(mut member) = self.members.pop() {
            member.kill().and_then(|()| member.wait()).expect("the process runs");
        }
    }

    /// The value and revisions of `key` as of `revision` (0 for the latest), and the current
    /// revision.
    fn read(&self, token: &str, key: &str, revision: i64) -> Result<(i64, Option<Found>), String> {
        let body = json!({ "key": STANDARD.encode(key), "revision": revision.to_string() });
        let reported = self.call(token, "kv/range", &body)?;
        let number = |it: &Value| it.as_str().and_then(|it| it.parse().ok()).unwrap_or(0);
        let found = reported["kvs"].get(0).map(|it| Found {
            value: STANDARD.decode(it["value"].as_str().unwrap_or("")).unwrap_or_default(),
            created: number(&it["create_revision"]),
            modified: number(&it["mod_revision"]),
        });
        Ok((number(&reported["header"]["revision"]), found))
    }

    /// Checks that every batch of `cluster` was written by the then active metaserver, directly
    /// after its predecessor. Returns the number of terms and batches.
    pub fn check_history(&self, cluster: &str) -> (usize, usize) {
        let login = json!({ "name": ROOT, "password": PASSWORD });
        let token = self.call("", "auth/authenticate", &login).expect("the password is right");
        let token = token["token"].as_str().expect("a token");
        let read = |key: &str, revision| {
            let read = self.read(token, &format!("/tandem/{cluster}/{key}"), revision);
            read.unwrap_or_else(|error| panic!("{key} at {revision}: {error}"))
        };
        let (last, _) = read("batch", 0);
        let (mut terms, mut batches, mut before) = (0, 0, (0, 0));
        for revision in 1..=last {
            let Some(batch) = read("batch", revision).1.filter(|it| it.modified == revision) else {
                continue;
            };
            let mark = String::from_utf8(batch.value).expect("a text");
            let (term, number) = mark.split_once('.').expect("a term and a number");
            let mark: (i64, i64) =
                (term.parse().expect("a term"), number.parse().expect("a batch"));
            let active = read("active", revision).1.expect("a metaserver is active");
            assert_eq!(active.created, mark.0, "revision {revision}: written outside its term");
            if mark.0 == before.0 {
                assert_eq!(mark.1, before.1 + 1, "revision {revision}: a batch is missing");
            } else {
                assert!(mark.0 > before.0 && mark.1 == 1, "revision {revision}: {mark:?}");
                terms += 1;
            }
            before = mark;
            batches += 1;
        }
        (terms, batches)
    }
}

struct Found {
    value: Vec<u8>,
    created: i64,
    modified: i64,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in &mut self.members {
            // The member may have exited already.
            let _ = member.kill().and_then(|()| member.wait());
        }
    }
}
