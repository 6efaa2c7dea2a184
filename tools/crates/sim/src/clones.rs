//! Clones: the machine of a server is copied, and the copy is started beside it.
//!
//! A clone registers with the disk of the last image. Until the metaserver admits it, no other node
//! notices it. Once admitted, it is the server. The process that ran there ends a little later, as
//! soon as it learns that it is superseded, and the clone takes over its node.

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::message::{Disk, Registration, ToMeta, ToServer};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Incarnation, LinkId, Member, Place, ServerId, WorkerId};
use tandem_replication::recovered_replica::RecoveredReplica;

use super::processes::address;
use super::server_disk::ServerDisk;
use super::world::{Event, World};
use super::{Node, Process};

/// Links of clones have numbers from here on, apart from those of the network.
const FIRST_LINK: u64 = 1 << 40;

/// How long the process that a clone supersedes may still run.
const SUPERSEDED: Span = Span::from_millis(300);

/// A clone that asks to be registered.
#[derive(Clone, Debug)]
pub struct Twin {
    server: ServerId,
    server_disk: ServerDisk,
    place: Place,
    admitted: bool,
}

impl World {
    /// Starts a clone from the last image of a server's disk, on another machine.
    pub(super) fn start_clone(&mut self, server: ServerId) {
        let Process(process) = self.next_process();
        let link = LinkId(FIRST_LINK + u64::from(process));
        let Some(node) = self.servers.get(&server) else { return };
        let Some(mut server_disk) = node.image.clone() else { return };
        let (directory, mut place) = (&node.directory, node.directory.place);
        place.0[1] = place.0[1].wrapping_add(1);
        let registration = Registration {
            server,
            workers: vec![address(server)],
            cluster: directory.cluster,
            highest_epoch: directory.highest_epoch,
            inherits: server_disk.incarnation,
            process,
        };
        server_disk.crash(&mut self.rng);
        let disk = Disk { place, age: server_disk.age };
        let sets = server_disk.recovered_replica().iter().map(RecoveredReplica::stored).collect();
        self.twins.insert(link, Twin { server, server_disk, place, admitted: false });
        let member = Member { server, incarnation: Incarnation(0) };
        self.hand_to_meta(MetaInput::ServerUp { link, member, worker: WorkerId(0) });
        let message = ToMeta::EnrollWith { registration, disk, sets };
        self.hand_to_meta(MetaInput::FromServer { link, message });
    }

    /// Handles a message of the metaserver to a clone; false if the link belongs to no clone.
    pub(super) fn is_for_clone(&mut self, link: LinkId, message: &ToServer) -> bool {
        let Some(twin) = self.twins.get_mut(&link) else { return false };
        if matches!(message, ToServer::Registered { .. }) && !twin.admitted {
            twin.admitted = true;
            let later = self.rng.span(Span::from_millis(1), SUPERSEDED);
            self.agenda.enter(self.now() + later, Event::Superseded { link });
        } else if matches!(message, ToServer::RegistrationRefused(_)) {
            self.twins.remove(&link);
        }
        true
    }

    /// Ends the clones that still wait.
    pub(super) fn end_clones(&mut self) {
        let waiting = self.twins.iter().filter(|(_, twin)| !twin.admitted).map(|it| *it.0);
        for link in waiting.collect::<Vec<_>>() {
            self.twins.remove(&link);
            self.hand_to_meta(MetaInput::ServerDown { link });
        }
    }

    /// An admitted clone takes over its server's node.
    pub(super) fn supersede(&mut self, link: LinkId) {
        let Some(Twin { server, server_disk, place, .. }) = self.twins.remove(&link) else {
            return;
        };
        self.kill(Node::Server(server));
        let Some(node) = self.servers.get_mut(&server) else { return };
        // The other disk is still there, and may be started again.
        node.image = node.server_disk.replace(server_disk);
        node.directory.place = place;
        self.clones_admitted += 1;
        self.start(Node::Server(server));
    }
}
