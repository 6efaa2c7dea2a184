//! The initial placement, and epoch 1 of every key set.
//!
//! Only two kinds of configuration may have members without data: epoch 1 of a new cluster, and a
//! new loss epoch that an administrator has requested.

use tandem_protocol::records::{ClusterRow, SetRow};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, Epoch, LossEpoch, ServerId};
use tandem_protocol::view::SetState;

use super::{Placement, workers};
use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEvent;

/// How long after the first registration the metaserver waits for all servers. After that, as many
/// servers as the replication factor are enough.
pub(crate) const CREATION_WAIT: Span = Span::from_millis(5_000);

impl Placement {
    /// Creates the key sets of a new cluster once enough servers have registered. Returns whether
    /// it did.
    pub(crate) fn create_key_sets(&mut self, cx: &mut MetaContext) -> bool {
        let ClusterRow { initialized: born, sets, replicas: copies, .. } = *cx.ledger.cluster();
        if born {
            return false;
        }
        let Some(servers) = self.initial_servers(cx.state()) else { return false };
        let positions =
            workers::positions(sets, workers::count(cx.ledger, servers.iter().copied()));
        for (set, position) in cx.ledger.key_sets().zip(positions) {
            let target = self.zones.initial_target(position, &servers, copies.into());
            let mut members = target.iter().filter_map(|&server| cx.state().available(server));
            let Some(primary) = members.next() else { return false };
            let loss_epoch = LossEpoch(0);
            let epoch = Epoch(1);
            let secondaries = members.collect();
            cx.ledger.put_set(SetRow {
                set,
                configuration: Some(Configuration { loss_epoch, epoch, primary, secondaries }),
                state: SetState::Available,
                target,
                refused: Vec::new(),
                ex_member: None,
            });
            cx.outbox.view_delta().sets.insert(set);
        }
        cx.ledger.cluster_mut().initialized = true;
        self.update_spares(cx.ledger, cx.registry);
        cx.outbox.log(MetaEvent::Initialized { sets });
        true
    }

    /// The servers of the initial placement, or `None` while it has to wait for more.
    fn initial_servers(&self, state: ClusterStateRef) -> Option<Vec<ServerId>> {
        let listed = state.registry.listed().len();
        // A process that has not learned its incarnation may register again (rule 11).
        let is_confirmed = |member| !state.registry.is_unconfirmed(state, member);
        let available =
            state.registry.listed().filter(|&id| state.available(id).is_some_and(is_confirmed));
        let available: Vec<_> = available.collect();
        let first = state.registry.first_registration();
        let required = match first.is_some_and(|at| state.now.since(at) >= CREATION_WAIT) {
            true => listed.min(state.ledger.cluster().replicas.into()),
            false => listed,
        };
        if available.len() < required {
            return None;
        }
        let Some(min) = self.active_servers_min(state.ledger) else { return Some(available) };
        // With scaling, start with the minimum, but use the first server of every zone.
        let mut servers = Vec::new();
        for id in available {
            if servers.len() < min || self.zones.is_only_in_zone(id, &servers) {
                servers.push(id);
            }
        }
        Some(servers)
    }
}
