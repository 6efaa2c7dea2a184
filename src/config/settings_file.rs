//! Reads and writes a file that has only the cluster settings, in the syntax of `cluster.toml`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use tandem_protocol::database::Database;
use tandem_protocol::message::{Grant, OnPending, Revocations};
use tandem_protocol::settings::{CacheRule, ClusterSettings, ElasticSettings};
use tandem_protocol::types::{Key, ServerId};

use crate::error::ConfigSource;
use crate::section::TomlSection;
use crate::{ConfigError, access, caches, elastic, keys, parse, read_text};

const ROOT: &[&str] =
    &["cluster", "server", "client", "admin", "access", "keys", "cache", "elastic"];

/// The cluster settings in a file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SettingsDocument {
    pub cluster: String,
    pub settings: ClusterSettings,
    pub warnings: Vec<String>,
}

impl SettingsDocument {
    /// Reads a complete `cluster.toml`, or the output of [`to_toml`](Self::to_toml), which has no
    /// `[meta]` section.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn load(path: &Path) -> Result<SettingsDocument, ConfigError> {
        SettingsDocument::parse(ConfigSource { path, text: &read_text(path)? })
    }

    fn parse(source: ConfigSource<'_>) -> Result<SettingsDocument, ConfigError> {
        let parsed = parse::document(source)?;
        if parsed.get_ref().contains_key("meta") {
            let config = parse::cluster(source)?;
            let cluster = config.name().to_owned();
            let warnings = config.warnings().to_vec();
            return Ok(SettingsDocument { cluster, settings: config.cluster_settings(), warnings });
        }
        let root = TomlSection::new(source, "", ROOT, parsed.get_ref(), 0..0)?;
        let name = parse::section(&root, "cluster", &["name"])?.identity_name("name")?;
        let clients = parse::names(&root, "client")?;
        let admins = parse::names(&root, "admin")?;
        parse::check_names(source, &clients, &admins)?;
        let holders =
            [("client", &clients), ("admin", &admins)].into_iter().flat_map(|(role, names)| {
                names.iter().map(move |it| Revocations::holder(role, it.get_ref()))
            });
        let mut warnings = Vec::new();
        let settings = ClusterSettings {
            servers: servers(&root)?,
            identities: holders.collect(),
            access: access::access(&root, &clients, &mut warnings)?,
            keys: keys::key_rules(&root)?.0.into_iter().collect(),
            caches: caches::cache_rules(&root)?,
            elastic: elastic::elastic(&root, false)?,
        };
        let cluster = name.into_inner().to_owned();
        Ok(SettingsDocument { cluster, settings: settings.normalized(), warnings })
    }

    #[must_use]
    pub fn to_toml(&self) -> String {
        let ClusterSettings { servers, identities, access, keys, caches, elastic } = &self.settings;
        let mut sections = vec![format!("[cluster]\nname = {}\n", quoted(&self.cluster))];
        for (id, zone) in servers {
            let zone = zone.as_ref().map(|it| format!("zone = {}\n", quoted(it)));
            sections.push(format!("[[server]]\nid = {}\n{}", id.0, zone.unwrap_or_default()));
        }
        for (role, name) in identities.iter().filter_map(|it| it.split_once('/')) {
            sections.push(format!("[[{role}]]\nname = {}\n", quoted(name)));
        }
        if let Some(grants) = &access.grants {
            sections.push("[access]\n".to_owned());
            sections.extend(grants.iter().map(|(client, grant)| grant_section(client, grant)));
        }
        for (prefix, rule) in keys {
            let rule = match rule {
                None => "ack = \"every\"",
                Some(OnPending::Wait) => "ack = \"primary\"",
                Some(OnPending::Refuse) => "ack = \"primary\"\non_pending = \"refuse\"",
            };
            sections.push(format!("[[keys]]\nprefix = {}\n{rule}\n", quoted_key(prefix)));
        }
        sections.extend(caches.0.iter().map(|(prefix, rule)| cache_section(prefix, rule)));
        sections.push(elastic_section(elastic));
        sections.join("\n")
    }
}

