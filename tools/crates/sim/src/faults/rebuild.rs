//! The metaserver's state is lost, and an operator runs `rebuild` in its place (rule 17).
//!
//! The rebuild process listens at the metaserver's node, so faults hit it like a metaserver. If it
//! fails, the operator applies the remedy that its message names, and runs it again.

use std::collections::BTreeMap;

use tandem_metaserver::effect::MetaInput;
use tandem_metaserver::rebuild::{
    RebuildBlocker, RebuildRound, RebuildSettings, RebuiltState, RestartedServer,
};
use tandem_protocol::message::{ToMeta, ToServer};
use tandem_protocol::records::{LossReservation, LossRow, MetaRecord, SetRow};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::token::LOSS_EPOCH_JUMP;
use tandem_protocol::types::{Incarnation, LinkId, LossEpoch, Member, ServerId, WorkerId};
use tandem_protocol::view::SetState;

use crate::network::{Channel, Payload};
use crate::oracle::Fact;
use crate::stats::counts::Count;
use crate::stats::coverage::Milestone;
use crate::storage::meta_disk::MetaDisk;
use crate::world::processes::WALL_AHEAD_MS;
use crate::world::{Event, World};
use crate::{Node, Process};

/// The minimum length of a round of reports, as in the real command.
const ROUND: Span = Span::from_millis(1_000);

/// How often the process checks whether a round is complete.
const POLL: Span = Span::from_millis(100);

/// A rebuild that has not succeeded yet.
#[derive(Clone, Debug)]
pub(crate) struct LostState {
    /// The servers that the operator gives up.
    pub(crate) without: Vec<ServerId>,
    /// The number of replicas in `cluster.toml`.
    copies: u16,
    pub(crate) running: Option<RebuildProcess>,
}

/// One run of the command.
#[derive(Clone, Debug)]
pub(crate) struct RebuildProcess {
    pub(crate) number: Process,
    reports: RebuildRound,
    /// The last complete round.
    earlier: Option<RebuildRound>,
    round_ends: Time,
    links: BTreeMap<LinkId, Member>,
}

impl World {
    /// Stops all metaservers and discards their state.
    pub(crate) fn lose_state(&mut self) {
        self.kill(Node::Deposed);
        self.stop_and_empty_metaservers();
        self.meta.disk = MetaDisk::default();
        self.switch_settings_file();
        let copies = self.settings.copies;
        self.lost_state = Some(LostState { without: Vec::new(), copies, running: None });
    }

    pub(crate) fn start_rebuild(&mut self) {
        let (number, now) = (self.next_process(), self.now());
        let Some(lost) = &mut self.lost_state else { return };
        let reports = RebuildRound::new(RebuildSettings {
            servers: self.servers.keys().copied().collect(),
            key_sets: self.settings.key_sets,
            copies: lost.copies,
            min_write_copies: self.settings.min_write_copies,
            without: lost.without.clone(),
            unix_ms: WALL_AHEAD_MS + self.meta.host.clock.read(now).0 / 1_000_000,
        });
        let (earlier, round_ends, links) = (None, now + ROUND, BTreeMap::new());
        lost.running = Some(RebuildProcess { number, reports, earlier, round_ends, links });
        self.events.schedule(round_ends, Event::Tick { node: Node::Meta, process: number });
    }

    fn rebuild_process(&mut self) -> Option<&mut RebuildProcess> {
        self.lost_state.as_mut()?.running.as_mut()
    }

    pub(crate) fn handle_rebuild(&mut self, input: MetaInput) {
        let Some(process) = self.rebuild_process() else { return };
        match input {
            MetaInput::Tick => self.poll_rebuild(),
            MetaInput::ServerUp { link, member, .. } => {
                process.links.insert(link, member);
                self.ask_for_report(link);
            }
            MetaInput::ServerDown { link } => {
                if let Some(member) = process.links.remove(&link)
                    && !process.links.values().any(|it| *it == member)
                {
                    process.reports.on_disconnected(member, WorkerId(0));
                }
            }
            MetaInput::FromServer { link, message } => {
                if let Err(reason) = process.on_message(link, message) {
                    let process = process.number;
                    self.record(Fact::Accused { process, reason });
                }
            }
            // A rebuild decides nothing and serves no requests.
            _ => {}
        }
    }

    /// An unregistered server reports through its registration instead.
    fn ask_for_report(&mut self, link: LinkId) {
        let Some(process) = self.rebuild_process() else { return };
        if process.links.get(&link).is_some_and(|it| it.incarnation > Incarnation(0)) {
            let message = ToServer::ReportState { round: process.reports.round() };
            self.send(link, Node::Meta, Channel::Control, Payload::ToServer(message));
        }
    }

    /// Ends the rebuild once two complete rounds agree, or starts the next round.
    fn poll_rebuild(&mut self) {
        let now = self.now();
        let Some(process) = self.rebuild_process() else { return };
        let tick = Event::Tick { node: Node::Meta, process: process.number };
        if now >= process.round_ends && process.reports.silent().is_empty() {
            if process.earlier.as_ref().is_some_and(|it| process.reports.repeats(it)) {
                let result = process.reports.evaluate();
                self.trace.log(now, || format!("*** rebuild: {result:?}"));
                self.kill(Node::Meta);
                return match result {
                    Ok(rebuilt) => self.install(rebuilt),
                    Err(gaps) => gaps.iter().for_each(|gap| self.apply_remedy(gap)),
                };
            }
            let next = process.reports.again();
            process.earlier = Some(std::mem::replace(&mut process.reports, next));
            process.round_ends = now + ROUND;
            for link in process.links.keys().copied().collect::<Vec<_>>() {
                self.ask_for_report(link);
            }
        }
        self.events.schedule(now + POLL, tick);
    }

