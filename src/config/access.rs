//! `[access]`: which clients may read and write which keys.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::database::{Database, EMPTY_NAME_KEY};
use tandem_protocol::identity;
use tandem_protocol::message::{Access, DEFAULT_CLIENT, Grant};
use tandem_protocol::types::Key;
use toml::Spanned;

use super::error::ConfigError;
use super::schema::GRANT;
use super::section::TomlSection;

/// The highest configurable request rate, per second.
const REQUESTS_MAX: u64 = 1_000_000_000;

/// The lowest configurable byte rate, per second.
const BYTES_MIN: u32 = 1 << 10;

/// All names and prefixes must fit in one message to the servers.
const TEXT_BYTES_MAX: usize = 8 << 20;

/// The encoded size of a client's entry, excluding its name and prefixes.
const ENTRY_BYTES: usize = 32;

/// Parses the section. Warns about names that are not in `clients`, and about a client that can
/// fill the quota of another one's database.
pub(super) fn access(
    root: &TomlSection<'_>,
    clients: &[Spanned<&str>],
    warnings: &mut Vec<String>,
) -> Result<Access, ConfigError> {
    let Some((table, span)) = root.table("access")? else { return Ok(Access::default()) };
    let mut grants = BTreeMap::new();
    let mut bytes = 0;
    for (name, value) in table {
        let client = name.get_ref().as_ref();
        let wrong = |problem: &str, remedy: String| {
            root.source.error(&name.span(), &format!("access.{client}"), problem, remedy)
        };
        if client != DEFAULT_CLIENT && identity::check_name(client).is_err() {
            let remedy = format!(
                "use the name of a [[client]], or \"{DEFAULT_CLIENT}\" for all other clients"
            );
            return Err(wrong("invalid client name", remedy));
        }
        if client != DEFAULT_CLIENT && clients.iter().all(|it| *it.get_ref() != client) {
            let remedy = "correct the name, or add a [[client]] section".to_owned();
            warnings.push(wrong("no [[client]] has this name", remedy).to_string());
        }
        let Some(entry) = value.get_ref().as_table() else {
            let remedy = format!("for example, {client:?} = {{ write = [\"{client}/\"] }}");
            return Err(wrong("expected a table of permissions", remedy));
        };
        let grant = grant(&TomlSection::new(root.source, "access", GRANT, entry, value.span())?)?;
        bytes += ENTRY_BYTES + client.len();
        bytes += grant.read.iter().chain(&grant.write).map(|it| it.len() + 4).sum::<usize>();
        grants.insert(client.to_owned(), grant);
    }
    if let Some((owner, database)) = database_with_quota(&grants) {
        for name in table.keys().filter(|name| name.get_ref() != owner) {
            let client = name.get_ref().as_ref();
            if grants[client].write.iter().any(is_prefix_in_all_databases) {
                let problem = format!(
                    "its prefixes also apply in database {database}, where its keys count against \
                     the quota of {owner}"
                );
                let remedy = "add `databases`, such as databases = [0]".to_owned();
                let key = format!("access.{client}");
                warnings.push(root.source.error(&name.span(), &key, &problem, remedy).to_string());
            }
        }
    }
    if bytes > TEXT_BYTES_MAX {
        let problem = format!("the client names and prefixes total {} MiB", bytes >> 20);
        let remedy = format!("the limit is {} MiB", TEXT_BYTES_MAX >> 20);
        return Err(root.error("access", &span, problem, remedy));
    }
    Ok(Access { grants: Some(grants) })
}

/// The first client that has a quota on a whole numbered database.
fn database_with_quota(grants: &BTreeMap<String, Grant>) -> Option<(&str, Database)> {
    grants.iter().filter(|(_, grant)| grant.stored.is_some()).find_map(|(client, grant)| {
        let is_granted =
            |database: &&Database| grant.write.iter().any(|it| it == database.prefix());
        Some((client.as_str(), *Database::ALL[1..].iter().find(is_granted)?))
    })
}

/// The empty prefix is exempt, because it grants everything on purpose.
fn is_prefix_in_all_databases(rule: &Key) -> bool {
    !rule.is_empty() && !rule.starts_with(EMPTY_NAME_KEY) && !Database::is_numbered(rule)
}

fn databases(section: &TomlSection<'_>) -> Result<Option<BTreeSet<Database>>, ConfigError> {
    let numbers = section.numbers("databases", u64::from(Database::COUNT) - 1)?;
    Ok(numbers.map(|all| all.into_iter().filter_map(Database::new).collect()))
}

