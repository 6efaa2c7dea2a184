//! The URL of a Redis server: `redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE][?OPTIONS]`.
//!
//! With `redis[s]+sentinel://`, the hosts are Sentinels: `...@HOST[:PORT],.../SERVICE[/DATABASE]`.

use std::fmt;

use percent_encoding::percent_decode_str;
use tandem_protocol::database::DatabaseNumber;

use crate::BackupError;

const PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;

const INVALID: &str = "invalid URL: expected redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] \
                       or redis[s]+sentinel://[[USER]:PASSWORD@]HOST[:PORT],.../SERVICE, \
                       with a percent-encoded password";

#[derive(Clone, Eq, PartialEq)]
pub struct RedisUrl {
    /// An IPv6 address is in brackets.
    pub host: String,
    pub port: u16,
    pub uses_tls: bool,
    pub user: Option<Vec<u8>>,
    /// `None` if it is missing or empty.
    pub password: Option<Vec<u8>>,
    /// `None` selects all databases.
    pub database: Option<u64>,
    pub sentinel: Option<SentinelService>,
}

#[derive(Clone, Eq, PartialEq)]
pub struct SentinelService {
    pub name: String,
    /// The hosts and ports of the Sentinels. There is at least one.
    pub addresses: Vec<(String, u16)>,
    /// The credentials of the Sentinels, if they differ from those of the servers.
    pub user: Option<Vec<u8>>,
    pub password: Option<Vec<u8>>,
}

impl RedisUrl {
    /// Returns `None` if `text` has no Redis scheme. An error does not contain the password.
    pub fn parse(text: &str) -> Result<Option<RedisUrl>, BackupError> {
        let Some((scheme, rest)) = text.split_once("://") else { return Ok(None) };
        let scheme = scheme.to_ascii_lowercase();
        let plain = scheme.strip_suffix("+sentinel");
        let url = match plain.unwrap_or(&scheme) {
            "redis" | "valkey" => RedisUrl::of(rest, false, plain.is_some()),
            "rediss" | "valkeys" => RedisUrl::of(rest, true, plain.is_some()),
            // As the name of a file, `redis+socket://...` would be printed with its password.
            other if other.starts_with("redis") || other.starts_with("valkey") => None,
            _ => return Ok(None),
        };
        let url = url.ok_or_else(|| BackupError::local(INVALID))?;
        match url.database {
            Some(number) if DatabaseNumber::new(number).is_none() => {
                Err(BackupError::local(format!(
                    "cannot import database {number}: a namespace can have the databases 0 to {}",
                    DatabaseNumber::COUNT_MAX - 1
                )))
            }
            _ => Ok(Some(url)),
        }
    }

    fn of(rest: &str, uses_tls: bool, is_sentinel: bool) -> Option<RedisUrl> {
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        // The question mark may be part of a password, whose start must not be taken for a host.
        if query.contains('@') {
            return None;
        }
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        // As in redis-cli, a single word is the password.
        let (user, password) = credentials.split_once(':').unwrap_or(("", credentials));
        let (address, mut database) = rest.split_once('/').unwrap_or((rest, ""));
        let mut sentinel = None;
        let (host, port) = if is_sentinel {
            let name;
            (name, database) = database.split_once('/').unwrap_or((database, ""));
            let name = String::from_utf8(decode(name)?).ok()?;
            let addresses = address.split(',').map(|it| host_and_port(it, SENTINEL_PORT));
            let addresses = addresses.collect::<Option<_>>()?;
            let service = SentinelService { name, addresses, user: None, password: None };
            sentinel.insert(service).addresses[0].clone()
        } else {
            host_and_port(address, PORT)?
        };
        let database = if database.is_empty() { None } else { Some(database.parse().ok()?) };
        let (user, password) = (decode(user), decode(password));
        let mut url = RedisUrl { host, port, uses_tls, user, password, database, sentinel };
        for (name, value) in query.split('&').filter_map(|it| it.split_once('=')) {
            match name {
                "db" | "database" => url.database = Some(value.parse().ok()?),
                "username" => url.user = decode(value),
                "password" => url.password = decode(value),
                "sentinel_username" => url.sentinel.as_mut()?.user = decode(value),
                "sentinel_password" => url.sentinel.as_mut()?.password = decode(value),
                "ssl" | "tls" => {
                    url.uses_tls |= value != "0" && !value.eq_ignore_ascii_case("false");
                }
                // The other options configure client libraries, such as `protocol=3`.
                _ => {}
            }
        }
        Some(url)
    }

    /// Another server of the same deployment, which has the same credentials.
    #[must_use]
    pub fn at(&self, host: &str, port: u16) -> RedisUrl {
        let needs_brackets = host.contains(':') && !host.starts_with('[');
        let host = if needs_brackets { format!("[{host}]") } else { host.to_owned() };
        RedisUrl { host, port, sentinel: None, ..self.clone() }
    }

    /// The host, without the brackets of an IPv6 address.
    pub fn host_name(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }
}

fn host_and_port(address: &str, default_port: u16) -> Option<(String, u16)> {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port.parse().ok()?),
        _ => (address, default_port),
    };
    (!host.is_empty()).then(|| (host.to_owned(), port))
}

fn decode(text: &str) -> Option<Vec<u8>> {
    (!text.is_empty()).then(|| percent_decode_str(text).collect())
}

/// Omits the credentials.
impl fmt::Display for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.uses_tls { "rediss" } else { "redis" };
        if let Some(SentinelService { name, addresses, .. }) = &self.sentinel {
            let addresses = addresses.iter().map(|(host, port)| format!("{host}:{port}"));
            write!(f, "{scheme}+sentinel://{}/{name}", Vec::from_iter(addresses).join(","))?;
        } else {
            write!(f, "{scheme}://{}:{}", self.host, self.port)?;
        }
        self.database.map_or(Ok(()), |it| write!(f, "/{it}"))
    }
}

impl fmt::Debug for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
