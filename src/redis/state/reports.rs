//! Reports a user's state to the metaserver, and exchanges its subscriber counts (rule 73).
//!
//! The answers carry the user's permissions. No command depends on the metaserver: without it, the
//! sidecar keeps the permissions and the counts that it has.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tandem_client::Client;
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, Profiling, SIDECAR_REPORT_INTERVAL,
    SUBSCRIBER_POLL_TIME, SidecarAnswer, SidecarId, SidecarReport, SidecarRequest, SubscriberCount,
    SubscribersCursor,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::RespServer;
use super::profile::Profiler;
use super::shared::SharedSidecar;
use super::users::{SharedUser, UserIdentity, UserPhase};
use crate::commands::user::UserState;
use crate::random::random_number;

/// Also the longest that commands wait for the first report.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a failed poll, and between reports until the first one succeeds.
pub(super) const RETRY_INTERVAL: Span = Span::from_millis(500);

/// The pause between two exchanges of counts, in which further changes are batched.
pub(super) const EXCHANGE_PAUSE: Duration = Duration::from_millis(10);

/// The size of the counts in one request, and of one count without its name.
const COUNTS_BYTES_MAX: usize = 128 << 10;
const COUNT_BYTES: usize = 32;

/// Where a sidecar runs.
pub struct SidecarLocation {
    pub host: String,
    pub address: String,
}

struct Reporter {
    server: Rc<RespServer>,
    id: SidecarId,
    /// Set while the metaserver has all own counts, except the unreported ones.
    registration: Option<u64>,
    has_grant: bool,
    /// The metaserver may have a list of unreachable servers from this sidecar.
    has_reported_unreachable: bool,
    /// The channel database that the metaserver has, under this registration.
    reported_channels: Option<(u64, Database)>,
    /// The time of the previous report, and its numbers of commands and errors.
    previous: (Time, u64, u64),
    profiler: Profiler,
}

impl SharedSidecar {
    /// Starts to report the default user. Call it before `set_users`.
    pub async fn register(&self, location: SidecarLocation, identity: UserIdentity) {
        self.location.get_or_init(|| location);
        self.default_user.identity.get_or_init(|| identity);
        self.default_user.is_starting.store(true, Relaxed);
        self.start_reports(self.default_user.clone()).await;
    }

    /// Removes this sidecar from the cluster's status, if the metaserver answers soon.
    pub async fn deregister(&self) {
        let users = self.all_users();
        users.iter().for_each(|user| user.advance_to(UserPhase::Ending));
        let ended = join_all(users.iter().map(|user| user.until(UserPhase::Ended)));
        drop(timeout(REQUEST_TIMEOUT / 4, ended).await);
    }

    pub(super) async fn start_reports(&self, user: Arc<SharedUser>) {
        let start = move |default: &Rc<RespServer>| match default.for_user(&user) {
            Ok(server) => drop(spawn_local(run(server))),
            Err(cause) => {
                tracing::warn!(user = user.name, "cannot connect to the cluster: {cause}");
                user.advance_to(UserPhase::Running);
            }
        };
        self.threads.post(0, start).await;
    }
}

async fn run(server: Rc<RespServer>) {
    let id = SidecarId(random_number());
    if Arc::ptr_eq(&server.user, &server.shared.default_user) {
        server.shared.report_id.get_or_init(|| id);
    }
    let (previous, profiler) = ((clock::now(), 0, 0), Profiler::new(server.clone()));
    let mut reporter = Reporter {
        server: server.clone(),
        id,
        registration: None,
        has_grant: false,
        has_reported_unreachable: false,
        reported_channels: None,
        previous,
        profiler,
    };
    tokio::select! {
        biased;
        () = server.user.until(UserPhase::Ending) => {}
        _ = join(reporter.run(), follow_subscribers(&server, id)) => {}
    }
    ask(&server.cluster.client, SidecarRequest::Leave { id }, REQUEST_TIMEOUT).await;
    server.user.advance_to(UserPhase::Ended);
}

