//! Collects the servers' state reports for a rebuild: accepts their connections, requests the
//! reports, and repeats until they are stable.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tandem_metaserver::rebuild::{RebuildBlocker, RebuildRound, RebuiltState, RestartedServer};
use tandem_net::{CloseReason, ConnectionHandler, FrameHandler, QuicConnection, StreamLane};
use tandem_os::clock;
use tandem_protocol::identity::Identity;
use tandem_protocol::majority::VotersVersion;
use tandem_protocol::message::{Hello, HelloAck, LinkPurpose, Registration, ToMeta, ToServer};
use tandem_protocol::time::Span;
use tandem_protocol::types::{LinkId, Member, ServerId, WorkerId};
use tandem_protocol::wire::{self, AcceptingNode, Frame, HelloRefusal};
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// The minimum duration of a round, so that messages in flight between servers arrive during it.
const ROUND: Span = Span::from_millis(1_000);

/// The reports received so far. Clones share the state.
#[derive(Clone)]
pub struct RebuildReportCollector {
    state: Rc<RefCell<RebuildCollectorState>>,
    /// Notified when a server reports or disconnects.
    changed: Rc<Notify>,
}

struct RebuildCollectorState {
    rebuild: RebuildRound,
    links: BTreeMap<LinkId, QuicConnection>,
    links_last: u64,
    voters: Option<VotersVersion>,
}

impl RebuildReportCollector {
    pub fn new(rebuild: RebuildRound) -> RebuildReportCollector {
        let state =
            RebuildCollectorState { rebuild, links: BTreeMap::new(), links_last: 0, voters: None };
        RebuildReportCollector {
            state: Rc::new(RefCell::new(state)),
            changed: Rc::new(Notify::new()),
        }
    }

    /// The servers that have not answered yet.
    pub fn silent(&self) -> Vec<ServerId> {
        self.state.borrow().rebuild.silent()
    }

    /// The latest version of the voters that a server has followed (rule 67).
    pub fn voters(&self) -> Option<VotersVersion> {
        self.state.borrow().voters
    }

    /// Waits until all servers have sent the same report in two rounds, or for at most `wait`, and
    /// evaluates the reports. Calls `show` after every change.
    pub async fn collect(
        &self,
        wait: Duration,
        mut show: impl FnMut(&RebuildRound),
    ) -> Result<RebuiltState, Vec<RebuildBlocker>> {
        let until = clock::now() + Span::from(wait);
        let mut earlier: Option<RebuildRound> = None;
        let mut round_ends = clock::now() + ROUND;
        loop {
            let reports = self.state.borrow().rebuild.clone();
            show(&reports);
            let now = clock::now();
            let complete = reports.silent().is_empty();
            if complete && now >= round_ends {
                if earlier.as_ref().is_some_and(|it| reports.repeats(it)) {
                    return reports.evaluate();
                }
                earlier = Some(reports);
                round_ends = now + ROUND;
                self.next_round();
                continue;
            }
            if now >= until {
                return reports.evaluate().and(Err(vec![RebuildBlocker::Unsettled]));
            }
            let next = if complete { until.min(round_ends) } else { until };
            // The loop checks again after a notification or a timeout.
            let _ = timeout(next.since(now).into(), self.changed.notified()).await;
        }
    }

    fn next_round(&self) {
        let state = &mut *self.state.borrow_mut();
        state.rebuild = state.rebuild.again();
        state.links.values().for_each(|link| request_report(link, state.rebuild.round()));
    }

    fn on_up(&self, connection: &QuicConnection) -> LinkId {
        let state = &mut *self.state.borrow_mut();
        if let LinkPurpose::FencedControl(seen) = connection.hello().purpose {
            state.voters = state.voters.max(Some(seen));
        }
        state.links_last += 1;
        let link = LinkId(state.links_last);
        state.links.insert(link, connection.clone());
        request_report(connection, state.rebuild.round());
        link
    }

    fn on_down(&self, link: LinkId, member: Member, worker: WorkerId) {
        let state = &mut *self.state.borrow_mut();
        state.links.remove(&link);
        // A replaced connection may close after its successor has opened.
        if !state.links.values().any(|it| peer_of(it) == Some((member, worker))) {
            state.rebuild.on_disconnected(member, worker);
        }
        self.changed.notify_one();
    }

