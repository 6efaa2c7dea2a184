//! The URL of a Redis server: `redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`.

use std::fmt;

use percent_encoding::percent_decode_str;

const PORT: u16 = 6379;

#[derive(Clone, Eq, PartialEq)]
pub struct RedisUrl {
    /// An IPv6 address is in brackets.
    pub host: String,
    pub port: u16,
    pub user: Option<Vec<u8>>,
    pub password: Option<Vec<u8>>,
    /// `None` selects all databases.
    pub database: Option<u64>,
}

impl RedisUrl {
    /// Returns `None` if `text` has no Redis scheme. An error does not contain the password.
    pub fn parse(text: &str) -> Result<Option<RedisUrl>, String> {
        let Some((scheme, rest)) = text.split_once("://") else { return Ok(None) };
        match scheme.to_ascii_lowercase().as_str() {
            "redis" | "valkey" => RedisUrl::of(rest).map(Some).ok_or_else(|| {
                "invalid URL: expected redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]".to_owned()
            }),
            "rediss" | "valkeys" => Err("import does not connect with TLS: save the \
                 data with `redis-cli --tls --rdb dump.rdb`, and import that file"
                .to_owned()),
            _ => Ok(None),
        }
    }

    fn of(rest: &str) -> Option<RedisUrl> {
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        // As in redis-cli, a single word is the password.
        let (user, password) = credentials.split_once(':').unwrap_or(("", credentials));
        let decode = |text: &str| (!text.is_empty()).then(|| percent_decode_str(text).collect());
        let (address, database) = rest.split_once('/').unwrap_or((rest, ""));
        let database = if database.is_empty() { None } else { Some(database.parse().ok()?) };
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !address.ends_with(']') => (host, port.parse().ok()?),
            _ => (address, PORT),
        };
        let (host, user, password) = (host.to_owned(), decode(user), decode(password));
        (!host.is_empty()).then_some(RedisUrl { host, port, user, password, database })
    }
}

/// Omits the credentials.
impl fmt::Display for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "redis://{}:{}", self.host, self.port)?;
        self.database.map_or(Ok(()), |it| write!(f, "/{it}"))
    }
}

impl fmt::Debug for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