/// `None` if the metaserver refuses or does not answer.
pub(super) async fn ask(
    client: &Client,
    request: SidecarRequest,
    timeout: Duration,
) -> Option<ClusterAnswer> {
    let answer = client.request(ClusterRequest::Sidecar(request), timeout).await;
    answer.ok().filter(|answer| !matches!(answer, ClusterAnswer::Refused(_)))
}

impl Reporter {
    async fn run(&mut self) {
        let server = self.server.clone();
        let subscribers = &server.cluster.user().subscribers;
        loop {
            let started = clock::now();
            self.report().await;
            // Until the permissions are known, a report always waits for the metaserver.
            let next =
                started + if self.has_grant { SIDECAR_REPORT_INTERVAL } else { RETRY_INTERVAL };
            server.user.advance_to(UserPhase::Running);
            self.report_channel_database().await;
            if Arc::ptr_eq(&server.user, &server.shared.default_user) {
                self.report_unreachable().await;
            }
            while clock::now() < next {
                if !self.send_counts().await {
                    drop(
                        timeout(next.since(clock::now()).into(), subscribers.changed.notified())
                            .await,
                    );
                } else {
                    sleep(EXCHANGE_PAUSE).await;
                }
            }
        }
    }

    async fn report(&mut self) {
        let report = Box::new(self.measure().await);
        let profile = Box::new(self.profiler.profile().await);
        let request = SidecarRequest::Report { id: self.id, report, profile };
        let (user, answer) = (
            self.server.cluster.user(),
            ask(&self.server.cluster.client, request, REQUEST_TIMEOUT).await,
        );
        let mut wanted = Profiling::Off;
        if let Some(ClusterAnswer::Sidecar(answer)) = answer
            && let SidecarAnswer::Reported { registration, client, grant, profiling } = *answer
        {
            let (restriction, channels) = (user.restriction(), user.channel_database());
            user.on_grant(client, grant);
            self.has_grant = true;
            if channels != user.channel_database() {
                // Their subscriptions would get no more messages.
                self.server
                    .call_all(|server| {
                        let all = server.registry.all().into_iter();
                        all.filter(|client| client.activity.get().is_subscriber())
                            .for_each(|client| server.registry.kill(&client));
                    })
                    .await;
            }
            // The metaserver has dropped the counts that the earlier permissions did not cover.
            let is_forgotten = match self.registration.replace(registration) {
                Some(_) if planted(Mutant::SubscribersNotResent) => false,
                previous => previous != Some(registration),
            };
            if is_forgotten || restriction != user.restriction() {
                user.subscribers.start_reporting();
            }
            wanted = profiling;
        }
        self.profiler.set(wanted);
    }

    async fn report_channel_database(&mut self) {
        let (client, id) = (&self.server.cluster.client, self.id);
        let database = self.server.cluster.user().channel_database();
        let current = self.registration.map(|registration| (registration, database));
        if current.is_some() && current != self.reported_channels {
            let request = ClusterRequest::Sidecar(SidecarRequest::ChannelDatabase { id, database });
            // An older metaserver refuses it, and is not asked again.
            match client.request(request, REQUEST_TIMEOUT).await {
                Ok(ClusterAnswer::Refused(ClusterRefusal::Busy)) | Err(_) => {}
                Ok(_) => self.reported_channels = current,
            }
        }
    }

    /// Repeats the list unless it is empty, because a new metaserver does not have it.
    async fn report_unreachable(&mut self) {
        let workers = self.server.shared.unreachable_workers();
        let is_empty = workers.is_empty();
        if !is_empty || self.has_reported_unreachable {
            let request = SidecarRequest::Unreachable { id: self.id, workers };
            let answer = self
                .server
                .cluster
                .client
                .request(ClusterRequest::Sidecar(request), REQUEST_TIMEOUT);
            let is_answered = answer.await.is_ok();
            self.has_reported_unreachable = !(is_empty && is_answered);
        }
    }

