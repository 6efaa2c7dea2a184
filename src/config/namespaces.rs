//! `[[namespace]]`: the namespaces that `tandem namespace apply` creates or changes.

use std::path::{Path, PathBuf};

use tandem_protocol::database::DatabaseNumber;
use tandem_protocol::settings::{Namespace, NamespaceOptions};

use super::error::{ConfigError, ConfigSource};
use super::schema::{NAMESPACE, ROOT};
use super::section::TomlSection;
use super::{parse, read_text};

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DeclaredNamespace {
    pub name: String,
    pub is_sharded: bool,
    pub options: NamespaceOptions,
    /// `None` generates a password when the namespace is created.
    pub password_file: Option<PathBuf>,
}

impl DeclaredNamespace {
    /// Reads a complete `cluster.toml`, or a file with only `[[namespace]]` sections.
    ///
    /// # Errors
    /// The file is unreadable, or these sections are invalid.
    pub fn load(path: &Path) -> Result<Vec<DeclaredNamespace>, ConfigError> {
        let source = ConfigSource { path, text: &read_text(path)? };
        let parsed = parse::document(source)?;
        declared(&TomlSection::new(source, "", ROOT, parsed.get_ref(), 0..0)?)
    }
}

pub(super) fn declared(root: &TomlSection<'_>) -> Result<Vec<DeclaredNamespace>, ConfigError> {
    let mut all = Vec::<DeclaredNamespace>::new();
    for (table, span) in root.tables("namespace")? {
        let section = TomlSection::new(root.source, "namespace", NAMESPACE, table, span)?;
        let name = section.required("name", section.text("name")?)?.into_inner();
        if let Err(error) = Namespace::check_name(name) {
            return Err(section.error_at("name", "invalid name", error.to_string()));
        }
        if all.iter().any(|other| other.name == name) {
            return Err(section.error_at("name", "duplicate name", "remove one of the sections"));
        }
        let default = NamespaceOptions::default();
        let databases = section.number("databases", 1, DatabaseNumber::COUNT_MAX.into())?;
        let databases = databases.map_or(default.databases, |count| count.into_inner() as u8);
        let caches = section.numbers("cache_databases", u64::from(databases) - 1)?;
        let options = NamespaceOptions {
            bytes_max: section.capacity("size")?,
            databases,
            cache_databases: caches.into_iter().flatten().map(|number| number as u8).collect(),
            cache_policy: crate::caches::eviction_policy(&section, "cache_policy")?,
            may_flush: section.flag("flush")?.unwrap_or(default.may_flush),
            ..default
        };
        all.push(DeclaredNamespace {
            name: name.to_owned(),
            is_sharded: section.flag("sharded")?.unwrap_or(false),
            options,
            password_file: section.file("password_file")?,
        });
    }
    Ok(all)
}
