//! Requests that arrive outside a client's connection.
//!
//! - A **call** goes from one key set to the primary of another. The request and its reply may each
//!   be lost, delayed or duplicated.
//! - A **late request** of a client was stuck on a connection that the client has given up, or
//!   repeats a request that was answered long ago. Nobody receives its reply.

use tandem_protocol::message::{Command, Reply, Request};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, LinkId, Member, RequestHandle, ServerId};
use tandem_replication::effect::{CallToken, WorkerInput};

use super::Side;
use crate::oracle::logged_at;
use crate::stats::counts::Count;
use crate::world::node::Input;
use crate::world::{Event, World};
use crate::{Node, Process};

/// The link of all these requests.
pub(crate) const CALL_LINK: LinkId = LinkId(u64::MAX - 1);

/// The longest delay of a late request.
const LATE_MAX: Span = Span::from_millis(2_000);

/// Where the reply to a call goes.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub server: ServerId,
    pub process: Process,
    pub set: KeySet,
    pub token: CallToken,
}

impl World {
    /// Performs `WorkerEffect::Call`.
    pub(crate) fn call(&mut self, caller: Caller, to: Member, command: Command) {
        let Some(&process) = self.truth.processes.get(&to) else { return };
        let request = Box::new(Request::new(command));
        let event = Event::Requested { server: to.server, process, request, caller: Some(caller) };
        self.send_unreliably(caller.server, to.server, event);
    }

    fn send_unreliably(&mut self, from: ServerId, to: ServerId, event: Event) {
        let settings = self.network.settings;
        if self.network.is_cut(Node::Server(from), Node::Server(to))
            || self.rng.chance(settings.drop_ppm)
        {
            return;
        }
        let at = self.now() + self.delay();
        if self.rng.chance(settings.duplicate_ppm) {
            let later = at + self.rng.span(Span::ZERO, LATE_MAX);
            self.events.schedule(later, event.clone());
        }
        self.events.schedule(at, event);
    }

    pub(crate) fn on_requested(
        &mut self,
        server: ServerId,
        process: Process,
        request: Request,
        caller: Option<Caller>,
    ) {
        self.asked_last += 1;
        let handle = RequestHandle { link: CALL_LINK, request: self.asked_last };
        if let Some(running) = self.running_mut(server).filter(|it| it.number == process) {
            running.callers.extend(caller.map(|caller| (handle.request, caller)));
        }
        let input = Input::Worker(WorkerInput::Request { handle, request });
        self.deliver_input(Node::Server(server), process, input);
    }

    /// Sends the reply to a request on `CALL_LINK` to its caller, if it has one.
    pub(crate) fn reply_to_call(&mut self, server: ServerId, handle: RequestHandle, reply: Reply) {
        let caller = self.running_mut(server).and_then(|it| it.callers.remove(&handle.request));
        let Some(Caller { server: to, process, set, token }) = caller else { return };
        let input = Box::new(WorkerInput::CallDone { set, token, reply });
        self.send_unreliably(server, to, Event::Input { server: to, process, input });
    }

    /// Sometimes delays a client's batch or lease request, and closes its connection, so that the
    /// request arrives after its retries. Returns whether it did.
    pub(crate) fn strand_request(&mut self, link: LinkId, request: &Request) -> bool {
        let Some(ends) = self.network.links.get(&link) else { return false };
        let (client, end) = (ends.end(Side::Dialler).node, ends.end(Side::Acceptor));
        let Node::Server(server) = end.node else { return false };
        if !request.command.uses_system_rows() || !self.rng.chance(self.network.settings.late_ppm) {
            return false;
        }
        self.send_late(server, end.process, request.clone());
        self.close(link, client);
        true
    }

    /// Sometimes repeats a request whose reply is final, to a random member of its key set.
    pub(crate) fn repeat_request(&mut self, set: KeySet, request: &Request, answer: &Reply) {
        let is_final =
            logged_at(request, answer).is_some() || matches!(request.command, Command::Resolve(_));
        if !is_final
            || !request.command.uses_system_rows()
            || !self.rng.chance(self.network.settings.late_ppm)
        {
            return;
        }
        let members: Vec<Member> = self.truth.configurations[&set].members().collect();
        if let Some(member) = self.rng.pick(&members)
            && let Some(&process) = self.truth.processes.get(member)
        {
            self.send_late(member.server, process, request.clone());
        }
    }

    fn send_late(&mut self, server: ServerId, process: Process, request: Request) {
        let longest = LATE_MAX.scaled(1, 1 << self.rng.below(8));
        let (at, request) = (self.now() + self.rng.span(Span::ZERO, longest), Box::new(request));
        self.events.schedule(at, Event::Requested { server, process, request, caller: None });
        self.counts.add(Count::LateRequests, 1);
    }
}
