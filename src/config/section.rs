//! Reads typed values from one table of `cluster.toml`. Every error has a line and column.
//!
//! A section is created with the list of its valid keys, so that an unknown key is rejected before
//! any value is read. Reading a key outside that list is a bug, and panics.

use std::fmt::Display;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tandem_protocol::identity;
use tandem_protocol::text;
use tandem_protocol::time::Span;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, ConfigSource};
use super::{Address, CredentialFiles, paths};

/// The shortest and the longest duration in `cluster.toml`.
const DURATION_MIN: Duration = Duration::from_millis(1);
const DURATION_MAX: Duration = Duration::from_secs(3_600);

/// The smallest capacity of a server.
const CAPACITY_MIN: u64 = 1 << 20;

/// A TOML table and its source text.
pub(super) struct TomlSection<'a> {
    pub source: ConfigSource<'a>,
    /// The section's name in messages, such as `cluster` or `server`. Empty for the root table.
    name: &'static str,
    known: &'static [&'static str],
    table: &'a DeTable<'a>,
    span: Range<usize>,
}

impl<'a> TomlSection<'a> {
    /// Creates the section `name`, and rejects any key that is not in `known`.
    pub fn new(
        source: ConfigSource<'a>,
        name: &'static str,
        known: &'static [&'static str],
        table: &'a DeTable<'a>,
        span: Range<usize>,
    ) -> Result<TomlSection<'a>, ConfigError> {
        let section = TomlSection { source, name, known, table, span };
        let unknown = table.keys().filter(|key| !known.contains(&key.get_ref().as_ref()));
        // Report the first unknown key in the file. Tables do not preserve the order.
        match unknown.min_by_key(|key| key.span().start) {
            None => Ok(section),
            Some(key) => {
                let found = key.get_ref().as_ref();
                let remedy = match text::nearest(found, known.iter().copied()) {
                    Some(near) => format!("did you mean `{near}`?"),
                    None => format!("valid keys are {}", known.join(", ")),
                };
                Err(source.error(&key.span(), &section.path(found), "unknown key", remedy))
            }
        }
    }

    /// The tables of `[[key]]`, in the order of the file.
    pub fn tables(
        &self,
        key: &'static str,
    ) -> Result<Vec<(&'a DeTable<'a>, Range<usize>)>, ConfigError> {
        let wrong = |span: &Range<usize>| {
            let remedy = format!("start each entry with a [[{key}]] header");
            self.error(key, span, "expected an array of tables", remedy)
        };
        let Some(value) = self.value(key) else { return Ok(Vec::new()) };
        let list = value.get_ref().as_array().ok_or_else(|| wrong(&value.span()))?;
        list.iter()
            .map(|item| match item.get_ref().as_table() {
                Some(table) => Ok((table, item.span())),
                None => Err(wrong(&item.span())),
            })
            .collect()
    }

    /// The table of `[key]`.
    pub fn table(
        &self,
        key: &'static str,
    ) -> Result<Option<(&'a DeTable<'a>, Range<usize>)>, ConfigError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let Some(table) = value.get_ref().as_table() else {
            let remedy = format!("start the section with a [{key}] header");
            return Err(self.error_at(key, "expected a table", remedy));
        };
        Ok(Some((table, value.span())))
    }

    /// A string.
    pub fn text(&self, key: &'static str) -> Result<Option<Spanned<&'a str>>, ConfigError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        match value.get_ref().as_str() {
            Some(text) => Ok(Some(Spanned::new(value.span(), text))),
            None => Err(self.wrong_type(key, value, "a quoted string")),
        }
    }

    /// Whether the value of `key` is the string `word`, ignoring case.
    pub fn is_keyword(&self, key: &'static str, word: &str) -> bool {
        let text = self.value(key).and_then(|value| value.get_ref().as_str());
        text.is_some_and(|it| it.trim().eq_ignore_ascii_case(word))
    }

    /// Maps one of two keywords to its value, ignoring case.
    pub fn choice<T: Copy>(
        &self,
        key: &'static str,
        options: [(&str, T); 2],
    ) -> Result<Option<T>, ConfigError> {
        let Some(text) = self.text(key)? else { return Ok(None) };
        let chosen = options.iter().find(|it| text.get_ref().trim().eq_ignore_ascii_case(it.0));
        chosen.map(|it| Some(it.1)).ok_or_else(|| {
            let remedy = format!("use {:?} or {:?}", options[0].0, options[1].0);
            self.error(key, &text.span(), format!("invalid value {:?}", text.get_ref()), remedy)
        })
    }

    /// The name of a cluster, client or admin.
    pub fn identity_name(&self, key: &'static str) -> Result<Spanned<&'a str>, ConfigError> {
        let name = self.required(key, self.text(key)?)?;
        if identity::check_name(name.get_ref()).is_ok() {
            return Ok(name);
        }
        let remedy = format!(
            "use 1 to {} letters, digits, '-', '_' or '.', starting with a letter or digit",
            identity::NAME_BYTES_MAX
        );
        Err(self.error_at(key, format!("invalid name {:?}", name.get_ref()), remedy))
    }

    /// An integer from `min` to `max`.
    pub fn number(
        &self,
        key: &'static str,
        min: u64,
        max: u64,
    ) -> Result<Option<Spanned<u64>>, ConfigError> {
        self.value(key).map(|value| self.number_of(key, value, min, max)).transpose()
    }

    /// A size in bytes from `min` to `max`: an integer, or a string such as "64KiB".
    pub fn size(&self, key: &'static str, min: u32, max: u32) -> Result<Option<u32>, ConfigError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let bytes = bytes_in(value.get_ref()).and_then(|bytes| u32::try_from(bytes).ok());
        if bytes.is_some_and(|bytes| (min..=max).contains(&bytes)) {
            return Ok(bytes);
        }
        let range = format!("from {} to {}", size_text(min), size_text(max));
        let remedy = format!("use a number of bytes or a string such as \"64KiB\", {range}");
        Err(self.error_at(key, "invalid or out-of-range size", remedy))
    }

    /// A capacity in bytes, at least 1 MiB: an integer, or a string such as "20GiB".
    pub fn capacity(&self, key: &'static str) -> Result<Option<u64>, ConfigError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let bytes = bytes_in(value.get_ref());
        if bytes.is_some_and(|bytes| bytes >= CAPACITY_MIN) {
            return Ok(bytes);
        }
        let min = size_text(CAPACITY_MIN);
        let remedy = format!("use a number of bytes or a string such as \"20GiB\", at least {min}");
        Err(self.error_at(key, "invalid capacity", remedy))
    }

    /// A duration such as "50ms", of at most one hour.
    pub fn duration(&self, key: &'static str) -> Result<Option<Spanned<Span>>, ConfigError> {
        self.duration_within(key, DURATION_MAX)
    }

    /// A duration of at most `max`.
    pub fn duration_within(
        &self,
        key: &'static str,
        max: Duration,
    ) -> Result<Option<Spanned<Span>>, ConfigError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let parsed = value.get_ref().as_str().and_then(|text| humantime::parse_duration(text).ok());
        let Some(duration) = parsed else {
            let remedy = "use a quoted number with a unit, such as \"50ms\" or \"2s\"";
            return Err(self.error_at(key, "invalid duration", remedy));
        };
        if !(DURATION_MIN..=max).contains(&duration) {
            let remedy = format!("use a duration from \"1ms\" to \"{}h\"", max.as_secs() / 3_600);
            return Err(self.error_at(key, "out of range", remedy));
        }
        Ok(Some(Spanned::new(value.span(), Span::from(duration))))
    }

    /// A boolean.
    pub fn flag(&self, key: &'static str) -> Result<Option<bool>, ConfigError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        match value.get_ref().as_bool() {
            Some(flag) => Ok(Some(flag)),
            None => Err(self.wrong_type(key, value, "true or false, without quotes")),
        }
    }

    /// One address with its port.
    pub fn address(&self, key: &'static str) -> Result<Option<Spanned<Address>>, ConfigError> {
        self.value(key).map(|value| self.address_of(key, value)).transpose()
    }

    /// A list of strings.
    pub fn texts(
        &self,
        key: &'static str,
    ) -> Result<Option<Spanned<Vec<Spanned<&'a str>>>>, ConfigError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let wrong = || self.wrong_type(key, value, "a list of quoted strings");
        let list = value.get_ref().as_array().ok_or_else(wrong)?;
        let text = |item: &'a Spanned<DeValue<'a>>| {
            item.get_ref().as_str().map(|text| Spanned::new(item.span(), text)).ok_or_else(wrong)
        };
        let texts: Result<Vec<_>, _> = list.iter().map(text).collect();
        Ok(Some(Spanned::new(value.span(), texts?)))
    }

    /// A list of integers up to `max`.
    pub fn numbers(&self, key: &'static str, max: u64) -> Result<Option<Vec<u64>>, ConfigError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let Some(list) = value.get_ref().as_array() else {
            return Err(self.wrong_type(key, value, "a list of integers, such as [1, 2]"));
        };
        let number = |item| self.number_of(key, item, 0, max).map(Spanned::into_inner);
        list.iter().map(number).collect::<Result<_, _>>().map(Some)
    }

    /// A list of addresses.
    pub fn addresses(
        &self,
        key: &'static str,
    ) -> Result<Option<Spanned<Vec<Spanned<Address>>>>, ConfigError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let Some(list) = value.get_ref().as_array() else {
            return Err(self.wrong_type(key, value, "a list such as [\"127.0.0.1:4711\"]"));
        };
        let addresses: Result<Vec<_>, _> =
            list.iter().map(|item| self.address_of(key, item)).collect();
        Ok(Some(Spanned::new(value.span(), addresses?)))
    }

    /// A directory. A relative path is resolved against the configuration file's directory.
    pub fn directory(
        &self,
        key: &'static str,
        default: &str,
    ) -> Result<Spanned<PathBuf>, ConfigError> {
        let text = self.text(key)?.unwrap_or_else(|| Spanned::new(self.span.clone(), default));
        if text.get_ref().is_empty() {
            let remedy = format!("specify a directory such as {default:?}, or omit the key");
            return Err(self.error_at(key, "empty path", remedy));
        }
        let base = self.source.path.parent().unwrap_or(Path::new(""));
        Ok(Spanned::new(text.span(), base.join(text.get_ref())))
    }

    /// A file. A relative path is resolved against the configuration file's directory.
    pub fn file(&self, key: &'static str) -> Result<Option<PathBuf>, ConfigError> {
        match self.text(key)? {
            None => Ok(None),
            Some(text) if paths::is_file_contents(Path::new(text.get_ref())) => {
                Err(self.error(key, &text.span(), paths::PROBLEM, paths::REMEDY))
            }
            Some(_) => Ok(Some(self.directory(key, "")?.into_inner())),
        }
    }

    /// The files `certificate` and `key`: both, or neither.
    pub fn credentials(&self) -> Result<Option<CredentialFiles>, ConfigError> {
        let files =
            self.both(["certificate", "key"], self.file("certificate")?, self.file("key")?)?;
        Ok(files.map(|(certificate, key)| CredentialFiles { certificate, key }))
    }

    /// Pairs the values of two keys that require each other.
    pub fn both<A, B>(
        &self,
        keys: [&str; 2],
        first: Option<A>,
        second: Option<B>,
    ) -> Result<Option<(A, B)>, ConfigError> {
        if first.is_some() == second.is_some() {
            return Ok(first.zip(second));
        }
        let [present, missing] = if first.is_some() { keys } else { [keys[1], keys[0]] };
        Err(self.error_at(present, format!("requires `{missing}`"), format!("add `{missing}`")))
    }

    /// Unwraps the value of a required key.
    pub fn required<T>(&self, key: &str, value: Option<T>) -> Result<T, ConfigError> {
        value.ok_or_else(|| {
            let section = match self.name {
                "server" | "client" | "admin" | "standby" => format!("[[{}]]", self.name),
                single => format!("[{single}]"),
            };
            self.error(key, &self.span, "missing", format!("add it to {section}"))
        })
    }

    /// Creates an error for `key`, whose value is at `span`.
    pub fn error(
        &self,
        key: &str,
        span: &Range<usize>,
        problem: impl Into<String>,
        remedy: impl Into<String>,
    ) -> ConfigError {
        self.source.error(span, &self.path(key), problem, remedy)
    }

    /// Creates an error at the value of `key`, or at the section if the key is absent.
    pub fn error_at(
        &self,
        key: &str,
        problem: impl Into<String>,
        remedy: impl Into<String>,
    ) -> ConfigError {
        let span = self.value(key).map_or_else(|| self.span(), Spanned::span);
        self.error(key, &span, problem, remedy)
    }

    /// The span of the section's header.
    pub fn span(&self) -> Range<usize> {
        self.span.clone()
    }

    fn path(&self, key: &str) -> String {
        if self.name.is_empty() { key.to_owned() } else { format!("{}.{key}", self.name) }
    }

    fn value(&self, key: &str) -> Option<&'a Spanned<DeValue<'a>>> {
        assert!(self.known.contains(&key), "`{key}` is missing in the keys of `{}`", self.name);
        self.table.get(key)
    }

    fn wrong_type(&self, key: &str, value: &Spanned<DeValue<'_>>, wanted: &str) -> ConfigError {
        let found = value.get_ref().type_str();
        let problem = format!("unexpected {found}");
        self.error(key, &value.span(), problem, format!("expected {wanted}"))
    }

    fn number_of(
        &self,
        key: &str,
        value: &Spanned<DeValue<'_>>,
        min: u64,
        max: u64,
    ) -> Result<Spanned<u64>, ConfigError> {
        let Some(digits) = value.get_ref().as_integer() else {
            return Err(self.wrong_type(key, value, "an integer"));
        };
        match u64::from_str_radix(digits.as_str(), digits.radix()) {
            Ok(number) if (min..=max).contains(&number) => Ok(Spanned::new(value.span(), number)),
            Ok(_) | Err(_) => Err(self.error(
                key,
                &value.span(),
                format!("{digits} is out of range"),
                format!("use a number from {min} to {max}"),
            )),
        }
    }

    fn address_of(
        &self,
        key: &str,
        value: &Spanned<DeValue<'_>>,
    ) -> Result<Spanned<Address>, ConfigError> {
        let Some(address) = value.get_ref().as_str().and_then(Address::parse) else {
            let remedy = "use a quoted \"host:port\", such as \"127.0.0.1:4711\" or \"meta:4711\"";
            return Err(self.error(key, &value.span(), "invalid address", remedy));
        };
        if address.port() == 0 || address.ip().is_some_and(|it| it.ip().is_multicast()) {
            let problem = format!("cannot connect to {address}");
            let remedy = "use a unicast address and a port from 1 to 65535";
            return Err(self.error(key, &value.span(), problem, remedy));
        }
        Ok(Spanned::new(value.span(), address))
    }
}

