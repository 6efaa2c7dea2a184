//! Calls to an etcd cluster: failover between members, timeouts and authentication.
//!
//! A call may reach etcd more than once, so every request must be idempotent or harmless to repeat.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tandem_config::{ClusterConfig, Etcd};
use tandem_os::clock;

use super::error::{EtcdCallError, classify};
use super::http::EtcdHttpClient;
use crate::mutex::lock;

/// The timeout of an attempt while etcd is fast. A lease survives one silent member.
const TIMEOUT_MIN: Duration = Duration::from_millis(700);

/// The longest timeout of most calls: above etcd's own request timeout of 7 s.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(8);

const AUTHENTICATE: &str = "auth/authenticate";

/// A client of one etcd cluster.
#[derive(Debug)]
pub struct EtcdClient {
    http: EtcdHttpClient,
    endpoints: Vec<String>,
    /// Counts failovers, and so selects the member in use. Each round visits every endpoint, and
    /// the next round uses the next address of each.
    failovers: AtomicUsize,
    /// The etcd user, and the file with its password.
    user: Option<(String, PathBuf)>,
    token: Mutex<EtcdAuthToken>,
    /// The last attempt of each method. Reads can be fast while writes wait for a slow disk.
    latencies: Mutex<BTreeMap<&'static str, EtcdCallLatency>>,
}

#[derive(Clone, Debug)]
enum EtcdAuthToken {
    NotRequested,
    /// etcd has authentication disabled.
    NotNeeded,
    Issued(String),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum EtcdCallLatency {
    Measured(Duration),
    TimedOut,
}

/// One attempt's destination and limit.
#[derive(Clone, Copy)]
struct CallAttempt<'a> {
    endpoint: &'a str,
    round: usize,
    timeout_max: Duration,
}

impl EtcdClient {
    /// # Errors
    /// A certificate or key file cannot be used.
    pub fn new(config: &ClusterConfig, etcd: &Etcd) -> Result<EtcdClient, String> {
        let ca = etcd.ca.clone().unwrap_or_else(|| config.ca_file());
        Ok(EtcdClient {
            http: EtcdHttpClient::new(ca, etcd.credentials.clone())?,
            endpoints: etcd.endpoints.clone(),
            failovers: AtomicUsize::new(0),
            user: etcd.user.clone(),
            token: Mutex::new(EtcdAuthToken::NotRequested),
            latencies: Mutex::default(),
        })
    }

    /// Calls `method`, failing over between members until one responds. No attempt starts after
    /// `timeout_max`, and no request waits longer than that.
    pub fn call(
        &self,
        method: &'static str,
        body: &Value,
        timeout_max: Duration,
    ) -> Result<Value, EtcdCallError> {
        let body = body.to_string();
        let started = clock::now();
        let endpoints = self.endpoints.len();
        let mut attempts = 0;
        let mut unavailable = None;
        loop {
            let turn = self.failovers.load(Ordering::Relaxed);
            let endpoint = &self.endpoints[turn % endpoints];
            let round = turn / endpoints;
            let attempt = CallAttempt { endpoint, round, timeout_max };
            let error = match self.send_as_user(attempt, method, &body) {
                Err(error @ EtcdCallError::Unavailable(_)) => unavailable.insert(error).clone(),
                // The refusal is not final while an unavailable member may recover.
                Err(error @ EtcdCallError::MemberRefused(_)) => {
                    unavailable.clone().unwrap_or(error)
                }
                outcome => return outcome,
            };
            // Another thread may have moved on already.
            let order = Ordering::Relaxed;
            let _ = self.failovers.compare_exchange(turn, turn + 1, order, order);
            attempts += 1;
            // A single member gets a second attempt, with the long timeout.
            let attempts_max = (endpoints * self.http.rounds()).max(2);
            let elapsed = Duration::from(clock::now().since(started));
            if attempts >= attempts_max || elapsed >= timeout_max {
                return Err(error);
            }
        }
    }

