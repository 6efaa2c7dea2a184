//! The worker's copy of the cluster view, which the driver publishes to clients.

use tandem_protocol::limits::UNBATCHED_SETS_MAX;
use tandem_protocol::types::{ClusterId, Configuration, KeySet};
use tandem_protocol::view::{View, ViewUpdate};

use crate::effect::WorkerEffect;

/// The newest view that this worker knows.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct CachedView {
    view: View,
    has_unpublished_changes: bool,
}

impl CachedView {
    pub fn current(&self) -> &View {
        &self.view
    }

    /// Starts from the view that the process received with its registration.
    pub fn initialize(&mut self, view: &View) {
        self.view = View { sets: view.sets.clone(), ..View::unborn(view.cluster, 0) };
        for entry in &mut self.view.sets {
            entry.configuration = None;
        }
        self.view.merge(&view.as_update());
    }

    pub fn set_cluster(&mut self, cluster: ClusterId) {
        self.view.cluster = cluster;
    }

    /// Applies an update from the metaserver. Publishing copies the whole view, so in a cluster
    /// with many key sets, their changes are batched until the next `publish`.
    pub fn merge(&mut self, update: &ViewUpdate, effects: &mut Vec<WorkerEffect>) {
        self.view.merge(update);
        self.has_unpublished_changes |= changes_servers(update) || !update.sets.is_empty();
        if changes_servers(update) || self.view.sets.len() as u64 <= UNBATCHED_SETS_MAX {
            self.publish(effects);
        }
    }

    /// Records a configuration that arrived ahead of its update.
    pub fn learn(&mut self, set: KeySet, configuration: &Configuration) {
        let Some(entry) = self.view.sets.get_mut(usize::from(set.0)) else { return };
        if entry.configuration.as_ref().is_none_or(|known| known.epoch < configuration.epoch) {
            entry.configuration = Some(configuration.clone());
        }
    }

    /// Passes the view to the driver if it has changed.
    pub fn publish(&mut self, effects: &mut Vec<WorkerEffect>) {
        if std::mem::take(&mut self.has_unpublished_changes) {
            effects.push(WorkerEffect::ViewChanged { view: self.view.clone() });
        }
    }
}

/// Whether `update` adds servers or declares incarnations dead.
pub fn changes_servers(update: &ViewUpdate) -> bool {
    !(update.servers.is_empty() && update.dead.is_empty())
}
