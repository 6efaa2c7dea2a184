//! Cases of raised revisions and of fencing tokens.

use tandem_metaserver::harness::{MetaHarness, settings};
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{ClusterRequest, KeySetSeal, ToMeta, ToServer};
use tandem_protocol::token::fencing_token;
use tandem_protocol::types::{Epoch, LossEpoch, Op, Revision};
use tandem_replication::effect::{WorkerEffect, WorkerInput};
use tandem_replication::worker::harness::{SET, open_primary};

use super::ensure;

const SEAL: KeySetSeal = KeySetSeal { set: SET, epoch: Epoch(1), loss_epoch: LossEpoch(16) };

/// The secondary would drop its data in the new loss epoch.
pub fn only_the_primary_is_sealed() -> Result<(), String> {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    cluster.ask(ClusterRequest::RaiseRevisions { floor: SEAL.loss_epoch });
    let before = cluster.configuration(0);
    cluster.send(before.primary.server.0, ToMeta::Sealed { seal: SEAL, committed: Op(1) });
    ensure(cluster.configuration(0) == before, "makes a secondary drop acknowledged writes")
}

/// After a crash the replica would drop its data in the new loss epoch.
pub fn seal_on_a_slow_disk() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    harness.never_persists = true;
    harness.input(WorkerInput::FromMeta(ToServer::Seal { seal: SEAL, committed: None }));
    let is_report = |it| matches!(it, &WorkerEffect::SendMeta { message: ToMeta::Sealed { .. } });
    ensure(!harness.effects.iter().any(is_report), "reports a seal that is not durable")
}

/// Each rebuild by a released version has raised the loss epoch by 1,000,001.
pub fn fourth_rebuild() -> Result<(), String> {
    let token = |number| fencing_token(Revision { loss_epoch: LossEpoch(number), op: Op(1) });
    ensure(token(4_000_004) > token(3_000_003), "issues a lower fencing token than before")
}
