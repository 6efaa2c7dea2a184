//! Runs the operations of a sidecar's client in the world.
//!
//! The world's servers have no identities, so their check of the permissions is made here.

use std::cell::RefCell;
use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use tandem_client::engine::{SimulatedEventLoop, SimulatedSession};
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, ClusterAnswer, Command, Grant, NamespaceRequest, Refusal,
    ScriptCall, SidecarRequest,
};
use tandem_protocol::settings::{ConnectionLogins, NamespaceDirectory};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_session::coordinator::{TransactionLimits, TransactionOutcome};
use tandem_session::session::{NotDoneReason, SessionCallOutcome};
use tandem_sim::clients::transactions::HostFaults;
use tandem_sim::oracle::OperationId;
use tandem_sim::{ClientId, World};

use super::ledger::Ledger;
use super::operator::hash;
use super::reports::{AnswerSender, Reports};
use super::tasks::Tasks;

pub struct WorldSession<'a> {
    pub world: &'a mut World,
    pub client: ClientId,
    pub user: &'static str,
    pub grant: Option<&'a Grant>,
    pub ledger: &'a RefCell<Ledger>,
    pub reports: &'a RefCell<Reports>,
    pub tasks: &'a Tasks,
    pub staged_commits: &'a mut BTreeSet<u64>,
    pub logins: &'a mut ConnectionLogins,
    pub denied: DeniedOperations,
}

/// Their numbers count down from the highest, which no operation of the world has.
#[derive(Default)]
pub struct DeniedOperations(Vec<OperationKind>);

enum OperationKind {
    Command,
    Transaction,
}

impl DeniedOperations {
    fn add(&mut self, kind: OperationKind) -> u64 {
        self.0.push(kind);
        u64::MAX - (self.0.len() as u64 - 1)
    }

    pub fn report_to(self, event_loop: &mut SimulatedEventLoop) {
        for (operation, kind) in (0..=u64::MAX).rev().zip(self.0) {
            let reason = NotDoneReason::Refused(Refusal::PermissionDenied);
            match kind {
                OperationKind::Command => {
                    event_loop.on_outcome(operation, SessionCallOutcome::NotDone(reason));
                }
                OperationKind::Transaction => {
                    event_loop
                        .on_transaction_outcome(operation, TransactionOutcome::NotDone(reason));
                }
            }
        }
    }
}

impl SimulatedSession for WorldSession<'_> {
    fn submit(&mut self, command: Command, timeout: Span) -> u64 {
        if self.grant.is_some_and(|grant| !grant.permits(&command)) {
            return self.denied.add(OperationKind::Command);
        }
        if let Command::Batch(command) = &command {
            self.ledger.borrow_mut().on_request(command);
            if matches!(command.role, BatchRole::Commit { .. }) {
                self.staged_commits.insert(self.world.next_operation());
            }
        }
        self.world.submit(self.client, command, timeout).0
    }

    fn transact(
        &mut self,
        batch: Batch,
        script: Option<ScriptCall>,
        limits: TransactionLimits,
        timeout: Span,
    ) -> u64 {
        if let Some(grant) = self.grant {
            let command = BatchCommand { batch: batch.clone(), role: BatchRole::Standalone };
            if !grant.permits(&Command::Batch(Box::new(command))) {
                return self.denied.add(OperationKind::Transaction);
            }
        }
        if !batch.is_read_only() || script.is_some() {
            self.ledger.borrow_mut().on_transaction(&batch);
        }
        let faults = HostFaults::default();
        self.world.transact_within(self.client, batch, script, limits, timeout, faults).0
    }

    fn ask(&mut self, request: SidecarRequest, reply: AnswerSender) {
        self.reports.borrow_mut().receive(self.user, request, reply);
    }

    fn ask_server(&mut self, server: ServerId, request: NamespaceRequest, reply: AnswerSender) {
        let Some(settings) = self.world.settings_of(server) else { return };
        let directory = NamespaceDirectory::new(settings);
        let answer = match request {
            NamespaceRequest::LogIn { password, version } => {
                self.logins.log_in(&directory, hash(password.as_bytes()), version)
            }
            NamespaceRequest::List { known_version } => self.logins.list(&directory, known_version),
            NamespaceRequest::Configure { .. } => unreachable!("it is sent to the metaserver"),
        };
        drop(reply.send(Ok(ClusterAnswer::Namespaces(Box::new(answer)))));
    }

    fn abandon(&mut self, operation: u64) {
        self.world.abandon(self.client, OperationId(operation));
    }

    fn spawn(&mut self, task: BoxFuture<'static, ()>) {
        self.tasks.spawn(task);
    }
}
