//! The metaserver's table of sidecars (rule 73). It is lost with the world's metaserver.

use tandem_client::AskError;
use tandem_metaserver::sidecars::{SidecarCaller, SidecarTable};
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, SUBSCRIBER_POLL_TIME, SidecarRequest};
use tandem_protocol::time::{Span, Time};
use tandem_sim::{Process, World};
use tokio::sync::oneshot;

use super::users;

pub type AnswerSender = oneshot::Sender<Result<ClusterAnswer, AskError>>;

#[derive(Default)]
pub struct Reports {
    metaserver: Option<Process>,
    /// `None` while no metaserver runs.
    table: Option<SidecarTable>,
    tables: u64,
    restarted_at: Time,
    requests: Vec<PendingRequest>,
}

struct PendingRequest {
    client: &'static str,
    request: SidecarRequest,
    received_at: Time,
    reply: AnswerSender,
}

impl Reports {
    pub fn follow_metaserver(&mut self, world: &World) {
        let running = world.meta.running.as_ref().map(|process| process.number);
        if std::mem::replace(&mut self.metaserver, running) != running {
            self.restart();
        }
    }

    /// Forgets all sidecars, and fails their requests.
    pub fn restart(&mut self) {
        self.requests.clear();
        self.tables += 1;
        self.restarted_at = clock::now();
        self.table = self.metaserver.map(|_| SidecarTable::new(self.tables << 32));
        self.table.iter_mut().for_each(|table| table.on_access(&users::access()));
    }

    /// For how long requests have been answered from the same table.
    pub fn uptime(&self) -> Span {
        if self.table.is_some() { clock::now().since(self.restarted_at) } else { Span::ZERO }
    }

    pub fn receive(&mut self, client: &'static str, request: SidecarRequest, reply: AnswerSender) {
        self.requests.push(PendingRequest { client, request, received_at: clock::now(), reply });
    }

    /// Answers all requests but the long polls that still wait.
    pub fn answer(&mut self) {
        let Some(table) = &mut self.table else { return self.requests.clear() };
        let now = clock::now();
        table.on_time(now);
        for pending in std::mem::take(&mut self.requests) {
            if let SidecarRequest::AwaitSubscribers { after, .. } = pending.request
                && after == table.cursor()
                && now < pending.received_at + SUBSCRIBER_POLL_TIME
            {
                self.requests.push(pending);
                continue;
            }
            let name = pending.client.to_owned();
            let caller = SidecarCaller { holder: name.clone(), client: Some(name) };
            drop(pending.reply.send(Ok(table.answer(now, &caller, pending.request, |_| false))));
        }
    }
}
