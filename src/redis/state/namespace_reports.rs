//! Reports the activity of all namespaces in one request, and exchanges their subscriber counts
//! (rule 73). An idle namespace causes no request.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tandem_client::Client;
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::{Keyspace, NamespacePrefix};
use tandem_protocol::message::{
    ClusterAnswer, NamespaceActivity, PROFILE_ITEMS_MAX, Profiling, SIDECAR_REPORT_INTERVAL,
    SUBSCRIBER_POLL_TIME, SidecarAnswer, SidecarId, SidecarProfile, SidecarRequest,
    SubscriberCount, SubscribersCursor,
};
use tokio::time::sleep;

use super::RespServer;
use super::namespaces::NamespaceTable;
use super::profile::Profiler;
use super::reports::{
    EXCHANGE_PAUSE, REQUEST_TIMEOUT, RETRY_INTERVAL, ask, forget_counts, send_counts,
};
use super::shared::SharedSidecar;
use super::users::{SharedUser, UserPhase};

/// Namespaces that are added within this time restart the poll for subscribers only once.
const RESTART_PAUSE: Duration = Duration::from_millis(100);

/// The connections, and the totals of commands, errors and slow commands.
type ActivityCounts = BTreeMap<NamespacePrefix, [u64; 4]>;

pub(super) async fn run(
    default: &RespServer,
    table: &NamespaceTable,
    client: &Client,
    id: SidecarId,
) {
    join(report(default, table, client, id), follow_subscribers(table, client, id)).await;
}

async fn count(shared: &SharedSidecar) -> ActivityCounts {
    let of_thread = |default: &Rc<RespServer>| {
        Vec::from_iter(default.others.borrow().iter().filter_map(|server| {
            let Keyspace::Namespace(prefix) = server.user.keyspace() else { return None };
            let (connections, it) = (server.registry.len() as u64, &server.stats.borrow().counters);
            Some((prefix, [connections, it.commands, it.error_replies, it.slow_commands]))
        }))
    };
    let mut sums = ActivityCounts::new();
    for (prefix, counts) in shared.threads.call_all(of_thread).await.into_iter().flatten() {
        let sum = sums.entry(prefix).or_default();
        *sum = std::array::from_fn(|index| sum[index] + counts[index]);
    }
    sums
}

async fn report(default: &RespServer, table: &NamespaceTable, client: &Client, id: SidecarId) {
    let (mut previous, mut counted_at) = (ActivityCounts::new(), clock::now());
    let (mut known_registration, mut profilers) = (None, NamespaceProfilers::default());
    loop {
        let (counts, now) = (count(&default.shared).await, clock::now());
        let elapsed = now.since(std::mem::replace(&mut counted_at, now));
        let elapsed_ms = elapsed.max(SIDECAR_REPORT_INTERVAL).as_millis();
        let activity = counts.iter().filter_map(|(prefix, counts)| {
            let before = previous.get(prefix).copied().unwrap_or_default();
            let rate = |it: usize, ms| counts[it].saturating_sub(before[it]) * ms / elapsed_ms;
            let activity = NamespaceActivity {
                connections: counts[0],
                commands_per_second: rate(1, 1_000),
                errors_per_minute: rate(2, 60_000),
                slow_commands_per_minute: rate(3, 60_000),
            };
            (activity != NamespaceActivity::default()).then_some((*prefix, activity))
        });
        let activity = Vec::from_iter(activity);
        let profiles = Box::pin(profilers.profile(default, table, &activity)).await;
        let request = SidecarRequest::Namespaces { id, activity, profiles };
        profilers.wanted = Profiling::Off;
        previous = counts;
        if let Some(ClusterAnswer::Sidecar(answer)) = ask(client, request, REQUEST_TIMEOUT).await
            && let SidecarAnswer::Namespaces { registration, profiling, sizes } = *answer
        {
            profilers.wanted = profiling;
            let users = table.users();
            for (user, size) in sizes.iter().filter_map(|(it, size)| Some((users.get(it)?, *size)))
            {
                *user.execution.user.namespace_size.lock() = size;
            }
            if known_registration.replace(registration) != Some(registration) {
                users.values().for_each(|user| user.execution.user.subscribers.start_reporting());
            }
        }
        sleep(SIDECAR_REPORT_INTERVAL.into()).await;
    }
}

