//! The URL of a Redis server: `redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE][?OPTIONS]`.

use std::fmt;

use percent_encoding::percent_decode_str;
use tandem_protocol::database::Database;

use crate::BackupError;

const PORT: u16 = 6379;

const INVALID: &str = "invalid URL: expected redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], \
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
}

impl RedisUrl {
    /// Returns `None` if `text` has no Redis scheme. An error does not contain the password.
    pub fn parse(text: &str) -> Result<Option<RedisUrl>, BackupError> {
        let Some((scheme, rest)) = text.split_once("://") else { return Ok(None) };
        let url = match scheme.to_ascii_lowercase().as_str() {
            "redis" | "valkey" => RedisUrl::of(rest, false),
            "rediss" | "valkeys" => RedisUrl::of(rest, true),
            // As the name of a file, `redis+sentinel://...` would be printed with its password.
            other if other.starts_with("redis") || other.starts_with("valkey") => None,
            _ => return Ok(None),
        };
        let url = url.ok_or_else(|| BackupError::local(INVALID))?;
        match url.database {
            Some(number) if Database::new(number).is_none() => Err(BackupError::local(format!(
                "cannot import database {number}: Tandem has the databases 0 to {}",
                Database::COUNT - 1
            ))),
            _ => Ok(Some(url)),
        }
    }

    fn of(rest: &str, uses_tls: bool) -> Option<RedisUrl> {
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        // The question mark may be part of a password, whose start must not be taken for a host.
        if query.contains('@') {
            return None;
        }
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        // As in redis-cli, a single word is the password.
        let (user, password) = credentials.split_once(':').unwrap_or(("", credentials));
        let (address, database) = rest.split_once('/').unwrap_or((rest, ""));
        let database = if database.is_empty() { None } else { Some(database.parse().ok()?) };
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !address.ends_with(']') => (host, port.parse().ok()?),
            _ => (address, PORT),
        };
        let (host, user, password) = (host.to_owned(), decode(user), decode(password));
        let mut url = RedisUrl { host, port, uses_tls, user, password, database };
        for (name, value) in query.split('&').filter_map(|it| it.split_once('=')) {
            match name {
                "db" | "database" => url.database = Some(value.parse().ok()?),
                "username" => url.user = decode(value),
                "password" => url.password = decode(value),
                "ssl" | "tls" => {
                    url.uses_tls |= value != "0" && !value.eq_ignore_ascii_case("false");
                }
                // The other options configure client libraries, such as `protocol=3`.
                _ => {}
            }
        }
        (!url.host.is_empty()).then_some(url)
    }

    /// The host, without the brackets of an IPv6 address.
    pub fn host_name(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    (!text.is_empty()).then(|| percent_decode_str(text).collect())
}

/// Omits the credentials.
impl fmt::Display for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.uses_tls { "rediss" } else { "redis" };
        write!(f, "{scheme}://{}:{}", self.host, self.port)?;
        self.database.map_or(Ok(()), |it| write!(f, "/{it}"))
    }
}

impl fmt::Debug for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
