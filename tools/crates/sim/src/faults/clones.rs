//! Clones: a server's machine is cloned, and the clone starts while the original still runs.
//!
//! A clone registers with the server's last disk image. Until the metaserver admits the clone, no
//! other node notices it. Once admitted, the clone is the server: the original process exits when
//! it learns that it is superseded, and the clone takes over its node.

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::message::{DiskIdentity, Registration, ToMeta, ToServer};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Incarnation, LinkId, Member, ServerId, StateDirectoryId, WorkerId};
use tandem_replication::recovered_replica::RecoveredReplica;

use crate::storage::server_disk::ServerDisk;
use crate::world::processes::address;
use crate::world::{Event, World};
use crate::{Node, Process};

/// The first link id of clones, far above the ids that the network issues.
const FIRST_LINK: u64 = 1 << 40;

/// The longest time for which a superseded process keeps running.
const SUPERSEDED: Span = Span::from_millis(300);

/// A clone that is waiting for its registration.
#[derive(Clone, Debug)]
pub struct ClonedServer {
    server: ServerId,
    server_disk: ServerDisk,
    directory_id: StateDirectoryId,
    admitted: bool,
}

impl World {
    /// Starts a clone from the last image of a server's disk, on another machine.
    pub(crate) fn start_clone(&mut self, server: ServerId) {
        let Process(process) = self.next_process();
        let link = LinkId(FIRST_LINK + u64::from(process));
        let Some(node) = self.servers.get(&server) else { return };
        let Some(mut server_disk) = node.image.clone() else { return };
        let (directory, mut directory_id) = (&node.directory, node.directory.directory_id);
        directory_id.0[1] = directory_id.0[1].wrapping_add(1);
        let registration = Registration {
            server,
            workers: vec![address(server)],
            cluster: directory.cluster,
            highest_epoch: directory.highest_epoch,
            inherits: server_disk.incarnation,
            process,
        };
        server_disk.crash(&mut self.rng);
        let disk = DiskIdentity { directory_id, generation: server_disk.generation };
        let sets = server_disk.recovered_replica().iter().map(RecoveredReplica::stored).collect();
        self.clones
            .insert(link, ClonedServer { server, server_disk, directory_id, admitted: false });
        let member = Member { server, incarnation: Incarnation(0) };
        self.deliver_to_meta(MetaInput::ServerUp { link, member, worker: WorkerId(0) });
        let message = ToMeta::RegisterWithSets { registration, disk, sets };
        self.deliver_to_meta(MetaInput::FromServer { link, message });
    }

    /// Handles a message of the metaserver to a clone; false if the link belongs to no clone.
    pub(crate) fn is_for_clone(&mut self, link: LinkId, message: &ToServer) -> bool {
        let Some(cloned) = self.clones.get_mut(&link) else { return false };
        if matches!(message, ToServer::Registered { .. }) && !cloned.admitted {
            cloned.admitted = true;
            let later = self.rng.span(Span::from_millis(1), SUPERSEDED);
            self.events.schedule(self.now() + later, Event::Superseded { link });
        } else if matches!(message, ToServer::RegistrationRefused(_)) {
            self.clones.remove(&link);
        }
        true
    }

    /// Stops the clones that have not been admitted.
    pub(crate) fn end_clones(&mut self) {
        let waiting = self.clones.iter().filter(|(_, cloned)| !cloned.admitted).map(|it| *it.0);
        for link in waiting.collect::<Vec<_>>() {
            self.clones.remove(&link);
            self.deliver_to_meta(MetaInput::ServerDown { link });
        }
    }

    /// An admitted clone takes over its server's node.
    pub(crate) fn supersede(&mut self, link: LinkId) {
        let Some(ClonedServer { server, server_disk, directory_id, .. }) =
            self.clones.remove(&link)
        else {
            return;
        };
        self.kill(Node::Server(server));
        let Some(node) = self.servers.get_mut(&server) else { return };
        // The original disk still exists, and may be started again.
        node.image = node.server_disk.replace(server_disk);
        node.directory.directory_id = directory_id;
        self.clones_admitted += 1;
        self.start(Node::Server(server));
    }
}
