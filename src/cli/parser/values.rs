//! Parsers for the values of arguments that several commands have.

use std::ffi::OsString;
use std::fmt::Display;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::Duration;

use bytes::Bytes;
use tandem_config::Address;
use tandem_protocol::text;
use tandem_protocol::types::{Key, ServerId};
use tandem_server::print_stderr;

/// The value of an option or its environment variable; none if that value is the empty string.
#[derive(Clone, Copy, Debug)]
pub struct MaybeEmpty<T>(pub Option<T>);

/// Wraps a parser so that it accepts the empty string.
pub fn or_empty<T, E: Display>(
    parse: impl Fn(&str) -> Result<T, E> + Clone,
) -> impl Fn(&str) -> Result<MaybeEmpty<T>, String> + Clone {
    move |text| match text {
        "" => Ok(MaybeEmpty(None)),
        text => parse(text).map(|it| MaybeEmpty(Some(it))).map_err(|error| error.to_string()),
    }
}

/// Parses the ID of a server or metaserver: a number, or a pod name that ends in its ordinal.
pub fn id_or_pod_name(text: &str) -> Result<u16, &'static str> {
    let ordinal = text.rsplit_once('-').filter(|(name, _)| !name.is_empty()).map(|it| it.1);
    match ordinal.unwrap_or(text).parse() {
        Ok(0) if ordinal.is_some() => {
            Err("IDs start at 1, so set spec.ordinals.start to 1 in the pod's StatefulSet")
        }
        Ok(id) => Ok(id),
        Err(_) => Err("expected a number up to 65535, or a pod name such as tandem-server-2"),
    }
}

pub fn host_and_port(text: &str) -> Result<Address, &'static str> {
    Address::parse(text).ok_or("expected HOST:PORT, such as 0.0.0.0:9700")
}

/// Decodes a key or a value, which may use bash's ANSI-C quoting. An error names the argument but
/// does not quote it, because it may be a secret.
pub fn bytes(name: &str, word: OsString) -> Result<Bytes, String> {
    if !text::is_quoted(word.as_bytes()) {
        return Ok(word.into_vec().into());
    }
    let read = text::unescaped(word.as_bytes());
    read.map(|it| it.into_owned().into()).map_err(|error| format!("{name}: {error}"))
}

pub fn key(word: OsString) -> Result<Key, String> {
    bytes("KEY", word)
}

pub fn keys(words: Vec<OsString>) -> Result<Vec<Key>, String> {
    words.into_iter().map(key).collect()
}

/// Parses a duration. The unit `M` means months, with a warning, because users also write it for
/// minutes.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if means_months(text) {
        print_stderr(format_args!(
            "tandem: warning: M in {text} means months; write m for minutes, or months to avoid \
             this warning"
        ));
    }
    Ok(duration)
}

/// Whether a valid duration has the unit `M`. No other unit has a capital letter.
pub fn means_months(duration: &str) -> bool {
    duration.contains('M')
}

/// Parses the TTL of a key.
pub fn ttl(text: &str) -> Result<Duration, String> {
    ttl_of_at_least(text, Duration::from_millis(1))
}

/// Parses the TTL of a lock or a lease, which must leave time for renewals.
pub fn lease_ttl(text: &str) -> Result<Duration, String> {
    ttl_of_at_least(text, Duration::from_secs(1))
}

fn ttl_of_at_least(text: &str, shortest: Duration) -> Result<Duration, String> {
    let ttl = Some(duration(text)?).filter(|ttl| *ttl >= shortest);
    ttl.ok_or_else(|| format!("the TTL must be at least {shortest:?}"))
}

/// Parses a server ID such as `3` or `s3`.
pub fn server(text: &str) -> Result<ServerId, String> {
    let number = text.strip_prefix('s').unwrap_or(text).parse().map(ServerId);
    number.map_err(|_| "expected a server ID such as 1".to_owned())
}

/// Parses a key set number such as `12` or `k12`.
pub fn key_set(text: &str) -> Result<u16, String> {
    let number = text.strip_prefix('k').unwrap_or(text).parse::<u16>();
    number.map_err(|_| "expected a key set number such as 12".to_owned())
}
