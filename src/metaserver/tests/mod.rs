//! Tests of the metaserver's state machine, with the fake disk and fake servers of `harness`.

mod abandoned;
mod availability;
mod balance;
mod cancelled_commands;
mod causes;
mod clock;
mod cluster_stop;
mod copies;
mod damaged_logs;
mod deadlines;
mod disks;
mod durability;
mod elastic;
mod everywhere;
mod failures;
mod format;
mod full_disk;
mod generations;
mod losses;
mod membership;
mod missing_server;
mod namespaces;
mod offload;
mod raise;
mod registration;
mod rejoin;
mod repeats;
mod replication;
mod returns;
mod settings;
mod shutdown;
mod sizes;
mod space;
mod targets;
mod wall_clocks;
mod workers;

use std::ops::RangeInclusive;

use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, DiskIdentity, ElasticRequest, KeySetLoad,
    LogEnd, Membership, MoveCommand, ReconfigurationKind, ReconfigurationRefusal, Registration,
    RegistrationRefusal, ShortageAction, ToMeta, ToServer,
};
use tandem_protocol::records::{MetaRecord, RecoveryStep};
use tandem_protocol::settings::{Scaling, VersionedSettings};
use tandem_protocol::space::{SpaceLevel, SpaceThresholds, SpaceUsage};
use tandem_protocol::status::ServerState;
use tandem_protocol::time::Span;
use tandem_protocol::types::{
    Configuration, DiskGeneration, Epoch, Incarnation, KeySet, LinkId, LossEpoch, Member, Op,
    RequestHandle, ServerId,
};
use tandem_protocol::view::SetState;

use crate::MetaOptions;
use crate::effect::{MetaEvent, MetaInput};
use crate::harness::{CLUSTER, MetaHarness, settings};

fn drain(server: u16, drained: bool) -> ClusterRequest {
    ClusterRequest::Drain { server: ServerId(server), drained }
}

fn set_up(cluster: &mut MetaHarness, servers: RangeInclusive<u16>, up: bool) {
    servers.for_each(|server| cluster.fake(server).up = up);
}

fn set_obeys(cluster: &mut MetaHarness, servers: RangeInclusive<u16>, obeys: bool) {
    servers.for_each(|server| cluster.fake(server).obeys = obeys);
}

/// Repeats `request` until it has no key set left to move.
fn until_moved(cluster: &mut MetaHarness, what: &str, request: ClusterRequest) {
    cluster.until(what, |it| it.ask(request.clone()) == ClusterAnswer::Moving { left: 0 });
}
