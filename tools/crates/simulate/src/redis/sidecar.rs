//! A production sidecar, whose sockets are pipes and whose cluster is a session of the world.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::Arc;

use futures_util::future::join3;
use tandem_client::engine::SimulatedEventLoop;
use tandem_client::{Client, Limits};
use tandem_protocol::message::Grant;
use tandem_protocol::settings::ConnectionLogins;
use tandem_protocol::time::Span;
use tandem_redis::{
    ClientSocketAddresses, ClientStreamHalves, DEFAULT_SCRIPT_TIME, DEFAULT_USER, RespServer,
    SharedSidecar, SidecarLocation, SidecarOptions, UserDefinition, UserIdentity,
};
use tandem_session::coordinator::TransactionOutcome;
use tandem_session::session::{SessionCallOutcome, UnknownOutcomeReason};
use tandem_sim::oracle::OperationId;
use tandem_sim::rng::Rng;
use tandem_sim::{ClientId, World};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::import::{self, SharedSource};
use super::ledger::Ledger;
use super::reports::Reports;
use super::session::{DeniedOperations, WorldSession};
use super::tasks::Tasks;
use super::users::{self, USERS};

/// The choices for `--timeout`: shorter than a failover, and longer than most outages.
const TIMEOUTS_MS: [u64; 3] = [100, 400, 3_000];

/// Takes the sidecar's end of a connection, and a value that it drops when it has finished serving.
pub type Listener = mpsc::UnboundedSender<(DuplexStream, mpsc::Sender<()>)>;

pub struct Sidecar {
    pub session: ClientId,
    pub timeout: Span,
    tasks: Tasks,
    /// The default user's is the first. All share the session.
    clients: Vec<UserClient>,
    default_client: Client,
    listener: Listener,
    /// The operations in flight that commit staged transactions.
    staged_commits: BTreeSet<u64>,
    /// The passwords that it has presented. All servers share them.
    logins: ConnectionLogins,
}

struct UserClient {
    user: &'static str,
    /// `None` for the default user.
    grant: Option<Grant>,
    event_loop: SimulatedEventLoop,
}

impl Sidecar {
    /// # Panics
    /// If the metaserver does not run.
    pub fn start(
        world: &World,
        session: ClientId,
        source: SharedSource,
        (has_users, has_namespaces): (bool, bool),
        rng: &mut Rng,
    ) -> Sidecar {
        let view = world.meta.running.as_ref().expect("the metaserver runs").view.clone();
        let sizes = &world.settings.limits;
        let limits =
            Limits { key_bytes_max: sizes.key_bytes_max, value_bytes_max: sizes.value_bytes_max };
        let mut clients = Vec::new();
        let mut connect = |user, grant| {
            let (client, event_loop) =
                SimulatedEventLoop::new(view.clone(), limits, u128::from(rng.next_u64()) << 64);
            client.set_paged_bytes_max(sizes.paged_bytes_max);
            clients.push(UserClient { user, grant, event_loop });
            client
        };
        let client = connect(DEFAULT_USER, None);
        let users = has_users.then(|| {
            USERS.map(|user| user_of(user, connect(user, users::access().enforced_for(user))))
        });
        let namespace_client = has_namespaces.then(|| connect(DEFAULT_USER, None));
        let timeout = Span::from_millis(*rng.pick(&TIMEOUTS_MS).expect("there are choices"));
        let options = SidecarOptions {
            password: None,
            database: Default::default(),
            channel_database: Default::default(),
            may_flush: false,
            flushable_databases: Vec::new(),
            has_users: false,
            is_unordered: false,
            reply_bytes_max: 1 << 20,
            script_time_max: DEFAULT_SCRIPT_TIME,
            script_bytes_max: 1 << 30,
            transaction_bytes_max: 1 << 30,
            slowlog_threshold: None,
            clients_max: 1_000,
            threads: NonZeroUsize::MIN,
            timeout: timeout.into(),
        };
        let (listener, mut accepted): (Listener, _) = mpsc::unbounded_channel();
        let tasks = Tasks::new();
        let own_rng = Rng::new(rng.clone().next_u64());
        tasks.spawn(import::follow(source, client.clone(), options.timeout, own_rng));
        let default_client = client.clone();
        tasks.spawn(async move {
            let (shared, mut inboxes) = SharedSidecar::new(options, None);
            let server = RespServer::new(shared.clone(), client.clone());
            let register = async {
                if users.is_none() && !has_namespaces {
                    return;
                }
                let location = SidecarLocation { host: String::new(), address: String::new() };
                shared.register(location, identity_of(client)).await;
                if let Some(client) = namespace_client {
                    shared.enable_namespaces(Box::new(move |_| Ok(client.clone())));
                }
                if let Some(users) = users {
                    shared.set_users(users.into()).await;
                }
            };
            let accept = async {
                while let Some((stream, is_serving)) = accepted.recv().await {
                    let (reader, writer) = tokio::io::split(stream);
                    let halves: ClientStreamHalves = (Box::new(reader), Box::new(writer));
                    let addresses = ClientSocketAddresses::default();
                    let serve = server.clone().serve(halves, addresses, Default::default());
                    spawn_local(async move {
                        serve.await;
                        drop(is_serving);
                    });
                }
            };
            join3(server.run(inboxes.remove(0)), register, accept).await;
        });
        Sidecar {
            session,
            timeout,
            tasks,
            clients,
            default_client,
            listener,
            staged_commits: BTreeSet::new(),
            logins: ConnectionLogins::default(),
        }
    }

