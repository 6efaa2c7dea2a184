//! Collects the servers' reports for a rebuild: accepts their links, asks them, and waits for their
//! answers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tandem_metaserver::rebuild::{Gap, Newcomer, Rebuild, Rebuilt};
use tandem_net::{Acceptor, CloseReason, Connection, FrameHandler, Lane};
use tandem_os::clock;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Hello, HelloAck, Registration, ToMeta, ToServer};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Incarnation, LinkId, Member, ServerId, WorkerId};
use tandem_protocol::wire::{self, Frame, HelloRefusal, Local};
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// A round lasts at least this long, so that messages between servers arrive during it.
const ROUND: Span = Span::from_millis(1_000);

/// The reports of all servers so far.
#[derive(Clone)]
pub struct Hearing {
    state: Rc<RefCell<State>>,
    /// Notified when a server reports, or when its link ends.
    changed: Rc<Notify>,
}

struct State {
    rebuild: Rebuild,
    links: BTreeMap<LinkId, Connection>,
    links_last: u64,
}

impl Hearing {
    pub fn new(rebuild: Rebuild) -> Hearing {
        let state = State { rebuild, links: BTreeMap::new(), links_last: 0 };
        Hearing { state: Rc::new(RefCell::new(state)), changed: Rc::new(Notify::new()) }
    }

    /// The servers that have not answered yet.
    pub fn silent(&self) -> Vec<ServerId> {
        self.state.borrow().rebuild.silent()
    }

    /// Waits until all servers have reported the same twice, or for `wait`, and evaluates the
    /// reports. Calls `show` after every change.
    pub async fn judge(
        &self,
        wait: Duration,
        mut show: impl FnMut(&Rebuild),
    ) -> Result<Rebuilt, Vec<Gap>> {
        let until = clock::now() + Span::from(wait);
        let mut earlier: Option<Rebuild> = None;
        let mut round_ends = clock::now() + ROUND;
        loop {
            let heard = self.state.borrow().rebuild.clone();
            show(&heard);
            let now = clock::now();
            let complete = heard.silent().is_empty();
            if complete && now >= round_ends {
                if earlier.as_ref().is_some_and(|it| heard.repeats(it)) {
                    return heard.judge();
                }
                earlier = Some(heard);
                round_ends = now + ROUND;
                self.next_round();
                continue;
            }
            if now >= until {
                return heard.judge().and(Err(vec![Gap::Unsettled]));
            }
            let next = if complete { until.min(round_ends) } else { until };
            // Either way the loop looks again.
            let _ = timeout(next.since(now).into(), self.changed.notified()).await;
        }
    }

    fn next_round(&self) {
        let state = &mut *self.state.borrow_mut();
        state.rebuild = state.rebuild.again();
        state.links.values().for_each(|link| ask(link, state.rebuild.round()));
    }

    fn on_up(&self, connection: &Connection) -> LinkId {
        let state = &mut *self.state.borrow_mut();
        state.links_last += 1;
        let link = LinkId(state.links_last);
        state.links.insert(link, connection.clone());
        ask(connection, state.rebuild.round());
        link
    }

    fn on_down(&self, link: LinkId, member: Member, worker: WorkerId) {
        let state = &mut *self.state.borrow_mut();
        state.links.remove(&link);
        // A link that was replaced by a newer one ends late.
        if !state.links.values().any(|it| speaker(it) == Some((member, worker))) {
            state.rebuild.on_gone(member, worker);
        }
        self.changed.notify_one();
    }

