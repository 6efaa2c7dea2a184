//! The etcd calls that the metaserver needs, over etcd's gRPC gateway (JSON over HTTP).
//!
//! The gateway encodes 64-bit integers as strings and bytes as base64, and omits fields whose value
//! is zero.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tandem_config::{ClusterConfig, Etcd};

use super::client::{EtcdClient, TIMEOUT_MAX};
use super::error::EtcdCallError;

/// The longest timeout for renewing or revoking a lease, which expires after this time anyway.
const LEASE_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// A connection to etcd.
#[derive(Debug)]
pub struct EtcdApi {
    client: EtcdClient,
}

/// A key with its value, create revision and mod revision.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct EtcdKeyValue {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub created: i64,
    pub modified: i64,
}

/// The outcome of a transaction.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum TxnResult {
    /// The transaction was applied at this revision.
    Committed { revision: i64 },
    /// A comparison failed, and nothing was written. `found` has the compared keys that exist.
    CompareFailed { found: Vec<EtcdKeyValue> },
}

impl EtcdApi {
    /// # Errors
    /// A certificate or key file cannot be used.
    pub fn new(config: &ClusterConfig, etcd: &Etcd) -> Result<EtcdApi, String> {
        Ok(EtcdApi { client: EtcdClient::new(config, etcd)? })
    }

    fn call(&self, method: &'static str, body: &Value) -> Result<Value, EtcdCallError> {
        self.client.call(method, body, TIMEOUT_MAX)
    }

    /// Reads all keys that start with `prefix`.
    pub fn read(&self, prefix: &str) -> Result<Vec<EtcdKeyValue>, EtcdCallError> {
        let mut end = prefix.as_bytes().to_vec();
        // The end of the prefix range. The increment cannot overflow, because UTF-8 has no byte
        // 255.
        *end.last_mut().expect("a prefix has a name") += 1;
        let body = json!({ "key": base64_of(prefix), "range_end": base64_of(end) });
        Ok(stored(&self.call("kv/range", &body)?["kvs"]))
    }

    /// Writes `puts` if `conditions` hold, and otherwise reads the keys of the conditions.
    pub fn transact(
        &self,
        conditions: &[TxnCompare<'_>],
        puts: &[TxnPut<'_>],
    ) -> Result<TxnResult, EtcdCallError> {
        let read = |it: &TxnCompare<'_>| json!({ "request_range": { "key": base64_of(it.key()) } });
        let body = json!({
            "compare": conditions.iter().map(TxnCompare::compare).collect::<Vec<_>>(),
            "success": puts.iter().map(TxnPut::request).collect::<Vec<_>>(),
            "failure": conditions.iter().map(read).collect::<Vec<_>>(),
        });
        let response = self.call("kv/txn", &body)?;
        if response["succeeded"].as_bool() == Some(true) {
            return Ok(TxnResult::Committed { revision: number(&response["header"]["revision"]) });
        }
        let responses = response["responses"].as_array().into_iter().flatten();
        let found = responses.flat_map(|it| stored(&it["response_range"]["kvs"])).collect();
        Ok(TxnResult::CompareFailed { found })
    }

    /// Whether the NOSPACE alarm is raised. Unlike listing the alarms, this writes no Raft entry.
    pub fn is_full(&self) -> Result<bool, EtcdCallError> {
        let status = self.call("maintenance/status", &json!({}))?;
        let mut errors = status["errors"].as_array().into_iter().flatten();
        Ok(errors.any(|it| it.as_str().is_some_and(|it| it.contains("NOSPACE"))))
    }

    /// Grants a lease with a TTL of `seconds`, or etcd's minimum. Returns its ID and actual TTL.
    pub fn grant(&self, seconds: u64) -> Result<(String, Duration), EtcdCallError> {
        let response = self.call("lease/grant", &json!({ "TTL": seconds }))?;
        let lease = response["ID"].as_str().unwrap_or_default().to_owned();
        Ok((lease, Duration::from_secs(number(&response["TTL"]).max(1).unsigned_abs())))
    }

    /// Renews a lease. Returns false if it has expired.
    pub fn keep_alive(&self, lease: &str) -> Result<bool, EtcdCallError> {
        let response =
            self.client.call("lease/keepalive", &json!({ "ID": lease }), LEASE_TIMEOUT_MAX)?;
        if !response["result"].is_object() {
            return Err(EtcdCallError::Unavailable(
                "the lease keep-alive response has no result".to_owned(),
            ));
        }
        Ok(number(&response["result"]["TTL"]) > 0)
    }

    /// Revokes a lease, which deletes the keys attached to it.
    pub fn revoke(&self, lease: &str) -> Result<(), EtcdCallError> {
        self.client.call("lease/revoke", &json!({ "ID": lease }), LEASE_TIMEOUT_MAX).map(drop)
    }
}

/// A precondition of a transaction.
#[derive(Clone, Copy, Debug)]
pub enum TxnCompare<'a> {
    /// The key has this create revision. 0 means that the key does not exist.
    Created { key: &'a str, at: i64 },
    /// The key has this mod revision. 0 means that the key does not exist.
    Modified { key: &'a str, at: i64 },
    /// The key exists and has this value.
    Value { key: &'a str, value: &'a str },
}

impl TxnCompare<'_> {
    fn key(&self) -> &str {
        match self {
            TxnCompare::Created { key, .. }
            | TxnCompare::Modified { key, .. }
            | TxnCompare::Value { key, .. } => key,
        }
    }

    fn compare(&self) -> Value {
        let key = base64_of(self.key());
        match self {
            TxnCompare::Created { at, .. } => json!({
                "key": key, "target": "CREATE", "result": "EQUAL",
                "create_revision": at.to_string(),
            }),
            TxnCompare::Modified { at, .. } => json!({
                "key": key, "target": "MOD", "result": "EQUAL", "mod_revision": at.to_string(),
            }),
            TxnCompare::Value { value, .. } => json!({
                "key": key, "target": "VALUE", "result": "EQUAL", "value": base64_of(value),
            }),
        }
    }
}

/// A write in a transaction.
#[derive(Clone, Copy, Debug)]
pub struct TxnPut<'a> {
    pub key: &'a str,
    pub value: &'a [u8],
    /// The lease to attach the key to.
    pub lease: Option<&'a str>,
}

impl TxnPut<'_> {
    fn request(&self) -> Value {
        let lease = self.lease.unwrap_or("0");
        let (key, value) = (base64_of(self.key), base64_of(self.value));
        json!({ "request_put": { "key": key, "value": value, "lease": lease } })
    }
}

fn base64_of(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

fn number(value: &Value) -> i64 {
    value.as_str().and_then(|it| it.parse().ok()).or(value.as_i64()).unwrap_or(0)
}

fn stored(list: &Value) -> Vec<EtcdKeyValue> {
    let bytes = |value: &Value| STANDARD.decode(value.as_str().unwrap_or("")).unwrap_or_default();
    let one = |it: &Value| EtcdKeyValue {
        key: bytes(&it["key"]),
        value: bytes(&it["value"]),
        created: number(&it["create_revision"]),
        modified: number(&it["mod_revision"]),
    };
    list.as_array().into_iter().flatten().map(one).collect()
}