    pub fn listener(&self) -> Listener {
        self.listener.clone()
    }

    pub fn client(&self) -> Client {
        self.default_client.clone()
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
            let event_loop = self.event_loop_of(operation);
            has_input |= event_loop.is_some_and(|it| it.on_outcome(operation.0, outcome));
        }
        while let Some((operation, outcome)) = node.running.transaction_outcomes.pop_first() {
            // The servers have lost the outcome, which `outcomes-kept` checks.
            if let TransactionOutcome::Unknown(reason) = &outcome
                && !matches!(reason, UnknownOutcomeReason::Deadline { .. })
            {
                ledger.borrow_mut().excuse_lost_pops();
            }
            if let Some(event_loop) = self.event_loop_of(operation) {
                event_loop.on_transaction_outcome(operation.0, outcome);
            }
            has_input = true;
        }
        has_input
    }

    fn event_loop_of(&mut self, operation: OperationId) -> Option<&mut SimulatedEventLoop> {
        self.clients.iter_mut().map(|it| &mut it.event_loop).find(|it| it.awaits(operation.0))
    }

    /// Runs some tasks, and starts their operations.
    pub fn run(&mut self, world: &mut World, ledger: &RefCell<Ledger>, reports: &RefCell<Reports>) {
        self.tasks.poll();
        for UserClient { user, grant, event_loop } in &mut self.clients {
            let mut session = WorldSession {
                world,
                client: self.session,
                user,
                grant: grant.as_ref(),
                ledger,
                reports,
                tasks: &self.tasks,
                staged_commits: &mut self.staged_commits,
                logins: &mut self.logins,
                denied: DeniedOperations::default(),
            };
            event_loop.run(&mut session);
            session.denied.report_to(event_loop);
        }
    }

    /// Ends all tasks and coordinators. Requests that were sent may still be applied.
    pub fn crash(self, world: &mut World) {
        for operation in
            self.clients.iter().flat_map(|it| it.event_loop.operations()).map(OperationId)
        {
            world.abandon(self.session, operation);
            world.crash_coordinator(operation);
        }
    }
}

/// The identity of a user whose client already exists.
fn identity_of(client: Client) -> UserIdentity {
    UserIdentity {
        description: String::new(),
        connect: Arc::new(move || Ok(client.clone())),
        snapshots: Arc::new(|| Err("the simulator has no files".to_owned())),
        certificate: Arc::new(|| None),
    }
}

/// A user's password is its name.
fn user_of(name: &'static str, client: Client) -> (String, UserDefinition) {
    let accepts = Arc::new(move |password: &[u8]| password == name.as_bytes());
    (name.to_owned(), UserDefinition { identity: identity_of(client), accepts })
}