    fn on_message(
        &self,
        (member, worker): (Member, WorkerId),
        message: ToMeta,
    ) -> Result<(), CloseReason> {
        let rebuild = &mut self.state.borrow_mut().rebuild;
        match message {
            ToMeta::StateReport(state_report) => {
                let taken = rebuild.on_state_report(member, worker, *state_report);
                taken.map_err(CloseReason::Misbehaved)?;
            }
            ToMeta::Register(registration) | ToMeta::Enroll { registration, .. } => {
                take_in(rebuild, member.server, Newcomer { registration, memory: None })?;
            }
            ToMeta::EnrollWith { registration, disk, sets } => {
                let memory = Some((disk, sets));
                take_in(rebuild, member.server, Newcomer { registration, memory })?;
            }
            ToMeta::Sealed { seal, .. } | ToMeta::OldCopyKept(seal) => rebuild.on_sealed(seal),
            ToMeta::Settings(held) => held.into_iter().for_each(|it| rebuild.on_settings(*it)),
            // A rebuild decides nothing, so it ignores these messages.
            ToMeta::Heartbeat { .. }
            | ToMeta::ProbeAnswer { .. }
            | ToMeta::RemovalConfirmed { .. }
            | ToMeta::Complaint { .. }
            | ToMeta::Change { .. }
            | ToMeta::Resigned { .. }
            | ToMeta::Leaving
            | ToMeta::Left
            | ToMeta::Space(_)
            | ToMeta::Aged { .. }
            | ToMeta::OldCopies { .. }
            | ToMeta::Kept { .. }
            | ToMeta::RequestRemoval { .. }
            | ToMeta::Quiet
            | ToMeta::Halted
            | ToMeta::Credentials(_)
            | ToMeta::Stored(_)
            | ToMeta::Load(_)
            | ToMeta::SetSizes(_)
            | ToMeta::LostWrite { .. }
            | ToMeta::Clock { .. }
            | ToMeta::Idle { .. }
            | ToMeta::Takes { .. } => return Ok(()),
        }
        self.changed.notify_one();
        Ok(())
    }
}

/// Takes in the registration of a server that was started again.
fn take_in(rebuild: &mut Rebuild, server: ServerId, newcomer: Newcomer) -> Result<(), CloseReason> {
    let Registration { server: named, .. } = newcomer.registration;
    if named != server {
        return Err(CloseReason::Misbehaved("registration with another server's ID"));
    }
    rebuild.on_newcomer(newcomer).map_err(CloseReason::Misbehaved)
}

/// The worker at the other end of a link, as its certificate and its hello name it.
fn speaker(connection: &Connection) -> Option<(Member, WorkerId)> {
    let hello = connection.hello();
    Some((hello.from?, hello.from_worker))
}

/// Asks a registered server for its report. An unregistered server registers by itself.
fn ask(connection: &Connection, round: u64) {
    if speaker(connection).is_none_or(|(member, _)| member.incarnation == Incarnation(0)) {
        return;
    }
    let message = ToServer::ReportState { round };
    let sent = connection
        .send(Lane::Control, |buffer, limits| wire::encode_to_server(buffer, limits, &message));
    if let Err(error) = sent {
        tracing::debug!("cannot send a state request: {error}");
    }
}

impl Acceptor for Hearing {
    fn judge(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        if hello.from.is_none() {
            return Err(HelloRefusal::WrongPurpose { purpose: hello.purpose });
        }
        Local { cluster: Default::default(), member: None }.admit(hello)
    }

    fn may_be_client(&self, _: SocketAddr) -> bool {
        false
    }

    fn on_connection(&self, connection: Connection) {
        let Some((member, worker)) = speaker(&connection) else { return };
        let hearing = self.clone();
        spawn_local(async move {
            let link = hearing.on_up(&connection);
            let speaker = Speaker { hearing: hearing.clone(), member, worker };
            let reason = connection.run(speaker).await;
            tracing::debug!(%member, "control connection closed: {reason}");
            hearing.on_down(link, member, worker);
        });
    }
}

/// Reads a server's messages.
struct Speaker {
    hearing: Hearing,
    member: Member,
    worker: WorkerId,
}

impl FrameHandler for Speaker {
    fn on_frame(&mut self, _: Lane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let message = wire::decode_to_meta(frame).map_err(CloseReason::Wire)?;
        self.hearing.on_message((self.member, self.worker), message)
    }

    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.on_frame(Lane::Control, frame)
    }

    fn on_batch_end(&mut self) {}
}