fn servers(root: &TomlSection<'_>) -> Result<BTreeMap<ServerId, Option<String>>, ConfigError> {
    let mut servers = BTreeMap::new();
    for (table, span) in root.tables("server")? {
        let section = TomlSection::new(root.source, "server", &["id", "zone"], table, span)?;
        let id = section.required("id", section.number("id", 1, u16::MAX.into())?)?;
        let server = ServerId(u16::try_from(*id.get_ref()).unwrap_or(u16::MAX));
        if servers.insert(server, parse::zone(&section)?).is_some() {
            let problem = format!("server {} is already defined", server.0);
            return Err(section.error("id", &id.span(), problem, "give each server a unique id"));
        }
    }
    if servers.is_empty() {
        return Err(root.error("server", &root.span(), "missing", "add a [[server]] section"));
    }
    Ok(servers)
}

fn grant_section(client: &str, grant: &Grant) -> String {
    let mut lines = vec![format!("[access.{}]", quoted(client))];
    for (name, prefixes) in [("read", &grant.read), ("write", &grant.write)] {
        let prefixes: Vec<String> = prefixes.iter().map(quoted_key).collect();
        lines.push(format!("{name} = [{}]", prefixes.join(", ")));
    }
    let requests = grant.requests.map(u64::from);
    let bytes = grant.bytes.map(u64::from);
    for (name, limit) in [("requests", requests), ("bytes", bytes), ("stored", grant.stored)] {
        lines.extend(limit.map(|limit| format!("{name} = {limit}")));
    }
    lines.join("\n") + "\n"
}

fn cache_section(prefix: &Key, rule: &CacheRule) -> String {
    let name = |key: &Key| quoted(&String::from_utf8_lossy(Database::split(key).1));
    let size = rule.bytes_max.map(|bytes| format!("size = {bytes}\n")).unwrap_or_default();
    let except = Vec::from_iter(rule.except.iter().map(name)).join(", ");
    let database = Database::split(prefix).0;
    let prefix = name(prefix);
    format!("[[cache]]\ndatabase = {database}\nprefix = {prefix}\n{size}except = [{except}]\n")
}

fn elastic_section(elastic: &ElasticSettings) -> String {
    let balance = if elastic.is_automatic { "auto" } else { "manual" };
    let scaling = elastic.scaling.map(|it| {
        format!("high = {}\nlow = {}\nmin = {}\nmax = {}\n", it.high, it.low, it.min, it.max)
    });
    format!(
        "[elastic]\nbalance = \"{balance}\"\n{}hold = \"{}\"\ndry_run = {}\n",
        scaling.unwrap_or_default(),
        humantime::format_duration(elastic.hold.into()),
        elastic.is_dry
    )
}

/// Prefixes come from TOML, so they are UTF-8.
fn quoted_key(prefix: &Key) -> String {
    quoted(&String::from_utf8_lossy(prefix))
}

/// A basic string. Unlike the library's writer, this also escapes the control characters above
/// ASCII, which a terminal may interpret.
fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            // Writing to a string does not fail.
            _ if character.is_control() => drop(write!(quoted, "\\u{:04X}", u32::from(character))),
            _ => quoted.push(character),
        }
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    //! Goal: printed settings are read back unchanged, and a file without servers is rejected.
    //! Method: the example file with every setting, including text that needs escapes.

    use super::*;
    use crate::loopback_example;

    fn parse(text: &str) -> Result<SettingsDocument, ConfigError> {
        SettingsDocument::parse(ConfigSource { path: Path::new("s.toml"), text })
    }

    #[test]
    fn printed_settings_are_read_back() {
        let all = r#"
            [access]
            "*" = {}
            app = { read = ["", "\"\\\u001b\n é"], requests = 5, bytes = "1MiB", stored = "1TiB" }
            [[keys]]
            prefix = "a"
            ack = "primary"
            on_pending = "refuse"
            [[keys]]
            prefix = "ab"
            ack = "every"
            [elastic]
            high = 900
            hold = "90500ms"
        "#;
        let example = loopback_example("demo", 2, 4700).replace("\nid = 2", "\nzone = 'b'\nid = 2");
        for more in ["", "[access]", all] {
            let document = parse(&format!("{example}\n{more}")).expect("the file is valid");
            let printed = document.to_toml();
            assert!(printed.contains("zone = \"b\"") && !printed.contains('\x1b'), "{printed}");
            assert_eq!(parse(&printed).expect(&printed), document);
        }
        let error = parse("[cluster]\nname = 'demo'").expect_err("there are no servers");
        assert!(error.to_string().contains("add a [[server]] section"));
    }
}
