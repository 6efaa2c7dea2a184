//! Catch-up: a metaserver whose state is outdated rebuilds it from the servers (rule 17).
//!
//! Servers learn of a configuration or an incarnation only after it is durable here. So if a server
//! knows one that this metaserver never issued, the metaserver was started from an old snapshot of
//! its state, and its decisions could undo newer ones.
//!
//! Catch-up polls the servers in rounds, under the rules that `rebuild` explains. It completes
//! when:
//!
//! - all running servers have given the same reports in two consecutive rounds,
//! - all other servers have reported the contents of their disks, and
//! - every member of the newest configurations is among them, with its replica.
//!
//! Restarting servers wait until then. Anything that is missing is logged once. If the newer state
//! reappears later, it is outdated by then, and catches up in the same way.
//!
//! Invariant: the metaserver makes no decision while a [`OutdatedStateCatchUp`] exists.

use std::collections::BTreeSet;

use tandem_protocol::message::{Registration, ToServer, WorkerStateReport};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, KeySet, LinkId, Member};

use crate::context::MetaContext;
use crate::effect::MetaEvent;
use crate::rebuild::{
    RebuildBlocker, RebuildRound, RebuildSettings, RebuiltState, RestartedServer,
};
use crate::registry::{ControlLink, PendingRegistration, Registry};
use crate::state::{Ledger, Outbox};

/// The minimum duration of a round, which lets messages between servers arrive.
const ROUND: Span = Span::from_millis(1_000);

/// A catch-up in progress.
#[derive(Clone, Debug, Hash)]
pub(crate) struct OutdatedStateCatchUp {
    current: RebuildRound,
    /// The last round in which all servers reported.
    previous: Option<RebuildRound>,
    round_ends: Time,
    /// The gaps that were last logged.
    logged_gaps: Vec<RebuildBlocker>,
}

impl OutdatedStateCatchUp {
    /// Starts the first round.
    pub(crate) fn start(cx: &mut MetaContext) -> OutdatedStateCatchUp {
        let live = cx.ledger.live_servers().map(|row| row.entry.id);
        let servers: BTreeSet<_> = cx.registry.listed().chain(live).collect();
        let current = RebuildRound::new(RebuildSettings {
            servers: servers.into_iter().collect(),
            key_sets: cx.ledger.cluster().sets,
            copies: cx.ledger.cluster().replicas,
            min_write_copies: cx.options.min_write_copies,
            without: Vec::new(),
            unix_ms: cx.options.unix_ms(cx.now),
        });
        let mut catch_up = OutdatedStateCatchUp {
            current,
            previous: None,
            round_ends: cx.now + ROUND,
            logged_gaps: Vec::new(),
        };
        catch_up.request_all_reports(cx);
        for (link, pending) in cx.registry.pending() {
            catch_up.on_disk_report(cx.outbox, link, pending);
        }
        catch_up
    }

    /// Requests a report from a worker, if its server has an incarnation.
    pub(crate) fn request_report(&self, outbox: &mut Outbox, link: LinkId, peer: ControlLink) {
        if peer.member.is_registered() {
            outbox.send(link, ToServer::ReportState { round: self.current.round() });
        }
    }

    fn request_all_reports(&self, cx: &mut MetaContext) {
        cx.registry.links().for_each(|(link, peer)| self.request_report(cx.outbox, link, peer));
    }

    /// Records the contents of a restarted server's disk.
    pub(crate) fn on_disk_report(
        &mut self,
        outbox: &mut Outbox,
        link: LinkId,
        it: &PendingRegistration,
    ) {
        let memory = Some((it.disk, it.sets.clone()));
        let newcomer = RestartedServer { registration: it.registration.clone(), memory };
        if let Err(reason) = self.current.on_restarted_server(newcomer) {
            outbox.protocol_violation(link, reason);
        }
    }

    /// Records the report of a running worker. Returns whether the link is still open.
    pub(crate) fn on_state_report(
        &mut self,
        cx: &mut MetaContext,
        link: LinkId,
        report: WorkerStateReport,
    ) -> bool {
        let Some(ControlLink { member, worker }) = cx.registry.peer(link) else { return false };
        if let Err(reason) = self.current.on_state_report(member, worker, report) {
            cx.outbox.protocol_violation(link, reason);
        }
        true
    }

    /// Discards the report of a worker that has no link left.
    pub(crate) fn on_link_down(&mut self, registry: &Registry, peer: ControlLink) {
        if registry.links().all(|(_, other)| other != peer) {
            self.current.on_disconnected(peer.member, peer.worker);
        }
    }

    /// At the end of a round, returns the new state if the reports are sufficient. Otherwise starts
    /// the next round.
    pub(crate) fn advance(&mut self, cx: &mut MetaContext) -> Option<RebuiltState> {
        if cx.now < self.round_ends {
            return None;
        }
        self.round_ends = cx.now + ROUND;
        let is_stable = self.previous.as_ref().is_some_and(|it| self.current.repeats(it));
        let gaps = match self.current.evaluate() {
            Ok(rebuilt) if is_stable && rebuilt.cluster == cx.ledger.cluster().cluster => {
                return Some(rebuilt);
            }
            Ok(_) => Vec::new(),
            Err(gaps) => gaps,
        };
        // Servers need time to find a metaserver that has just started.
        if !cx.state().in_grace_period() && !gaps.is_empty() && self.logged_gaps != gaps {
            self.logged_gaps.clone_from(&gaps);
            cx.outbox.log(MetaEvent::StaysOutdated { gaps });
        }
        // A server that has not reported yet receives the request when it connects.
        if self.current.silent().is_empty() {
            let next = self.current.again();
            self.previous = Some(std::mem::replace(&mut self.current, next));
            self.request_all_reports(cx);
        }
        None
    }
}

/// Evidence that the ledger is outdated: the first of `epochs` that is newer than the ledger's.
pub(crate) fn evidence_in_epochs(
    ledger: &Ledger,
    member: Member,
    mut epochs: impl Iterator<Item = (KeySet, Epoch)>,
) -> Option<MetaEvent> {
    let (set, epoch) = epochs.find(|&(set, epoch)| {
        let known = ledger.set(set).and_then(|row| row.configuration.as_ref());
        known.is_some_and(|known| known.epoch < epoch) && !planted(Mutant::OldStateDecides)
    })?;
    Some(MetaEvent::Outdated { member, set, epoch })
}

/// Evidence that the ledger is outdated: an unknown epoch or incarnation on a server's disk.
pub(crate) fn evidence_on_disk(
    ledger: &Ledger,
    pending: &PendingRegistration,
) -> Option<MetaEvent> {
    let Registration { server, inherits, .. } = pending.registration;
    let member = Member { server, incarnation: inherits.unwrap_or_default() };
    let epochs =
        pending.sets.iter().filter_map(|it| Some((it.set, it.configuration.as_ref()?.epoch)));
    evidence_in_epochs(ledger, member, epochs)
        .or_else(|| ledger.never_issued(member).then_some(MetaEvent::NeverIssued { member }))
}
