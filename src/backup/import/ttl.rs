//! The TTL of a record, from a JSON field or a column.

use std::time::Duration;

/// About 31 years. Some tools write a Unix timestamp into a field called `ttl`.
const TTL_MAX: Duration = Duration::from_secs(1_000_000_000);

/// The kind of TTL that the name of a field or column implies.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TtlFieldUnit {
    Seconds,
    Milliseconds,
    /// An expiry whose unit or origin is unknown. Ignoring it would make the key permanent.
    Unsupported,
}

impl TtlFieldUnit {
    pub fn named(name: &str) -> Option<TtlFieldUnit> {
        match &name.to_ascii_lowercase().replace(['_', '-', ' '], "")[..] {
            "ttl" | "ttlseconds" | "expiresin" => Some(TtlFieldUnit::Seconds),
            "ttlms" | "pttl" | "expiresinms" => Some(TtlFieldUnit::Milliseconds),
            "expire" | "expires" | "expiry" | "expiration" | "expireat" | "expiresat"
            | "pexpireat" | "expiretime" => Some(TtlFieldUnit::Unsupported),
            _ => None,
        }
    }

    /// An empty text and -1, as Redis prints it, mean that the key does not expire.
    pub fn read(self, text: &str) -> Result<Option<Duration>, String> {
        let text = text.trim();
        let number = text.parse::<f64>().ok();
        if text.is_empty() || number == Some(-1.0) {
            return Ok(None);
        }
        let ttl = match (self, number) {
            (TtlFieldUnit::Unsupported, _) => {
                return Err("has an expiry that import cannot read: replace it with ttl, the \
                            remaining seconds, or remove it"
                    .to_owned());
            }
            // `get -o json` prints this in the last millisecond of a key.
            (TtlFieldUnit::Milliseconds, Some(0.0)) => Some(Duration::from_millis(1)),
            (TtlFieldUnit::Milliseconds, Some(it)) => Duration::try_from_secs_f64(it / 1e3).ok(),
            (TtlFieldUnit::Seconds, Some(it)) => Duration::try_from_secs_f64(it).ok(),
            (_, None) => humantime::parse_duration(text).ok(),
        };
        // Rounds to the nearest millisecond: 0.3 has no exact binary representation.
        let ttl = ttl.map(|it| it.saturating_add(Duration::from_micros(500)).as_millis());
        match ttl.map(|it| Duration::from_millis(u64::try_from(it).unwrap_or(u64::MAX))) {
            None | Some(Duration::ZERO) => {
                Err("has an invalid TTL: use a positive number, a duration such as 90s, or -1 for \
                     no TTL"
                    .to_owned())
            }
            Some(ttl) if ttl > TTL_MAX => {
                Err("has a TTL of more than 31 years, which looks like a timestamp: use the \
                     remaining time"
                    .to_owned())
            }
            ttl => Ok(ttl),
        }
    }
}
