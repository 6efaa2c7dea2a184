//! A production sidecar, whose sockets are pipes and whose cluster is a session of the world.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use tandem_client::{Limits, SimulatedEventLoop, SimulatedSession};
use tandem_protocol::message::{Batch, BatchRole, Command, ScriptCall};
use tandem_protocol::time::Span;
use tandem_redis::{
    ClientSocketAddresses, ClientStreamHalves, DEFAULT_SCRIPT_TIME, RespServer, SharedSidecar,
    SidecarOptions,
};
use tandem_session::coordinator::{TransactionLimits, TransactionOutcome};
use tandem_session::session::{SessionCallOutcome, UnknownOutcomeReason};
use tandem_sim::clients::transactions::HostFaults;
use tandem_sim::oracle::OperationId;
use tandem_sim::rng::Rng;
use tandem_sim::{ClientId, World};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::import::{self, SharedSource};
use super::ledger::Ledger;
use super::tasks::Tasks;

/// The choices for `--timeout`: shorter than a failover, and longer than most outages.
const TIMEOUTS_MS: [u64; 3] = [100, 400, 3_000];

/// Takes the sidecar's end of a connection, and a value that it drops when it has finished serving.
pub type Listener = mpsc::UnboundedSender<(DuplexStream, mpsc::Sender<()>)>;

pub struct Sidecar {
    pub session: ClientId,
    tasks: Tasks,
    event_loop: SimulatedEventLoop,
    listener: Listener,
    /// The operations in flight that commit staged transactions.
    staged_commits: BTreeSet<u64>,
}

impl Sidecar {
    /// # Panics
    /// If the metaserver does not run.
    pub fn start(world: &World, session: ClientId, source: SharedSource, rng: &mut Rng) -> Sidecar {
        let view = world.meta.running.as_ref().expect("the metaserver runs").view.clone();
        let sizes = &world.settings.limits;
        let limits =
            Limits { key_bytes_max: sizes.key_bytes_max, value_bytes_max: sizes.value_bytes_max };
        let (client, event_loop) =
            SimulatedEventLoop::new(view, limits, u128::from(rng.next_u64()) << 64);
        client.set_paged_bytes_max(sizes.paged_bytes_max);
        let options = SidecarOptions {
            password: None,
            database: Default::default(),
            channel_database: Default::default(),
            may_flush: false,
            flushable_databases: Vec::new(),
            has_users: false,
            allow_split: false,
            is_unordered: false,
            reply_bytes_max: 1 << 20,
            script_time_max: DEFAULT_SCRIPT_TIME,
            script_bytes_max: 1 << 30,
            transaction_bytes_max: 1 << 30,
            slowlog_threshold: None,
            clients_max: 1_000,
            threads: NonZeroUsize::MIN,
            timeout: Duration::from_millis(*rng.pick(&TIMEOUTS_MS).expect("there are choices")),
        };
        let (listener, mut accepted): (Listener, _) = mpsc::unbounded_channel();
        let tasks = Tasks::new();
        let own_rng = Rng::new(rng.clone().next_u64());
        tasks.spawn(import::follow(source, client.clone(), options.timeout, own_rng));
        tasks.spawn(async move {
            let (shared, mut inboxes) = SharedSidecar::new(options, None);
            let server = RespServer::new(shared, client);
            let accept = async {
                while let Some((stream, is_serving)) = accepted.recv().await {
                    let (reader, writer) = tokio::io::split(stream);
                    let halves: ClientStreamHalves = (Box::new(reader), Box::new(writer));
                    let serve = server.clone().serve(halves, ClientSocketAddresses::default());
                    spawn_local(async move {
                        serve.await;
                        drop(is_serving);
                    });
                }
            };
            join(server.run(inboxes.remove(0)), accept).await;
        });
        Sidecar { session, tasks, event_loop, listener, staged_commits: BTreeSet::new() }
    }

    pub fn listener(&self) -> Listener {
        self.listener.clone()
    }

    pub fn is_woken(&self) -> bool {
        self.tasks.is_woken()
    }

    /// Delivers the outcomes that the session has. Returns whether one was for the sidecar.
    pub fn take_outcomes(&mut self, world: &mut World, ledger: &RefCell<Ledger>) -> bool {
        let Some(node) = world.clients.get_mut(&self.session) else { return false };
        let mut has_input = false;
        while let Some((operation, outcome)) = node.running.outcomes.pop_first() {
            if self.staged_commits.remove(&operation.0)
                && let SessionCallOutcome::Unknown(reason) = &outcome
                && !matches!(reason, UnknownOutcomeReason::Deadline { .. })
            {
                ledger.borrow_mut().excuse_lost_pops();
            }
            has_input |= self.event_loop.on_outcome(operation.0, outcome);
        }
        while let Some((operation, outcome)) = node.running.transaction_outcomes.pop_first() {
            // The servers have lost the outcome, which `outcomes-kept` checks.
            if let TransactionOutcome::Unknown(reason) = &outcome
                && !matches!(reason, UnknownOutcomeReason::Deadline { .. })
            {
                ledger.borrow_mut().excuse_lost_pops();
            }
            self.event_loop.on_transaction_outcome(operation.0, outcome);
            has_input = true;
        }
        has_input
    }

    /// Runs some tasks, and starts their operations.
    pub fn run(&mut self, world: &mut World, ledger: &RefCell<Ledger>) {
        self.tasks.poll();
        let Sidecar { session: client, ref tasks, ref mut staged_commits, .. } = *self;
        self.event_loop.run(&mut WorldSession { world, client, ledger, tasks, staged_commits });
    }

    /// Ends all tasks and coordinators. Requests that were sent may still be applied.
    pub fn crash(self, world: &mut World) {
        for operation in self.event_loop.operations().map(OperationId) {
            world.abandon(self.session, operation);
            world.crash_coordinator(operation);
        }
    }
}

struct WorldSession<'a> {
    world: &'a mut World,
    client: ClientId,
    ledger: &'a RefCell<Ledger>,
    tasks: &'a Tasks,
    staged_commits: &'a mut BTreeSet<u64>,
}

impl SimulatedSession for WorldSession<'_> {
    fn submit(&mut self, command: Command, timeout: Span) -> u64 {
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
        if !batch.is_read_only() || script.is_some() {
            self.ledger.borrow_mut().on_transaction(&batch);
        }
        let faults = HostFaults::default();
        self.world.transact_within(self.client, batch, script, limits, timeout, faults).0
    }

    fn abandon(&mut self, operation: u64) {
        self.world.abandon(self.client, OperationId(operation));
    }

    fn spawn(&mut self, task: BoxFuture<'static, ()>) {
        self.tasks.spawn(task);
    }
}