/// The size that an integer, or a string with a unit, stands for.
fn bytes_in(value: &DeValue<'_>) -> Option<u64> {
    match value.as_integer() {
        Some(digits) => u64::from_str_radix(digits.as_str(), digits.radix()).ok(),
        None => bytes_of(value.as_str()?),
    }
}

/// Parses a size such as "1KiB" into bytes.
pub fn bytes_of(text: &str) -> Option<u64> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let unit = match text[digits..].trim() {
        "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "TiB" => 1 << 40,
        _ => return None,
    };
    text[..digits].parse::<u64>().ok()?.checked_mul(unit)
}

/// Like `bytes_of`, and also accepts the units of `maxmemory` in `redis.conf`, such as `1gb`.
#[must_use]
pub fn redis_bytes_of(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let unit: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "kb" | "kib" => 1 << 10,
        "mb" | "mib" => 1 << 20,
        "gb" | "gib" => 1 << 30,
        "tb" | "tib" => 1 << 40,
        _ => return bytes_of(text),
    };
    number.parse::<u64>().ok()?.checked_mul(unit)
}

/// Formats a size with the largest unit that divides it, up to MiB.
pub(super) fn size_text(bytes: impl Into<u64> + Display) -> String {
    let bytes: u64 = bytes.into();
    match bytes {
        _ if bytes.is_multiple_of(1 << 20) => format!("{}MiB", bytes >> 20),
        _ if bytes.is_multiple_of(1 << 10) => format!("{}KiB", bytes >> 10),
        _ => format!("{bytes}B"),
    }
}
