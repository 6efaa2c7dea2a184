//! Classifies etcd's HTTP responses by the rules of its official Go client.

use serde_json::Value;

/// gRPC status codes.
const INVALID_ARGUMENT: u64 = 3;
const PERMISSION_DENIED: u64 = 7;
const RESOURCE_EXHAUSTED: u64 = 8;
const UNIMPLEMENTED: u64 = 12;
const UNAUTHENTICATED: u64 = 16;

/// Errors that a new token fixes. Their codes differ between etcd releases.
const STALE_TOKEN: [&str; 4] =
    ["invalid auth token", "user name is empty", "auth store is old", "revision in header is old"];

/// How much of a plain-text response is quoted in an error.
const QUOTED_CHARS_MAX: usize = 200;

/// Why a call failed. No variant proves that a write was not applied: an earlier attempt may have
/// succeeded, and etcd applies the transaction that raises its NOSPACE alarm.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum EtcdCallError {
    /// A timeout, a connection error, or a transient error such as "too many requests".
    Unavailable(String),
    /// etcd has reached its quota.
    Full,
    /// The call fails until an operator changes something.
    Refused(String),
    /// Like `Refused`, but from one member's HTTP server or proxy, so another member may accept it.
    MemberRefused(String),
    /// The token is missing or no longer valid.
    Unauthenticated(String),
    /// A request for a token is answered that none is needed.
    AuthenticationDisabled,
}

impl EtcdCallError {
    /// Whether a retry can succeed with the same settings and credentials.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        !matches!(self, EtcdCallError::Refused(_) | EtcdCallError::MemberRefused(_))
    }
}

impl std::fmt::Display for EtcdCallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            EtcdCallError::Unavailable(why) => write!(f, "etcd is unavailable: {why}"),
            EtcdCallError::AuthenticationDisabled => f.write_str("etcd has no authentication"),
            EtcdCallError::Full => tandem_disk::journal::MetaStoreError::EtcdFull.fmt(f),
            EtcdCallError::Refused(why)
            | EtcdCallError::MemberRefused(why)
            | EtcdCallError::Unauthenticated(why) => {
                write!(f, "etcd refused the request: {why}")
            }
        }
    }
}

/// Returns the JSON of a successful response, or the error that the response reports.
pub fn classify(endpoint: &str, status: u16, body: &[u8]) -> Result<Value, EtcdCallError> {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    if (200..300).contains(&status) && json.is_object() && json["error"].is_null() {
        return Ok(json);
    }
    // Streaming methods, such as lease renewal, nest their error.
    let error = if json["error"].is_object() { &json["error"] } else { &json };
    let message = error["message"].as_str().or(error["error"].as_str());
    let message = message.map_or_else(|| quote(status, body), str::to_owned);
    let code = error["code"].as_u64().or(error["grpc_code"].as_u64());
    if code == Some(UNAUTHENTICATED) || STALE_TOKEN.iter().any(|it| message.contains(it)) {
        return Err(EtcdCallError::Unauthenticated(message));
    }
    Err(match code {
        _ if message.contains("authentication is not enabled") => {
            EtcdCallError::AuthenticationDisabled
        }
        Some(RESOURCE_EXHAUSTED) if message.contains("space") => EtcdCallError::Full,
        Some(RESOURCE_EXHAUSTED) if message.contains("larger than") => {
            EtcdCallError::Refused(message)
        }
        Some(INVALID_ARGUMENT | PERMISSION_DENIED) => EtcdCallError::Refused(message),
        Some(UNIMPLEMENTED) => EtcdCallError::MemberRefused(format!("{endpoint}: {message}")),
        None if message.contains("CommonName") => EtcdCallError::MemberRefused(format!(
            "with authentication enabled, etcd's HTTP gateway rejects client certificates that \
             have a common name (CN): reissue `certificate` in [etcd] without a CN ({message})"
        )),
        None if (400..500).contains(&status) && ![408, 429].contains(&status) => {
            EtcdCallError::MemberRefused(format!(
                "{endpoint} returned {message}: check that it is etcd 3.4 or later with the gRPC \
                 gateway enabled"
            ))
        }
        _ => EtcdCallError::Unavailable(format!("{endpoint}: {message}")),
    })
}

fn quote(status: u16, body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let text: String = text.chars().filter(|it| !it.is_control()).take(QUOTED_CHARS_MAX).collect();
    format!("HTTP {status} {text}").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    //! Goal: transient errors are retried, and permanent errors name their cause.
    //! Method: responses in the formats of etcd's gateway and of proxies.

    use super::*;

    fn error(status: u16, body: &str) -> EtcdCallError {
        classify("http://etcd", status, body.as_bytes()).expect_err("an error")
    }

    #[test]
    fn overload_is_transient() {
        for (status, body) in [
            (429, r#"{"code":8,"message":"etcdserver: too many requests"}"#),
            (503, r#"{"error":{"grpc_code":14,"message":"etcdserver: no leader"}}"#),
            (429, "slow down"),
            (502, ""),
        ] {
            assert!(matches!(error(status, body), EtcdCallError::Unavailable(_)), "{body}");
        }
        let full = r#"{"code":8,"message":"etcdserver: mvcc: database space exceeded"}"#;
        assert_eq!(error(429, full), EtcdCallError::Full);
    }

    #[test]
    fn a_stale_token_is_recognised_in_every_format() {
        for (status, body) in [
            (401, r#"{"code":16,"message":"etcdserver: invalid auth token"}"#),
            (401, r#"{"error":{"code":16,"message":"etcdserver: invalid auth token"}}"#),
            (200, r#"{"error":{"grpc_code":16,"message":"etcdserver: invalid auth token"}}"#),
            (400, r#"{"code":3,"message":"etcdserver: user name is empty"}"#),
            (400, r#"{"code":3,"message":"etcdserver: revision of auth store is old"}"#),
        ] {
            assert!(matches!(error(status, body), EtcdCallError::Unauthenticated(_)), "{body}");
        }
    }

    #[test]
    fn a_permanent_error_names_its_cause() {
        for (status, body, cause) in [
            (400, "CommonName of client sending a request against gateway\n", "common name (CN)"),
            (404, "404 page not found\n", "page not found"),
            (403, r#"{"code":7,"message":"etcdserver: permission denied"}"#, "permission denied"),
        ] {
            let error = error(status, body);
            assert!(!error.is_transient() && error.to_string().contains(cause), "{error}");
        }
    }
}
