//! Which servers belong to the cluster: those of `cluster.toml`, and those that joined with their
//! certificate, without those that an administrator has removed or forbidden (rule 29).

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, Membership};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::ServerId;

use super::MetaServer;

impl MetaServer {
    /// Makes the list of servers from the file's and the rows.
    pub(super) fn list_servers(&mut self) {
        let mut servers = self.in_file.clone();
        for (server, membership) in self.ledger.memberships().collect::<Vec<_>>() {
            let is_in_file = self.in_file.iter().any(|it| it.0 == server);
            match membership {
                Membership::ByFile => {}
                // From now on it leaves when the file drops it.
                Membership::Joined if is_in_file => {
                    self.ledger.put_membership(server, Membership::ByFile);
                }
                Membership::Joined => servers.push((server, false)),
                Membership::Removed | Membership::Forbidden => servers.retain(|it| it.0 != server),
            }
        }
        servers.sort_unstable();
        self.on_listed(servers);
        self.find_spares();
    }

    /// Whether an unlisted server joins by registering. One that the file has dropped does not.
    pub(super) fn may_join(&self, server: ServerId) -> bool {
        match self.ledger.membership(server) {
            Membership::ByFile => self.ledger.server(server).is_none(),
            Membership::Joined | Membership::Removed => true,
            Membership::Forbidden => planted(Mutant::ForbiddenJoins),
        }
    }

    /// Lists a server that is about to get its incarnation, if it is new.
    pub(super) fn join(&mut self, server: ServerId) {
        if !self.is_listed(server) && self.may_join(server) {
            self.ledger.put_membership(server, Membership::Joined);
            self.list_servers();
        }
    }

    /// An administrator allows, removes or forbids a server. Tells how many key sets have to leave.
    pub(super) fn set_membership(
        &mut self,
        server: ServerId,
        mut wish: Membership,
    ) -> ClusterAnswer {
        let held = u16::try_from(self.load(server)).unwrap_or(u16::MAX);
        let is_known = self.is_listed(server) || self.ledger.server(server).is_some();
        let before = self.ledger.membership(server);
        let leaves = matches!(wish, Membership::Removed | Membership::Forbidden);
        match wish {
            Membership::Removed if held > 0 => {
                return ClusterAnswer::Refused(ClusterRefusal::Holds { server, sets: held });
            }
            Membership::Removed if !is_known && before == Membership::ByFile => {
                return ClusterAnswer::Refused(ClusterRefusal::UnknownServer(server));
            }
            _ if leaves && self.is_listed(server) && !self.others_suffice(server) => {
                return ClusterAnswer::Refused(ClusterRefusal::Needed(server));
            }
            Membership::Removed if before == Membership::Forbidden => wish = before,
            // It is not missing before it has registered.
            Membership::Joined if !is_known => wish = Membership::ByFile,
            _ => {}
        }
        if leaves {
            self.ledger.drain(server, false);
        }
        self.ledger.put_membership(server, wish);
        self.list_servers();
        ClusterAnswer::Moving { left: if leaves { held } else { 0 } }
    }
}