fn grant(section: &TomlSection<'_>) -> Result<Grant, ConfigError> {
    let prefixes = |key| -> Result<Vec<Key>, ConfigError> {
        let texts = section.texts(key)?.map(Spanned::into_inner).unwrap_or_default();
        Ok(texts.into_iter().map(|it| Key::copy_from_slice(it.get_ref().as_bytes())).collect())
    };
    let mut read = prefixes("read")?;
    let mut write = prefixes("write")?;
    if let Some(databases) = databases(section)? {
        if read.is_empty() && write.is_empty() {
            write.push(Key::new());
        }
        // A scan of all of database 0 would also read the numbered databases.
        let spans_databases = |prefix: &Key| prefix.first().is_none_or(|byte| *byte == 0);
        if databases.contains(&Database::DEFAULT) && read.iter().chain(&write).any(spans_databases)
        {
            let problem = "database 0 can be granted only by prefix";
            let remedy = "add write = [\"PREFIX\"], or use one of the databases 1 to 15";
            return Err(section.error_at("databases", problem, remedy));
        }
        for rules in [&mut read, &mut write] {
            let within = |database| rules.iter().map(move |it| Grant::rule_in(database, it));
            *rules = databases.iter().copied().flat_map(within).collect();
        }
    }
    let requests = section.number("requests", 1, REQUESTS_MAX)?;
    Ok(Grant {
        read,
        write,
        requests: requests.and_then(|it| u32::try_from(it.into_inner()).ok()),
        bytes: section.size("bytes", BYTES_MIN, u32::MAX)?,
        stored: section.capacity("stored")?,
    })
}

#[cfg(test)]
mod tests {
    //! Goal: both TOML table styles are accepted, and errors are specific.
    //! Method: a minimal file with different `[access]` sections.

    use tandem_protocol::types::Key;

    use crate::ClusterConfig;
    use crate::tests::parse_minimal;

    fn parse(access: &str) -> Result<ClusterConfig, String> {
        parse_minimal("", &format!("[[client]]\nname = 'app'\n{access}"))
    }

    #[test]
    fn rules_are_read_in_both_forms() {
        let one = parse("[access]\napp = { read = [\"\"], write = [\"app/\"], requests = 5 }\n");
        let other = parse(
            "[access.app]\nread = [\"\"]\nwrite = [\"app/\"]\nrequests = 5\n[access.\"*\"]\n\
             bytes = \"1MiB\"\n",
        );
        let (one, other) = (one.expect("the file is valid"), other.expect("the file is valid"));
        let grant = one.access().of("app").expect("there are rules");
        assert_eq!(
            (&grant.read[..], &grant.write[..]),
            (&[Key::new()][..], &[Key::from("app/")][..])
        );
        assert_eq!((grant.requests, other.access().of("app")), (Some(5), Some(grant)));
        assert_eq!(other.access().of("x").and_then(|it| it.bytes), Some(1 << 20));
        assert_eq!(parse("").expect("the file is valid").access().of("app"), None);
        assert!(one.warnings().is_empty());
        let typo = parse("[access]\nap = {}\n").expect("it is allowed");
        assert!(typo.warnings()[0].contains("no [[client]] has this name"));
    }

    #[test]
    fn a_prefix_that_can_fill_the_quota_of_a_database_causes_a_warning() {
        for (app, quota, warnings) in [
            ("write = ['app:']", ", stored = '1GiB'", 1),
            ("write = ['app:']", "", 0),
            ("write = ['app:'], databases = [0]", ", stored = '1GiB'", 0),
            ("write = [''], read = ['app:']", ", stored = '1GiB'", 0),
        ] {
            let access = format!("[access]\napp = {{ {app} }}\n'*' = {{ databases = [2]{quota} }}");
            let config = parse(&access).expect("the file is valid");
            assert_eq!(config.warnings().len(), warnings, "{access}");
            assert!(config.warnings().iter().all(|it| it.contains("also apply in database 2")));
        }
    }

    #[test]
    fn invalid_settings_are_reported() {
        for (access, expected) in [
            ("[access]\n\"a b\" = {}", "invalid client name"),
            ("[access]\napp = \"all\"", "a table of permissions"),
            ("[access]\napp = { reads = [] }", "did you mean `read`?"),
            ("[access]\napp = { read = \"x\" }", "a list of quoted strings"),
            ("[access]\napp = { requests = 0 }", "from 1 to"),
            ("access = 1", "unknown key"),
        ] {
            let error = parse(access).expect_err("the file is invalid");
            assert!(error.contains(expected), "{access}: {error}");
        }
    }
}
