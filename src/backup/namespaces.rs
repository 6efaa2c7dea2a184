//! The namespaces in a backup or an archive, and the keyspaces that their keys are read into.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tandem_client::{Client, block_on};
use tandem_protocol::database::{is_functions_key, is_import_key};
use tandem_protocol::keyspace::{Keyspace, NamespacePrefix, unqualify};
use tandem_protocol::message::{NamespaceAnswer, NamespaceRequest};
use tandem_protocol::settings::{Namespace, Namespaces};
use tandem_protocol::system::PageKey;
use tandem_protocol::text;
use tandem_protocol::types::Key;

use crate::BackupError;
use crate::context::BackupContext;
use crate::file::BackupBlock;
use crate::row::{LiveLeases, SavedExpiration, SavedRow};

/// The name of the shared keyspace in the options that take a namespace.
pub const SHARED_NAME: &str = "default";

pub(crate) const OMITTED: &str = "the cluster has namespaces, and only an administrator's \
    backup includes them; use --as with the name of an [[admin]], or an admin's --cert";

/// How long a server that does not answer delays the list.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SavedNamespace {
    pub prefix: NamespacePrefix,
    pub namespace: Namespace,
    /// In an archive: the Unix time at which it was deleted or resharded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_ms: Option<u64>,
}

/// The namespaces at the server with the newest settings. Only an administrator gets any.
pub fn list(client: &Client, timeout: Duration) -> Result<Namespaces, BackupError> {
    Ok(list_with_hidden(client, timeout)?.0)
}

/// Warns if a backup by this client would lack namespaces.
pub fn warn_about_omitted(context: &BackupContext) -> Result<(), BackupError> {
    if list_with_hidden(&context.client, context.timeout)?.1 > 0 {
        context.frontend.warn(OMITTED);
    }
    Ok(())
}

/// Also returns the number of namespaces that the client may not use.
pub(crate) fn list_with_hidden(
    client: &Client,
    timeout: Duration,
) -> Result<(Namespaces, u32), BackupError> {
    let failed = |cause| BackupError::unavailable(format!("cannot list the namespaces: {cause}"));
    block_on(client.view(timeout)).map_err(failed)?;
    let request = NamespaceRequest::List { known_version: 0 };
    let answers = block_on(client.ask_all_about_namespaces(request.clone(), LIST_TIMEOUT));
    let newest = match answers.unwrap_or_default().into_iter().max_by_key(NamespaceAnswer::version)
    {
        Some(newest) => newest,
        None => block_on(client.ask_about_namespaces(request, timeout)).map_err(failed)?,
    };
    Ok(match newest {
        NamespaceAnswer::List { namespaces, hidden, .. } => (namespaces, hidden),
        _ => Default::default(),
    })
}

/// A stored key for a message, without the prefix of its namespace.
pub(crate) fn quoted_key(key: &[u8]) -> String {
    text::in_quotes(&unqualify(&Key::copy_from_slice(key)))
}

pub(crate) fn saved(namespaces: Namespaces) -> Vec<SavedNamespace> {
    let save = |(prefix, namespace)| SavedNamespace { prefix, namespace, deleted_ms: None };
    namespaces.live.into_iter().map(save).collect()
}

/// The keyspace with this name in a backup.
pub(crate) fn find(saved: &[SavedNamespace], name: &str) -> Result<Keyspace, BackupError> {
    match saved.iter().find(|it| it.namespace.name == name) {
        Some(found) => Ok(Keyspace::Namespace(found.prefix)),
        None if name == SHARED_NAME => Ok(Keyspace::Shared),
        None => Err(BackupError::refused(format!(
            "the backup has no namespace named {}; for one that was deleted, choose an earlier \
             backup or time",
            name.escape_debug()
        ))),
    }
}

/// The keyspace into which each keyspace of a backup is read. The keys of all others are left out,
/// such as the last keys of a deleted namespace.
#[derive(Clone, Debug)]
pub(crate) struct KeyspaceMap(pub BTreeMap<Keyspace, Keyspace>);

impl KeyspaceMap {
    pub fn only(from: Keyspace, to: Keyspace) -> KeyspaceMap {
        KeyspaceMap([(from, to)].into())
    }

    pub fn block(&self, block: BackupBlock, leases: &LiveLeases) -> BackupBlock {
        let keeps_shared = self.0.get(&Keyspace::Shared) == Some(&Keyspace::Shared);
        match block {
            BackupBlock::End { .. } => block,
            // Format 1 has these blocks, and no namespaces.
            BackupBlock::Records(_) | BackupBlock::Changes { .. } | BackupBlock::Ttls(_)
                if keeps_shared =>
            {
                block
            }
            BackupBlock::Ttls(ttls) => BackupBlock::Ttls(
                ttls.into_iter().filter_map(|(key, ttl)| Some((self.key(key)?, ttl))).collect(),
            ),
            block => BackupBlock::Rows(
                block.into_rows().filter_map(|row| self.row(row, leases)).collect(),
            ),
        }
    }

    fn row(&self, row: SavedRow, leases: &LiveLeases) -> Option<SavedRow> {
        if PageKey::decode(&row.key).is_some() {
            return Some(row);
        }
        let key = self.key(row.key)?;
        // Only the shared keyspace has leases.
        let expiration = match row.expiration {
            SavedExpiration::WithLease(id) if Keyspace::of(&key) != Keyspace::Shared => {
                SavedExpiration::After(leases.get(&id)?.ttl_ms)
            }
            expiration => expiration,
        };
        Some(SavedRow { key, expiration, ..row })
    }

    fn key(&self, key: Key) -> Option<Key> {
        let from = Keyspace::of(&key);
        let to = *self.0.get(&from)?;
        if from == to {
            return Some(key);
        }
        // An import belongs to its own keyspace, and so do the functions of a restricted client.
        let is_bound = is_import_key(&key) || is_functions_key(&key) && key != from.functions_key();
        (!is_bound).then(|| to.adopt(&key))
    }
}
