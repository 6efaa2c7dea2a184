//! Cluster membership (rule 29): the servers in the cluster settings and those that joined with
//! their certificate, minus those that an administrator has removed or forbidden.

use tandem_protocol::message::{ClusterRefusal, Membership};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::ServerId;

use super::Registry;
use crate::context::saturating_u16;
use crate::state::Ledger;
use crate::{MetaOptions, replication};

impl Registry {
    /// Replaces the configured servers, each given with whether the metaserver spawns it.
    pub(crate) fn configure(&mut self, ledger: &mut Ledger, servers: Vec<(ServerId, bool)>) {
        self.configured = servers;
        self.update_list(ledger);
    }

    fn update_list(&mut self, ledger: &mut Ledger) {
        let mut servers = self.configured.clone();
        for (server, membership) in ledger.memberships().collect::<Vec<_>>() {
            let is_configured = self.configured.iter().any(|it| it.0 == server);
            match membership {
                Membership::ByFile => {}
                // From now on, the server leaves the cluster when the settings drop it.
                Membership::Joined if is_configured => {
                    ledger.put_membership(server, Membership::ByFile);
                }
                Membership::Joined => servers.push((server, false)),
                Membership::Removed | Membership::Forbidden => servers.retain(|it| it.0 != server),
            }
        }
        servers.sort_unstable();
        self.listed = servers;
    }

    /// Lists a new server that is about to register. Returns whether the list changed.
    pub(crate) fn join(&mut self, ledger: &mut Ledger, server: ServerId) -> bool {
        let joins = !self.is_listed(server) && may_join(ledger, server);
        if joins {
            ledger.put_membership(server, Membership::Joined);
            self.update_list(ledger);
        }
        joins
    }

    /// An administrator allows, removes or forbids a server. Returns how many of its replicas still
    /// have to move.
    pub(crate) fn set_membership(
        &mut self,
        options: &MetaOptions,
        ledger: &mut Ledger,
        server: ServerId,
        requested: Membership,
    ) -> Result<u16, ClusterRefusal> {
        let replicas = saturating_u16(ledger.replica_count(server));
        let is_known = self.is_listed(server) || ledger.server(server).is_some();
        let current = ledger.membership(server);
        let leaves = matches!(requested, Membership::Removed | Membership::Forbidden);
        let membership = match requested {
            Membership::Removed if replicas > 0 => {
                return Err(ClusterRefusal::Holds { server, sets: replicas });
            }
            Membership::Removed if !is_known && current == Membership::ByFile => {
                return Err(ClusterRefusal::UnknownServer(server));
            }
            _ if leaves && self.is_listed(server) && self.is_required(options, ledger, server) => {
                return Err(ClusterRefusal::Needed(server));
            }
            Membership::Removed if current == Membership::Forbidden => current,
            // A server that has never registered must not be reported as missing.
            Membership::Joined if !is_known => Membership::ByFile,
            _ => requested,
        };
        if leaves {
            ledger.set_drained(server, false);
        }
        ledger.put_membership(server, membership);
        self.update_list(ledger);
        Ok(if leaves { replicas } else { 0 })
    }

    pub(crate) fn configured(&self) -> &[(ServerId, bool)] {
        &self.configured
    }

    /// The servers that belong to the cluster, in ascending order.
    pub(crate) fn listed(&self) -> impl ExactSizeIterator<Item = ServerId> {
        self.listed.iter().map(|it| it.0)
    }

    /// Whether `server` belongs to the cluster. An unlisted server keeps serving until its replicas
    /// have moved, but receives no new ones.
    pub(crate) fn is_listed(&self, server: ServerId) -> bool {
        self.listed.binary_search_by_key(&server, |it| it.0).is_ok()
    }

    /// The listed servers that the metaserver spawns.
    pub(crate) fn spawned(&self) -> impl Iterator<Item = ServerId> {
        self.listed.iter().filter(|it| it.1).map(|it| it.0)
    }

    /// Whether `server` is listed and not drained.
    pub(crate) fn is_eligible(&self, ledger: &Ledger, server: ServerId) -> bool {
        self.is_listed(server) && !ledger.is_drained(server)
    }

    /// Whether too few eligible servers for the replication factor would remain without `server`.
    pub(crate) fn is_required(
        &self,
        options: &MetaOptions,
        ledger: &Ledger,
        server: ServerId,
    ) -> bool {
        let others = self.listed().filter(|&it| it != server && self.is_eligible(ledger, it));
        let needed = match replication::is_everywhere(options, ledger) {
            true => replication::write_floor(options, ledger),
            false => ledger.cluster().replicas,
        };
        others.count() < usize::from(needed)
    }

    /// The listed servers and the unlisted ones that still hold replicas, in ascending order.
    pub(crate) fn servers_in_use(&self, ledger: &Ledger) -> Vec<ServerId> {
        let configurations = ledger.sets().filter_map(|row| row.configuration.as_ref());
        let members = configurations.flat_map(|it| it.members()).map(|it| it.server);
        let holders = ledger.sets().flat_map(|row| &row.target).copied().chain(members);
        let unlisted = holders.filter(|&id| !self.is_listed(id));
        let mut servers: Vec<_> = self.listed().chain(unlisted).collect();
        servers.sort_unstable();
        servers.dedup();
        servers
    }
}

/// Whether an unlisted server may join by registering. A server that was dropped from the settings
/// may not.
pub(super) fn may_join(ledger: &Ledger, server: ServerId) -> bool {
    match ledger.membership(server) {
        Membership::ByFile => ledger.server(server).is_none(),
        Membership::Joined | Membership::Removed => true,
        Membership::Forbidden => planted(Mutant::ForbiddenJoins),
    }
}
