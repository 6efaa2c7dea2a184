//! A machine with a server and the metaserver is lost permanently (rule 17).
//!
//! The operator runs `rebuild --without`, and reopens the lost key sets. The other servers must
//! then take over all replicas. This happens after a run has healed, because every other fault ends
//! with the return of its server.

use tandem_protocol::types::KeySet;

use super::driver::RandomDriver;
use super::healed;
use crate::faults::Fault;

impl RandomDriver<'_> {
    /// Loses a host, if the operator accepts that and enough servers remain.
    pub(super) fn lose_host(&mut self) {
        let settings = &self.world.settings;
        let is_possible = self.disasters.as_ref().is_some_and(|it| it.accepts_host_loss())
            && self.world.servers.len() > usize::from(settings.copies)
            && !settings.spawn;
        let Some(configuration) = self.world.truth.configurations.get(&KeySet(0)) else { return };
        let server = configuration.primary.server;
        if !is_possible || self.world.violation.is_some() {
            return;
        }
        self.world.inject(Fault::LoseState { may_lose: true });
        let Some(lost_state) = &mut self.world.lost_state else { return };
        lost_state.without.push(server);
        self.world.inject(Fault::Destroy(server));
        self.lost_server = Some(server);
        self.wait(self.options.heal_max, healed::obstacle);
        self.lost_server = None;
        self.settle();
    }
}