    async fn measure(&mut self) -> SidecarReport {
        let RespServer { shared, user, .. } = &*self.server;
        let counts = self.server.call_all(|server| {
            let counters = server.counters();
            [server.registry.len() as u64, counters.commands, counters.error_replies]
        });
        let sum = |sum: [u64; 3], more: [u64; 3]| std::array::from_fn(|it| sum[it] + more[it]);
        let [connections, commands, errors] = counts.await.into_iter().fold([0; 3], sum);
        let now = clock::now();
        let before = std::mem::replace(&mut self.previous, (now, commands, errors));
        let elapsed_ms = now.since(before.0).max(SIDECAR_REPORT_INTERVAL).as_millis();
        let location = shared.location.get();
        SidecarReport {
            host: location.map(|it| it.host.clone()).unwrap_or_default(),
            address: location.map(|it| it.address.clone()).unwrap_or_default(),
            user: user.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime: now.since(shared.since),
            connections,
            commands_per_second: commands.saturating_sub(before.1) * 1_000 / elapsed_ms,
            errors_per_minute: errors.saturating_sub(before.2) * 60_000 / elapsed_ms,
            errors,
            certificate: user.identity.get().and_then(|identity| (identity.certificate)()),
        }
    }

    /// Returns false if there was nothing to send.
    async fn send_counts(&mut self) -> bool {
        let (client, user) = (&self.server.cluster.client, self.server.cluster.user());
        let is_accepted = send_counts(client, user, self.id).await;
        if is_accepted == Some(false) {
            self.registration = None;
            forget_counts(client, user, self.id).await;
        }
        is_accepted.is_some()
    }
}

/// Returns whether the metaserver has accepted the counts, or `None` if none has changed.
pub(super) async fn send_counts(client: &Client, user: &UserState, id: SidecarId) -> Option<bool> {
    let (mut counts, mut bytes) = (Vec::new(), 0);
    while bytes < COUNTS_BYTES_MAX
        && let Some((kind, name, count)) = user.subscribers.pop_unreported()
    {
        bytes += COUNT_BYTES + name.len();
        counts.push(SubscriberCount {
            kind,
            name: user.channel_database().key_prefix(&name),
            count,
        });
    }
    if counts.is_empty() {
        return None;
    }
    Some(ask(client, SidecarRequest::Subscribers { id, counts }, REQUEST_TIMEOUT).await.is_some())
}

/// Remembering the ended subscriptions of a whole outage would take unbounded memory. The
/// metaserver forgets all counts instead, and gets the current ones after the next report.
pub(super) async fn forget_counts(client: &Client, user: &UserState, id: SidecarId) {
    user.subscribers.stop_reporting();
    while ask(client, SidecarRequest::Leave { id }, REQUEST_TIMEOUT).await.is_none() {
        sleep(REQUEST_TIMEOUT).await;
    }
}

async fn follow_subscribers(server: &RespServer, id: SidecarId) {
    let (user, mut after) = (server.cluster.user(), SubscribersCursor::default());
    server.user.until(UserPhase::Running).await;
    let mut database = user.channel_database();
    loop {
        let request = SidecarRequest::AwaitSubscribers { id, after };
        let answer = ask(
            &server.cluster.client,
            request,
            Duration::from(SUBSCRIBER_POLL_TIME) + REQUEST_TIMEOUT,
        )
        .await;
        let Some(ClusterAnswer::Sidecar(answer)) = answer else {
            sleep(RETRY_INTERVAL.into()).await;
            continue;
        };
        if std::mem::replace(&mut database, user.channel_database()) != database {
            after = SubscribersCursor::default();
        } else if let SidecarAnswer::Subscribers { counts, through } = *answer {
            let own_database = |SubscriberCount { kind, name, count }| {
                let (database, channel) = Database::split(&name);
                (database == user.channel_database())
                    .then(|| (kind, name.slice_ref(channel), count))
            };
            let counts = Vec::from_iter(counts.into_iter().filter_map(own_database));
            user.subscribers.set_others(&counts, through.generation != after.generation);
            after = through;
        }
        sleep(EXCHANGE_PAUSE).await;
    }
}
