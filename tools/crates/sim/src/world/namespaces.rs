//! Namespaces in a world (rule 84): the operator's changes, and the purge of deleted ones.

use std::collections::BTreeSet;

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{ClusterRequest, SettingsRequest};
use tandem_protocol::settings::{NamespaceChange, Namespaces};
use tandem_protocol::types::{KeySet, ServerId};
use tandem_replication::effect::WorkerInput;

use crate::invariants::settings_kept::entries_of;
use crate::oracle::Fact;
use crate::world::World;

impl World {
    /// Those of the running metaserver. Its latest change may not be durable yet.
    #[must_use]
    pub fn namespaces(&self) -> Option<&Namespaces> {
        Some(&self.meta.running.as_ref()?.machine.cluster_settings()?.namespaces)
    }

    /// Like `tandem namespace`. The request is lost if no metaserver runs.
    pub fn change_namespace(&mut self, change: NamespaceChange) {
        if let NamespaceChange::Update { prefix, .. } | NamespaceChange::Delete { prefix } = change
        {
            let Some(before) = self.namespaces().and_then(|it| it.live.get(&prefix)) else {
                return;
            };
            if let NamespaceChange::Update { namespace, .. } = &change {
                let mut removed = Vec::from_iter(entries_of(prefix, before));
                removed.retain(|entry| entries_of(prefix, namespace).all(|it| it != *entry));
                if let Some(check) = self.settings_check() {
                    removed.into_iter().for_each(|entry| check.expect_removal(entry));
                }
            } else {
                self.record(Fact::NamespaceDeleted(prefix));
                if let Some(check) = self.settings_check() {
                    check.expect_deletion(prefix);
                }
            }
        }
        self.ask_metaserver(ClusterRequest::Settings(SettingsRequest::Namespace(change)));
    }

    pub(super) fn pass_deleted_namespaces(&mut self, server: ServerId) {
        let deleted = self
            .settings_of(server)
            .map(|it| BTreeSet::from_iter(it.namespaces.deleted.keys().copied()));
        if let Some(deleted) = deleted.filter(|it| !it.is_empty()) {
            self.handle_worker(server, WorkerInput::DeletedNamespaces(deleted));
        }
    }

    /// Names a key of a deleted namespace that is still stored.
    #[must_use]
    pub fn purge_obstacle(&self) -> Option<String> {
        let deleted = &self.namespaces()?.deleted;
        (0..self.settings.key_sets).map(KeySet).find_map(|set| {
            let state = self.truth.state(set);
            let key = state.keys.keys().find(|key| {
                NamespacePrefix::split(key).is_some_and(|(prefix, _)| deleted.contains_key(&prefix))
            })?;
            Some(format!("{set} keeps {key:?} of a deleted namespace"))
        })
    }
}