    fn send_as_user(
        &self,
        attempt: CallAttempt<'_>,
        method: &'static str,
        body: &str,
    ) -> Result<Value, EtcdCallError> {
        let Some((name, password_file)) = &self.user else {
            return self.send(attempt, None, method, body).map_err(|error| match error {
                EtcdCallError::Unauthenticated(why) => EtcdCallError::Refused(format!(
                    "{why}: set `user` and `password_file` in [etcd]"
                )),
                other => other,
            });
        };
        // After a snapshot restore, etcd does not reject a newer token: the request hangs until the
        // Raft log reaches the index in the token. So a timeout also calls for a new token.
        let timed_out = lock(&self.latencies).get(method) == Some(&EtcdCallLatency::TimedOut);
        let token = lock(&self.token).clone();
        if !timed_out && !matches!(token, EtcdAuthToken::NotRequested) {
            match self.send(attempt, token.header(), method, body) {
                Err(EtcdCallError::Unauthenticated(_)) => {}
                // Authentication may have been enabled since.
                Err(EtcdCallError::Refused(_)) if matches!(token, EtcdAuthToken::NotNeeded) => {}
                outcome => return outcome,
            }
        }
        let token = self.authenticate(attempt, name, password_file)?;
        *lock(&self.token) = token.clone();
        self.send(attempt, token.header(), method, body)
    }

    fn authenticate(
        &self,
        attempt: CallAttempt<'_>,
        name: &str,
        file: &Path,
    ) -> Result<EtcdAuthToken, EtcdCallError> {
        let password = std::fs::read_to_string(file).map_err(|error| {
            EtcdCallError::Refused(format!(
                "cannot read the etcd password file {}: {error}",
                file.display()
            ))
        })?;
        let body = json!({ "name": name, "password": password.trim_end_matches(['\r', '\n']) });
        match self.send(attempt, None, AUTHENTICATE, &body.to_string()) {
            Ok(response) => match response["token"].as_str() {
                Some(token) => Ok(EtcdAuthToken::Issued(token.to_owned())),
                None => Err(EtcdCallError::Refused(
                    "the authentication response has no token".to_owned(),
                )),
            },
            Err(EtcdCallError::AuthenticationDisabled) => Ok(EtcdAuthToken::NotNeeded),
            Err(error) => Err(error),
        }
    }

    /// Sends one request. Its timeout is short while `method` is fast, so that a silent member is
    /// left quickly, and long after a timeout, so that a slow etcd can finish.
    fn send(
        &self,
        CallAttempt { endpoint, round, timeout_max }: CallAttempt<'_>,
        token: Option<&str>,
        method: &'static str,
        body: &str,
    ) -> Result<Value, EtcdCallError> {
        let timeout = match lock(&self.latencies).get(method) {
            None => TIMEOUT_MIN,
            Some(&EtcdCallLatency::Measured(last)) => (last * 3).clamp(TIMEOUT_MIN, timeout_max),
            Some(EtcdCallLatency::TimedOut) => timeout_max,
        };
        let started = clock::now();
        match self.http.post(&format!("{endpoint}/v3/{method}"), round, token, body, timeout) {
            Ok((status, response)) => {
                let latency = EtcdCallLatency::Measured(clock::now().since(started).into());
                lock(&self.latencies).insert(method, latency);
                classify(endpoint, status, &response)
            }
            Err(error) => {
                if matches!(error, ureq::Error::Timeout(_)) {
                    lock(&self.latencies).insert(method, EtcdCallLatency::TimedOut);
                }
                Err(EtcdCallError::Unavailable(format!("{endpoint}: {error}")))
            }
        }
    }
}

impl EtcdAuthToken {
    fn header(&self) -> Option<&str> {
        match self {
            EtcdAuthToken::Issued(token) => Some(token),
            EtcdAuthToken::NotRequested | EtcdAuthToken::NotNeeded => None,
        }
    }
}
