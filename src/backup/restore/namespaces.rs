//! Chooses the keyspace into which each keyspace of a backup is restored (rule 84).

use tandem_protocol::keyspace::{Keyspace, NamespacePrefix};
use tandem_protocol::settings::Namespace;

use super::RestoreOptions;
use crate::namespaces::{self, KeyspaceMap, SavedNamespace};
use crate::{BackupContext, BackupError};

/// Creates a namespace with the ID, the options and the passwords that it has in a backup.
pub type NamespaceCreator<'a> = &'a dyn Fn(&SavedNamespace) -> Result<NamespacePrefix, BackupError>;

/// The keyspaces that exist in the cluster, and the namespaces that the restore must create.
pub(super) fn plan(
    context: &BackupContext,
    options: &RestoreOptions,
    saved: &[SavedNamespace],
) -> Result<(KeyspaceMap, Vec<SavedNamespace>), BackupError> {
    let from = options.from_namespace.as_deref().unwrap_or(namespaces::SHARED_NAME);
    let mut map = KeyspaceMap::only(namespaces::find(saved, from)?, context.keyspace);
    let mut missing = Vec::new();
    if let Some(source) = saved.iter().find(|it| it.namespace.name == from) {
        context.require_databases(source.namespace.options.databases)?;
    }
    if options.from_namespace.is_some() || !options.prefixes.is_empty() || saved.is_empty() {
        return Ok((map, missing));
    }
    let current = namespaces::list(&context.client, context.timeout)?;
    for namespace in saved {
        let name = &namespace.namespace.name;
        if saved.iter().any(|original| Namespace::copy_name(original.prefix) == *name) {
            continue;
        }
        let same = current.successor_of(namespace.prefix.id());
        if same.is_none() && current.deleted.keys().any(|it| it.id() == namespace.prefix.id()) {
            context.frontend.warn(&format!(
                "warning: the namespace {name} has been deleted, and is not restored; to get its \
                 keys back, create it, and restore with --namespace {name}"
            ));
            continue;
        }
        match same.or_else(|| Some(current.named(name)?.0)) {
            Some(prefix) => {
                let databases = current.live[&prefix].options.databases;
                let target = BackupContext {
                    keyspace: Keyspace::Namespace(prefix),
                    databases,
                    ..context.clone()
                };
                target.require_databases(namespace.namespace.options.databases).map_err(
                    |error| {
                        error.reworded(|cause| {
                            format!("cannot restore the namespace {name}: {cause}")
                        })
                    },
                )?;
                if same.is_none() {
                    context.frontend.warn(&format!(
                        "the namespace {name} exists already, and keeps its password and options"
                    ));
                }
                map.0.insert(Keyspace::Namespace(namespace.prefix), Keyspace::Namespace(prefix));
            }
            None if !options.key_sets.is_empty() => context.frontend.warn(&format!(
                "warning: the namespace {name} does not exist, and --key-sets does not create it"
            )),
            None => missing.push(namespace.clone()),
        }
    }
    Ok((map, missing))
}