/// Profiles the busiest namespaces while the console is open.
#[derive(Default)]
struct NamespaceProfilers {
    wanted: Profiling,
    running: BTreeMap<NamespacePrefix, Profiler>,
}

impl NamespaceProfilers {
    async fn profile(
        &mut self,
        default: &RespServer,
        table: &NamespaceTable,
        activity: &[(NamespacePrefix, NamespaceActivity)],
    ) -> Vec<(NamespacePrefix, SidecarProfile)> {
        let mut busiest = Vec::from_iter(activity.iter().filter(|_| self.wanted != Profiling::Off));
        busiest
            .sort_by_key(|(_, it)| Reverse((it.slow_commands_per_minute, it.commands_per_second)));
        let mut previous = std::mem::take(&mut self.running);
        for (prefix, _) in busiest.into_iter().take(PROFILE_ITEMS_MAX) {
            let start = || Some(Profiler::new(default.for_user(table.users().get(prefix)?).ok()?));
            if let Some(mut profiler) = previous.remove(prefix).or_else(start) {
                profiler.set(self.wanted);
                self.running.insert(*prefix, profiler);
            }
        }
        previous.values_mut().for_each(|profiler| profiler.set(Profiling::Off));
        let (prefixes, profilers): (Vec<_>, Vec<_>) = self.running.iter_mut().unzip();
        let profiles = join_all(profilers.into_iter().map(Profiler::profile)).await;
        prefixes.into_iter().copied().zip(profiles).collect()
    }
}

/// Sends the changes of one namespace's subscribers, until the namespace is removed.
pub(super) async fn send_subscribers(client: Client, user: Arc<SharedUser>, id: SidecarId) {
    let state = &user.execution.user;
    state.subscribers.start_reporting();
    let mut has_sent = false;
    let send = async {
        loop {
            match Box::pin(send_counts(&client, state, id)).await {
                None => state.subscribers.changed.notified().await,
                Some(is_accepted) => {
                    has_sent = true;
                    if !is_accepted {
                        Box::pin(forget_counts(&client, state, id)).await;
                    }
                    sleep(EXCHANGE_PAUSE).await;
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = user.until(UserPhase::Ending) => {}
        () = send => {}
    }
    // The metaserver no longer accepts this namespace's counts, not even zeros.
    if has_sent {
        Box::pin(forget_counts(&client, state, id)).await;
    }
}

async fn follow_subscribers(table: &NamespaceTable, client: &Client, id: SidecarId) {
    let mut after = SubscribersCursor::default();
    loop {
        let request = SidecarRequest::AwaitSubscribers { id, after };
        let poll = ask(client, request, Duration::from(SUBSCRIBER_POLL_TIME) + REQUEST_TIMEOUT);
        let answer = tokio::select! {
            biased;
            // The earlier answers have left out the subscribers of the new namespace.
            () = table.added.notified() => {
                after = SubscribersCursor::default();
                sleep(RESTART_PAUSE).await;
                continue;
            }
            answer = poll => answer,
        };
        let Some(ClusterAnswer::Sidecar(answer)) = answer else {
            sleep(RETRY_INTERVAL.into()).await;
            continue;
        };
        if let SidecarAnswer::Subscribers { counts, through } = *answer {
            let mut by_keyspace = BTreeMap::<_, Vec<_>>::new();
            for SubscriberCount { kind, name, count } in counts {
                let (database, channel) = Database::split(&name);
                let own = by_keyspace.entry(database.keyspace()).or_default();
                own.push((kind, name.slice_ref(channel), count));
            }
            let is_complete = through.generation != after.generation;
            for user in table.users().values() {
                let counts = by_keyspace.remove(&user.keyspace()).unwrap_or_default();
                if is_complete || !counts.is_empty() {
                    user.execution.user.subscribers.set_others(&counts, is_complete);
                }
            }
            after = through;
        }
        sleep(EXCHANGE_PAUSE).await;
    }
}
