//! `replicas = "all"` and `min_write_copies`, from `cluster.toml` or from `admin set`.
//!
//! Servers learn a new write floor at different times. Promoting an ex-member (rule 12) is safe
//! only if its primary has stopped committing, so the metaserver relies only on the lowest floor
//! that any server may have: that of the file, or any that was ever set.

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{ReplicationRow, SetRow, WriteFloorOverride};
use tandem_protocol::types::LinkId;

use crate::MetaOptions;
use crate::context::{ClusterStateRef, MetaContext};
use crate::state::{Ledger, Outbox};

/// Whether every server holds every key set. Autoscaling suspends an administrator's choice.
pub(crate) fn is_everywhere(options: &MetaOptions, ledger: &Ledger) -> bool {
    options.everywhere || ledger.replication().is_everywhere && !is_autoscaling(ledger)
}

pub(crate) fn is_autoscaling(ledger: &Ledger) -> bool {
    ledger.current_settings().is_some_and(|it| it.settings.elastic.scaling.is_some())
}

/// The number of replicas that a key set needs to accept writes.
pub(crate) fn write_floor(options: &MetaOptions, ledger: &Ledger) -> u16 {
    ledger.replication().write_floor.map_or(options.min_write_copies, |it| it.current).max(1)
}

/// Every primary with fewer members than this has stopped committing.
pub(crate) fn guaranteed_write_floor(options: &MetaOptions, ledger: &Ledger) -> usize {
    let lowest = ledger.replication().write_floor.map_or(u16::MAX, |it| it.lowest);
    options.min_write_copies.min(lowest).into()
}

/// The reason to refuse `floor`, if there is one.
pub(crate) fn check_write_floor(state: ClusterStateRef, floor: u16) -> Result<(), ClusterRefusal> {
    let ClusterStateRef { ledger, .. } = state;
    let replicas = ledger.cluster().replicas;
    if !ledger.cluster().initialized {
        Err(ClusterRefusal::Unborn)
    } else if floor > replicas {
        Err(ClusterRefusal::AboveReplicas { replicas })
    } else {
        Ok(())
    }
}

/// Stores `floor`, and sends it to the servers once it is durable.
pub(crate) fn set_write_floor(cx: &mut MetaContext, floor: u16) -> ClusterAnswer {
    let row = cx.ledger.replication();
    let lowest = row.write_floor.map_or(floor, |it| it.lowest.min(floor));
    let write_floor = Some(WriteFloorOverride { current: floor, lowest });
    cx.ledger.put_replication(ReplicationRow { write_floor, ..row });
    // These key sets may now accept writes that their ex-members lack.
    let accepts_writes = |row: &&SetRow| {
        let members = row.configuration.as_ref().map_or(0, |it| it.copies());
        row.ex_member.is_some() && members >= usize::from(floor) && !planted(Mutant::ExMemberKept)
    };
    let sets: Vec<_> = cx.ledger.sets().filter(accepts_writes).map(|row| row.set).collect();
    for set in sets {
        cx.ledger.set_mut(set).expect("the key set was just listed").ex_member = None;
    }
    for (link, _) in cx.registry.links() {
        send_write_floor(cx.ledger, cx.outbox, link);
    }
    ClusterAnswer::Moving { left: 0 }
}

/// Sends the floor that an administrator has set, if there is one.
pub(crate) fn send_write_floor(ledger: &Ledger, outbox: &mut Outbox, link: LinkId) {
    if let Some(floor) = ledger.replication().write_floor {
        outbox.send(link, ToServer::WriteFloor(floor.current));
    }
}