    fn on_message(
        &self,
        member: Member,
        worker: WorkerId,
        message: ToMeta,
    ) -> Result<(), CloseReason> {
        let rebuild = &mut self.state.borrow_mut().rebuild;
        match message {
            ToMeta::StateReport(state_report) => {
                let taken = rebuild.on_state_report(member, worker, *state_report);
                taken.map_err(CloseReason::ProtocolViolation)?;
            }
            // A rebuild does not check versions, so a server before 0.2.0 may register here.
            ToMeta::Register(registration) | ToMeta::RegisterWithDisk { registration, .. } => {
                let restarted = RestartedServer { registration, memory: None };
                on_registration(rebuild, member.server, restarted)?;
            }
            ToMeta::RegisterWithSets { registration, disk, sets }
            | ToMeta::RegisterAfterLoss { registration, disk, sets, .. } => {
                let memory = Some((disk, sets));
                on_registration(rebuild, member.server, RestartedServer { registration, memory })?;
            }
            ToMeta::Sealed { seal, .. } | ToMeta::StaleReplicaLossEpoch(seal) => {
                rebuild.on_sealed(seal)
            }
            ToMeta::Settings(held) => held.into_iter().for_each(|it| rebuild.on_settings(*it)),
            // A rebuild decides nothing, so it ignores these messages.
            ToMeta::Heartbeat { .. }
            | ToMeta::ProbeAnswer { .. }
            | ToMeta::RemovalConfirmed { .. }
            | ToMeta::FollowerUnresponsive { .. }
            | ToMeta::Change { .. }
            | ToMeta::Resigned { .. }
            | ToMeta::Leaving
            | ToMeta::Left
            | ToMeta::Space(_)
            | ToMeta::DiskGeneration { .. }
            | ToMeta::StaleReplicas { .. }
            | ToMeta::StaleReplicaKept { .. }
            | ToMeta::RequestRemoval { .. }
            | ToMeta::Quiesced
            | ToMeta::Halted
            | ToMeta::Credentials(_)
            | ToMeta::QuotaUsage(_)
            | ToMeta::NamespaceSizes(_)
            | ToMeta::FieldTtlsStored
            | ToMeta::Load(_)
            | ToMeta::SetSizes(_)
            | ToMeta::Transactions(_)
            | ToMeta::Activity(_)
            | ToMeta::Location(_)
            | ToMeta::Process(_)
            | ToMeta::EvictedKeys(_)
            | ToMeta::SlowDisk(_)
            | ToMeta::Integrity(_)
            | ToMeta::RepairImpossible(_)
            | ToMeta::CopyProgress(_)
            | ToMeta::DiskStalled { .. }
            | ToMeta::PeerUnreachable(_)
            | ToMeta::Restoring { .. }
            | ToMeta::CopyCancelled { .. }
            | ToMeta::LostWrite { .. }
            | ToMeta::Clock { .. }
            | ToMeta::Idle { .. }
            | ToMeta::SizeLimits { .. } => return Ok(()),
        }
        self.changed.notify_one();
        Ok(())
    }
}

/// Handles the registration of a restarted server.
fn on_registration(
    rebuild: &mut RebuildRound,
    server: ServerId,
    newcomer: RestartedServer,
) -> Result<(), CloseReason> {
    let Registration { server: named, .. } = newcomer.registration;
    if named != server {
        return Err(CloseReason::ProtocolViolation("registration with another server's ID"));
    }
    rebuild.on_restarted_server(newcomer).map_err(CloseReason::ProtocolViolation)
}

/// The peer worker of a connection, as identified by its certificate and handshake.
fn peer_of(connection: &QuicConnection) -> Option<(Member, WorkerId)> {
    let hello = connection.hello();
    Some((hello.from?, hello.from_worker))
}

/// Asks a registered server for its report. An unregistered server registers automatically.
fn request_report(connection: &QuicConnection, round: u64) {
    if peer_of(connection).is_none_or(|(member, _)| !member.is_registered()) {
        return;
    }
    let message = ToServer::ReportState { round };
    let sent = connection.send(StreamLane::Control, |buffer, limits| {
        wire::encode_to_server(buffer, limits, &message)
    });
    if let Err(error) = sent {
        tracing::debug!("cannot send a state request: {error}");
    }
}

impl ConnectionHandler for RebuildReportCollector {
    fn authorize(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        if hello.from.is_none() {
            return Err(HelloRefusal::WrongPurpose { purpose: hello.purpose });
        }
        AcceptingNode { cluster: Default::default(), member: None }.admit(hello)
    }

    fn may_be_client(&self, _: SocketAddr) -> bool {
        false
    }

    fn on_connection(&self, connection: QuicConnection) {
        let Some((member, worker)) = peer_of(&connection) else { return };
        let collector = self.clone();
        spawn_local(async move {
            let link = collector.on_up(&connection);
            let reader = RebuildReportReader { collector: collector.clone(), member, worker };
            let reason = connection.run(reader).await;
            tracing::debug!(%member, "control connection closed: {reason}");
            collector.on_down(link, member, worker);
        });
    }
}

/// Reads a server's messages.
struct RebuildReportReader {
    collector: RebuildReportCollector,
    member: Member,
    worker: WorkerId,
}

impl FrameHandler for RebuildReportReader {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let message = wire::decode_to_meta(frame).map_err(CloseReason::Wire)?;
        self.collector.on_message(self.member, self.worker, message)
    }

    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.on_frame(StreamLane::Control, frame)
    }
}
