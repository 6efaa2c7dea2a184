//! Shares the table of Redis sidecars among the metaserver's threads (rule 73), and adds what needs
//! a runtime: long polls, and the console's tokens (`profiles.rs`).

mod profiles;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::Value;
use tandem_metaserver::sidecars::{SIDECARS_MAX, SidecarCaller, SidecarTable};
use tandem_os::clock;
use tandem_protocol::identity::{Identity, IdentityRole};
use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{
    ChannelMismatch, ClusterAnswer, ClusterRefusal, NamespaceActivity, Revocations,
    SUBSCRIBER_POLL_TIME, SidecarRequest, SidecarStatus, UnreachableServer,
};
use tandem_protocol::settings::{ConnectionLogins, NamespaceDirectory, VersionedSettings};
use tandem_protocol::status::{ServerState, Status};
use tandem_protocol::time::{Span, Time};
use tokio::sync::{Notify, Semaphore};

use self::profiles::ConsoleViewers;

/// Sidecars profile for this long after a viewer's last request.
const PROFILE_TIME: Span = Span::from_millis(30_000);

const BUSY: ClusterAnswer = ClusterAnswer::Refused(ClusterRefusal::Busy);

/// Clones share the state.
#[derive(Clone)]
pub struct SidecarRegistry(Arc<SharedRegistry>);

struct SharedRegistry {
    state: Mutex<RegistryState>,
    subscribers_changed: Notify,
    polls: Semaphore,
}

struct RegistryState {
    table: SidecarTable,
    viewers: ConsoleViewers,
    namespaces: Arc<NamespaceDirectory>,
    /// A change ends all tokens. `None` until the cluster settings are known.
    revocations: Option<Revocations>,
}

impl Default for SidecarRegistry {
    fn default() -> SidecarRegistry {
        let random = super::random_bytes().map_or_else(|_| clock::now().0, u64::from_le_bytes);
        let table = SidecarTable::new(random);
        let state = RegistryState {
            table,
            viewers: ConsoleViewers::default(),
            namespaces: Arc::default(),
            revocations: None,
        };
        SidecarRegistry(Arc::new(SharedRegistry {
            state: Mutex::new(state),
            subscribers_changed: Notify::new(),
            polls: Semaphore::new(2 * SIDECARS_MAX),
        }))
    }
}

impl SidecarRegistry {
    /// Also wakes the long polls if the subscribers change.
    fn with<T>(&self, work: impl FnOnce(&mut RegistryState, Time) -> T) -> T {
        let mut state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        let (now, before) = (clock::now(), state.table.cursor());
        state.table.on_time(now);
        let result = work(&mut state, now);
        if state.table.cursor() != before {
            self.0.subscribers_changed.notify_waiters();
        }
        result
    }

    pub fn on_settings(&self, current: &VersionedSettings, namespaces: Arc<NamespaceDirectory>) {
        self.with(|state, _| {
            state.table.on_access(&current.settings.access);
            state.namespaces = namespaces;
            let before = state.revocations.replace(current.revocations.clone());
            if before.is_some_and(|revocations| revocations != current.revocations) {
                state.viewers = ConsoleViewers::default();
            }
        });
    }

    pub async fn answer(
        &self,
        identity: &Identity,
        logins: Arc<ConnectionLogins>,
        request: SidecarRequest,
    ) -> ClusterAnswer {
        let (role, client) = match identity.role {
            IdentityRole::Client => ("client", Some(identity.id.clone())),
            IdentityRole::Admin => ("admin", None),
            _ => return ClusterAnswer::Refused(ClusterRefusal::NotAdministrator),
        };
        let caller = SidecarCaller { holder: Revocations::holder(role, &identity.id), client };
        match request {
            SidecarRequest::ConsoleToken => {
                let token = self.with(|state, now| state.viewers.issue(now, caller));
                return token.map_or(BUSY, |token| ClusterAnswer::Sidecar(Box::new(token)));
            }
            SidecarRequest::AwaitSubscribers { after, .. } => {
                let Ok(_permit) = self.0.polls.try_acquire() else { return BUSY };
                let changed = self.0.subscribers_changed.notified();
                if self.with(|state, _| state.table.cursor()) == after {
                    let _ = tokio::time::timeout(SUBSCRIBER_POLL_TIME.into(), changed).await;
                }
            }
            _ => {}
        }
        self.with(|RegistryState { table, namespaces, .. }, now| {
            table.answer(now, &caller, request, |prefix| logins.check(namespaces, prefix).is_ok())
        })
    }

    /// Sorted by host and address.
    pub fn status(&self) -> Vec<SidecarStatus> {
        let mut all = self.with(|state, _| {
            Vec::from_iter(state.table.sidecars().map(|(holder, sidecar)| SidecarStatus {
                identity: holder.to_owned(),
                report: sidecar.total_report(),
                is_silent: sidecar.is_silent(),
            }))
        });
        all.sort_by_cached_key(|SidecarStatus { report, .. }| {
            (report.host.clone(), report.address.clone(), report.user.clone())
        });
        all
    }

    /// Omits the servers that are not up, because their failure is reported already.
    pub fn unreachable_servers(&self, status: &Status) -> Vec<UnreachableServer> {
        let is_up = |id| status.servers.iter().any(|it| it.id == id && it.state == ServerState::Up);
        let mut all = self.with(|state, _| state.table.unreachable_servers());
        all.retain(|unreachable| is_up(unreachable.worker.server));
        all
    }

    pub fn namespace_activity(&self) -> BTreeMap<NamespacePrefix, NamespaceActivity> {
        self.with(|state, _| state.table.namespace_activity())
    }

    pub fn channel_mismatches(&self) -> Vec<ChannelMismatch> {
        self.with(|state, _| state.table.channel_mismatches())
    }

    /// The content of `/console/keys.json`. `None` if the token is not valid.
    pub fn profile_json(&self, token: &str) -> Option<Value> {
        self.with(|RegistryState { table, viewers, namespaces, .. }, now| {
            let viewer = viewers.holder_of(now, token)?;
            let grant = table.grant_of(viewer)?;
            table.profile_until(now + PROFILE_TIME);
            Some(profiles::json(viewer, grant.as_ref(), table, namespaces.namespaces()))
        })
    }
}