    fn install(&mut self, mut rebuilt: RebuiltState) {
        self.lost_state = None;
        self.give_up_forgotten_sets(&mut rebuilt);
        self.counts.add(Count::Rebuilds, 1);
        if !rebuilt.given_up.is_empty() {
            self.counts.add(Count::RebuildsWithLoss, 1);
            self.milestones.push(Milestone::at("lost", &[]));
        }
        self.skip_forgotten_loss_epochs(&mut rebuilt);
        self.settings_rebuilt(&rebuilt);
        for record in &rebuilt.records {
            if let MetaRecord::Set(SetRow { set, configuration: Some(served), .. }) = record
                && !rebuilt.lost.contains(set)
            {
                self.truth.note_rebuilt(*set, served);
            }
        }
        self.overwrite(rebuilt.records);
        self.forget_unused_loss_epochs();
    }

    /// A lost key set reopens without its earlier members, so only servers that were destroyed
    /// afterwards may have known that. No rebuild can tell (rule 17), so the world gives it up.
    fn give_up_forgotten_sets(&self, rebuilt: &mut RebuiltState) {
        let mut losses = Vec::new();
        for record in &mut rebuilt.records {
            if let MetaRecord::Set(row) = record
                && row.state != SetState::Lost
                && let Some(known) = &mut row.configuration
                && let Some(&epoch) = self.opened.get(&row.set)
                && let Some(served) = self.truth.history.get(&(row.set, epoch))
                && served.loss_epoch > known.loss_epoch
                && !served.members().any(|it| self.truth.is_alive(it))
                && self.members_with_data(row.set, served).is_empty()
            {
                (known.primary, known.secondaries) = (served.primary, Vec::new());
                (row.state, row.target) = (SetState::Lost, vec![served.primary.server]);
                let loss_epoch = LossEpoch(served.loss_epoch.0 + LOSS_EPOCH_JUMP);
                let offered = Some(LossReservation { server: None, loss_epoch });
                losses.push(LossRow { set: row.set, offered, ..LossRow::default() });
            }
        }
        for loss in losses {
            rebuilt.lost.push(loss.set);
            rebuilt.given_up.push(loss.set);
            rebuilt.records.retain(|it| !matches!(it, MetaRecord::Loss(it) if it.set == loss.set));
            rebuilt.records.push(MetaRecord::Loss(loss));
        }
    }

    /// The lost servers may have served loss epochs beyond the margin of a rebuild, as after a
    /// raise that no survivor has seen. No state records those, so rule 17 assumes that there are
    /// none, and the world makes that assumption true.
    fn skip_forgotten_loss_epochs(&self, rebuilt: &mut RebuiltState) {
        for record in &mut rebuilt.records {
            if let MetaRecord::Loss(LossRow { set, offered: Some(offered), .. }) = record
                && let Some(&epoch) = self.opened.get(set)
                && let Some(served) = self.truth.history.get(&(*set, epoch))
            {
                offered.loss_epoch = offered.loss_epoch.max(served.loss_epoch);
            }
        }
    }

    fn apply_remedy(&mut self, gap: &RebuildBlocker) {
        let Some(lost) = &mut self.lost_state else { return };
        match *gap {
            RebuildBlocker::RestartedEmpty { member, .. }
            | RebuildBlocker::OtherData { member, .. }
            | RebuildBlocker::Replaced { member, .. }
            | RebuildBlocker::NoCopy { member, .. } => lost.without.push(member.server),
            RebuildBlocker::DeclaredDead { member, .. } => self.kill(Node::Server(member.server)),
            RebuildBlocker::Copies { fewest, .. } => {
                lost.copies = fewest as u16;
                if let Some(fault_state) = &mut self.fault_state {
                    fault_state.rebuilt_copies = Some(fewest);
                }
            }
            // The next run may succeed. If none does, the world never heals, which is a violation.
            RebuildBlocker::Nothing { .. }
            | RebuildBlocker::Clusters { .. }
            | RebuildBlocker::KeySets { .. }
            | RebuildBlocker::KeySetsConfigured { .. }
            | RebuildBlocker::Silent { .. }
            | RebuildBlocker::Unknown { .. }
            | RebuildBlocker::Unsettled => {}
        }
    }
}

impl RebuildProcess {
    fn on_message(&mut self, link: LinkId, message: ToMeta) -> Result<(), &'static str> {
        let Some(&member) = self.links.get(&link) else { return Ok(()) };
        match message {
            ToMeta::StateReport(report) => {
                self.reports.on_state_report(member, WorkerId(0), *report)
            }
            ToMeta::Settings(Some(held)) => {
                self.reports.on_settings(*held);
                Ok(())
            }
            ToMeta::Sealed { seal, .. } | ToMeta::StaleReplicaLossEpoch(seal) => {
                self.reports.on_sealed(seal);
                Ok(())
            }
            ToMeta::Register(registration) | ToMeta::RegisterWithDisk { registration, .. } => {
                self.reports.on_restarted_server(RestartedServer { registration, memory: None })
            }
            ToMeta::RegisterWithSets { registration, disk, sets }
            | ToMeta::RegisterAfterLoss { registration, disk, sets, .. } => self
                .reports
                .on_restarted_server(RestartedServer { registration, memory: Some((disk, sets)) }),
            _ => Ok(()),
        }
    }
}
