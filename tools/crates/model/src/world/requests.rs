//! Clients' attempts at servers, and the servers' replies.

use tandem_protocol::message::Reply;
use tandem_protocol::time::Span;
use tandem_protocol::types::RequestHandle;
use tandem_replication::effect::WorkerInput;
use tandem_sim::Process;
use tandem_sim::oracle::{Fact, OperationEnd, OperationId};

use super::client::{self, READER, WriteProgress};
use super::{ModelWorld, both_answer};
use crate::world::actions::Action;
use crate::world::checker::SET;

impl ModelWorld {
    pub(super) fn list_client_actions(&self, actions: &mut Vec<Action>) {
        for server in 0..self.slots.len() {
            let Some(node) = self.node(server) else { continue };
            for (client, it) in self.clients.iter().enumerate() {
                if it.left > 0 {
                    actions.push(Action::Try { client, server });
                }
            }
            if self.slow_reads > 0 && !node.unanswered.contains_key(&READER) {
                actions.push(Action::Read(server));
            }
        }
    }

    /// A client tries its write at a server. If the server refuses at once, the state is unchanged,
    /// and the attempt does not count.
    pub(super) fn attempt(&mut self, client: usize, server: usize) -> bool {
        let kind = self.spec.writes[client].kind;
        let operation = client::operation(client, kind);
        if self.clients[client].progress == WriteProgress::NotStarted {
            self.clients[client].progress = WriteProgress::Begun;
            let operation_id = OperationId(client as u64);
            let (by, age_max) = (Process(client as u32), Span::ZERO);
            let command = &operation;
            self.record(&Fact::Invoked { by, operation: operation_id, set: SET, age_max, command });
        }
        let handle = client::handle(client, self.clients[client].left);
        self.clients[client].left -= 1;
        self.clients[client].open += 1;
        let before = self.clients[client];
        self.feed(server, WorkerInput::Request { handle, request: client::write(client, kind) });
        let after = self.clients[client];
        let refused = after.open < before.open && after.unsure == before.unsure;
        !(refused && after.progress == WriteProgress::Begun) || self.violation.is_some()
    }

    /// Begins a read at a server with a slow store.
    pub(super) fn read_slowly(&mut self, server: usize) -> bool {
        self.slow_reads -= 1;
        let request = client::read();
        self.feed(server, WorkerInput::Request { handle: READER, request });
        let waits = self.node(server).is_some_and(|it| it.unanswered.contains_key(&READER));
        waits || self.violation.is_some()
    }

    /// The store completes the oldest read.
    pub(super) fn stored(&mut self, server: usize) -> bool {
        let done = self.node_mut(server).and_then(|it| it.reading.pop_front());
        let Some(done) = done else { return false };
        self.feed(server, done);
        true
    }

    pub(super) fn reply(
        &mut self,
        server: usize,
        process: Process,
        handle: RequestHandle,
        answer: &Reply,
    ) {
        let request = self.node_mut(server).and_then(|it| it.unanswered.remove(&handle));
        let Some(request) = request else { return };
        self.record(&Fact::Answered { process, set: SET, request: &request, answer });
        if handle == READER {
            return self.check_slow_read(server, answer);
        }
        let Some(index) = client::client_of(handle) else { return };
        let operation = OperationId(index as u64);
        let write = Some(client::write_id(index));
        let client = &mut self.clients[index];
        client.open -= 1;
        match answer {
            Reply::Refused(_) => {}
            Reply::Moved { .. } | Reply::Forgotten { .. } => client.unsure = true,
            _ if client.progress == WriteProgress::Begun => {
                client.progress = WriteProgress::Ended;
                let ending = OperationEnd::Done(answer);
                self.record(&Fact::Ended { operation, write, ending });
            }
            _ => {}
        }
        self.give_up(index);
    }

    /// Checks that the reply to a slow read is correct, and that no other server serves reads.
    fn check_slow_read(&mut self, server: usize, answer: &Reply) {
        if let Err(violation) = self.checker.check_read(server, answer) {
            self.violated(violation);
        }
        let is_read = matches!(answer, Reply::Found { .. } | Reply::Absent { .. });
        let other = (0..self.slots.len())
            .find(|&other| other != server && self.slots[other].answer.is_some());
        if let (true, Some(other)) = (is_read, other) {
            self.violated(both_answer(server, other));
        }
    }

    /// A client whose every attempt was refused knows that its write was not done.
    fn give_up(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let over = client.left == 0 && client.open == 0 && !client.unsure;
        if over && client.progress == WriteProgress::Begun {
            client.progress = WriteProgress::Ended;
            let (operation, ending) = (OperationId(index as u64), OperationEnd::NotDone);
            let write = Some(client::write_id(index));
            self.record(&Fact::Ended { operation, write, ending });
        }
    }

    /// Drops the attempts at a process that has exited. They get no replies.
    pub(super) fn forget_attempts(&mut self, handles: impl Iterator<Item = RequestHandle>) {
        for handle in handles {
            if let Some(client) = client::client_of(handle) {
                self.clients[client].open -= 1;
                self.clients[client].unsure = true;
            }
        }
    }
}
