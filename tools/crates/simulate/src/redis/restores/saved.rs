//! A backup of one namespace in memory, and its restore.
//!
//! `tandem_backup` blocks threads and writes files, which virtual time cannot run. This module
//! replaces those loops, and calls the production code that deletes and writes the keys. Nobody
//! changes the namespace while it is saved: `cuts-consistent` checks the cuts of real backups.

use std::ops::ControlFlow;

use futures_util::future::join_all;
use tandem_backup::restore::key::{ConflictPolicy, KeyRequest, KeyRestore, TargetExpiration};
use tandem_backup::restore::replace::delete_keys;
use tandem_backup::{CollectionUpload, UploadError};
use tandem_client::engine::BatchOutcome;
use tandem_client::{ScanOptions, Session};
use tandem_protocol::collections::list::{ListEnd, ListOperation, ListReply};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::keyspace::{Keyspace, unqualify};
use tandem_protocol::message::{Batch, Only, Step, StepAction, StepResult};
use tandem_protocol::types::{Key, Value};
use tandem_rdb::local::LocalCollection;

/// By their names in the shared keyspace.
pub struct SavedKeys(Vec<(Key, SavedValue)>);

enum SavedValue {
    String(Value, TargetExpiration),
    List(Box<LocalCollection>),
}

impl SavedKeys {
    pub async fn read(session: &Session, source: Keyspace) -> Option<SavedKeys> {
        let mut saved = Vec::new();
        for key in list(session, source).await? {
            saved.push((unqualify(&key), read_value(session, key).await?));
        }
        Some(SavedKeys(saved))
    }

    /// Deletes the keys of `target`, and then writes the saved keys concurrently.
    pub async fn replace(&self, session: &Session, target: Keyspace) -> Option<()> {
        let prefix = Key::copy_from_slice(target.prefix());
        let found = delete_keys(session, &prefix, false).await.ok()?;
        let policy = ConflictPolicy {
            expects_keys: found.deleted + found.kept > 0,
            over: true,
            over_ttl: true,
            ..ConflictPolicy::default()
        };
        let writes =
            self.0.iter().map(|(key, value)| write(session, target.qualify(key), value, policy));
        join_all(writes).await.into_iter().collect()
    }
}

async fn list(session: &Session, keyspace: Keyspace) -> Option<Vec<Key>> {
    let prefix = Key::copy_from_slice(keyspace.prefix());
    let mut scan = session.scan_keys(prefix, ScanOptions::default());
    let mut keys = Vec::new();
    while let Some(found) = scan.next_key().await.ok()? {
        keys.push(found.key);
    }
    Some(keys)
}

/// The oracle has no model of `tandem_backup::download`, so this uses ordinary reads.
async fn read_value(session: &Session, key: Key) -> Option<SavedValue> {
    let range = Operation::List(ListOperation::Range { start: 0, stop: -1 });
    let get = Step { key: key.clone(), action: StepAction::Get };
    let batch = Batch { conditions: Vec::new(), steps: vec![get, Step::collection(key, &range)] };
    let outcome = session.engine().execute_batch(batch).await.ok()?;
    let BatchOutcome::Committed { results, .. } = outcome else { return None };
    match &results[..] {
        [StepResult::Found(value, metadata), _] => {
            let expiration =
                metadata.ttl_ms.map_or(TargetExpiration::Never, TargetExpiration::After);
            Some(SavedValue::String(value.clone(), expiration))
        }
        [_, StepResult::Collection(reply, _)] => {
            let OperationReply::List(ListReply::Elements(elements)) = reply.decode()? else {
                return None;
            };
            let push = ListOperation::Push { end: ListEnd::Right, elements, only_if_exists: false };
            let mut list = Box::new(LocalCollection::in_memory());
            list.execute(&Operation::List(push)).ok()?;
            Some(SavedValue::List(list))
        }
        _ => None,
    }
}

async fn write(
    session: &Session,
    key: Key,
    saved: &SavedValue,
    policy: ConflictPolicy,
) -> Option<()> {
    match saved {
        SavedValue::String(value, expiration) => {
            let mut restore = KeyRestore::new(key, value.clone(), expiration.clone(), policy);
            while let ControlFlow::Continue(KeyRequest::Command(command)) = restore.next() {
                let result = session.engine().execute(command).await;
                restore.on_result(result).ok()?;
            }
            Some(())
        }
        SavedValue::List(collection) => {
            let upload = CollectionUpload {
                session,
                key: &key,
                collection: &collection.view()?,
                ttl_ms: &|| None,
                field_delay_ms: &|| 0,
                before_write: &|_| Ok(()),
            };
            upload.run(Only::Absent).await.map_err(UploadError::into_cause).ok()?.then_some(())
        }
    }
}
