//! The Redis sidecars of the cluster, as they report themselves (rule 73).
//!
//! This state is only in memory, and no decision depends on it. After a failover, the sidecars
//! report again. Whatever names a key or a channel is filtered by `[access]`.
//!
//! | File | Purpose |
//! |---|---|
//! | `subscribers.rs` | the subscriber counts of all sidecars, and their changes |
//! | `profiles.rs` | the console's tokens, and the keys and commands that a viewer may see |

mod profiles;
mod subscribers;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::Value;
use tandem_os::clock;
use tandem_protocol::identity::{Identity, IdentityRole};
use tandem_protocol::message::{
    Access, ClusterAnswer, ClusterRefusal, Grant, Profiling, Revocations, SUBSCRIBER_POLL_TIME,
    SidecarAnswer, SidecarId, SidecarProfile, SidecarReport, SidecarRequest, SidecarStatus,
    SubscribersCursor,
};
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::time::{Span, Time};
use tokio::sync::{Notify, Semaphore};

use self::profiles::ConsoleViewers;
use self::subscribers::{OwnSubscribers, SubscriberTable};

/// After this silence, a sidecar's subscribers no longer count. After the second, it is forgotten.
const SILENCE_MAX: Span = Span::from_millis(7_000);
const FORGET_AFTER: Span = Span::from_millis(60_000);
const SWEEP_INTERVAL: Span = Span::from_millis(500);

const SIDECARS_MAX: usize = 10_000;
const LABEL_CHARS_MAX: usize = 128;

const BUSY: ClusterAnswer = ClusterAnswer::Refused(ClusterRefusal::Busy);

/// Clones share the state.
#[derive(Clone)]
pub struct SidecarRegistry(Arc<SharedRegistry>);

struct SharedRegistry {
    state: Mutex<RegistryState>,
    subscribers_changed: Notify,
    polls: Semaphore,
}

#[derive(Default)]
struct RegistryState {
    /// `None` until the cluster settings are known.
    rules: Option<(Access, Revocations)>,
    /// By the holder of the certificate, so that no client can report for another.
    sidecars: BTreeMap<(String, SidecarId), Sidecar>,
    subscribers: SubscriberTable,
    viewers: ConsoleViewers,
    swept_at: Time,
}

struct Sidecar {
    report: SidecarReport,
    profile: SidecarProfile,
    reported_at: Time,
    /// `None` once the sidecar is silent.
    registration: Option<u64>,
    subscribers: OwnSubscribers,
}

/// A client or an administrator.
#[derive(Clone)]
struct Caller {
    holder: String,
    /// `None` for an administrator.
    client: Option<String>,
}

fn random_number() -> u64 {
    super::random_bytes().map_or_else(|_| clock::now().0, u64::from_le_bytes)
}

impl Default for SidecarRegistry {
    fn default() -> SidecarRegistry {
        let (state, subscribers_changed) = Default::default();
        let polls = Semaphore::new(2 * SIDECARS_MAX);
        SidecarRegistry(Arc::new(SharedRegistry { state, subscribers_changed, polls }))
    }
}

impl SidecarRegistry {
    /// Also wakes the long polls if the subscribers change.
    fn with<T>(&self, work: impl FnOnce(&mut RegistryState, Time) -> T) -> T {
        let mut state: MutexGuard<'_, _> =
            self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        let (now, before) = (clock::now(), state.subscribers.cursor());
        state.sweep(now);
        let result = work(&mut state, now);
        if state.subscribers.cursor() != before {
            self.0.subscribers_changed.notify_waiters();
        }
        result
    }

    pub fn on_settings(&self, current: &VersionedSettings) {
        self.with(|state, _| {
            let rules = (current.settings.access.clone(), current.revocations.clone());
            let before = state.rules.replace(rules);
            if before.as_ref().is_none_or(|(access, _)| *access != current.settings.access) {
                state.subscribers.start_generation();
            }
            if before.is_some_and(|(_, revocations)| revocations != current.revocations) {
                state.viewers = ConsoleViewers::default();
            }
        });
    }

    pub async fn answer(&self, identity: &Identity, request: SidecarRequest) -> ClusterAnswer {
        let caller = match identity.role {
            IdentityRole::Client => Caller {
                holder: Revocations::holder("client", &identity.id),
                client: Some(identity.id.clone()),
            },
            IdentityRole::Admin => {
                Caller { holder: Revocations::holder("admin", &identity.id), client: None }
            }
            _ => return ClusterAnswer::Refused(ClusterRefusal::NotAdministrator),
        };
        let Some(grant) = self.with(|state, _| state.grant_of(&caller)) else { return BUSY };
        let answer = match request {
            SidecarRequest::Report { id, report, profile } => self
                .with(|state, now| state.on_report(now, (&caller, grant), id, *report, *profile)),
            SidecarRequest::Subscribers { id, mut counts } => {
                counts.retain(|count| subscribers::is_readable(count, grant.as_ref()));
                self.with(|RegistryState { sidecars, subscribers, .. }, _| {
                    if let Some(sidecar) = sidecars.get_mut(&(caller.holder, id)) {
                        subscribers.update(&mut sidecar.subscribers, counts);
                    }
                });
                return ClusterAnswer::Noted;
            }
            SidecarRequest::AwaitSubscribers { id, after } => self.poll(&caller, id, after).await,
            SidecarRequest::Leave { id } => {
                self.with(|state, _| {
                    if let Some(mut sidecar) = state.sidecars.remove(&(caller.holder, id)) {
                        state.subscribers.remove_all(&mut sidecar.subscribers);
                    }
                });
                return ClusterAnswer::Noted;
            }
            SidecarRequest::ConsoleToken => {
                self.with(|state, now| state.viewers.issue(now, caller))
            }
        };
        answer.map_or(BUSY, |answer| ClusterAnswer::Sidecar(Box::new(answer)))
    }

    async fn poll(
        &self,
        caller: &Caller,
        id: SidecarId,
        after: SubscribersCursor,
    ) -> Option<SidecarAnswer> {
        let _permit = self.0.polls.try_acquire().ok()?;
        let changed = self.0.subscribers_changed.notified();
        if self.with(|state, _| state.subscribers.cursor()) == after {
            let _ = tokio::time::timeout(SUBSCRIBER_POLL_TIME.into(), changed).await;
        }
        self.with(|state, _| {
            let own = state.sidecars.get(&(caller.holder.clone(), id)).map(|it| &it.subscribers);
            Some(state.subscribers.changes(after, own, state.grant_of(caller)?.as_ref()))
        })
    }

    /// Sorted by host and address.
    pub fn status(&self) -> Vec<SidecarStatus> {
        let mut all = self.with(|state, _| {
            Vec::from_iter(state.sidecars.iter().map(|((holder, _), sidecar)| SidecarStatus {
                identity: holder.clone(),
                report: sidecar.report.clone(),
                is_silent: sidecar.registration.is_none(),
            }))
        });
        all.sort_by_cached_key(|SidecarStatus { report, .. }| {
            (report.host.clone(), report.address.clone(), report.user.clone())
        });
        all
    }

    /// The content of `/console/keys.json`. `None` if the token is not valid.
    pub fn profile_json(&self, token: &str) -> Option<Value> {
        self.with(|state, now| {
            let viewer = state.viewers.admit(now, token)?;
            let grant = state.grant_of(&viewer)?;
            let sidecars = state.sidecars.iter().map(|((holder, _), sidecar)| (&**holder, sidecar));
            Some(profiles::json(&viewer.holder, grant.as_ref(), sidecars.collect()))
        })
    }
}

impl RegistryState {
    /// `None` until the settings are known, and `Some(None)` for an unrestricted caller.
    fn grant_of(&self, caller: &Caller) -> Option<Option<Grant>> {
        let (access, _) = self.rules.as_ref()?;
        Some(caller.client.as_ref().and_then(|client| access.of(client)))
    }

    fn on_report(
        &mut self,
        now: Time,
        (caller, grant): (&Caller, Option<Grant>),
        id: SidecarId,
        mut report: SidecarReport,
        profile: SidecarProfile,
    ) -> Option<SidecarAnswer> {
        let key = (caller.holder.clone(), id);
        let known = self.sidecars.remove(&key);
        if self.sidecars.len() >= SIDECARS_MAX {
            return None;
        }
        let SidecarReport { host, address, user, version, .. } = &mut report;
        for label in [host, address, user, version] {
            *label = label.chars().take(LABEL_CHARS_MAX).collect();
        }
        let is_same = |other: &SidecarReport| {
            (&other.host, &other.address, &other.user)
                == (&report.host, &report.address, &report.user)
        };
        // A restarted sidecar replaces its previous process, once that is silent.
        let of_caller = (key.0.clone(), SidecarId(0))..=(key.0.clone(), SidecarId(u64::MAX));
        let replaced = |_: &_, it: &mut Sidecar| it.registration.is_none() && is_same(&it.report);
        self.sidecars.extract_if(of_caller.clone(), replaced).for_each(drop);

        let registration =
            known.as_ref().and_then(|it| it.registration).unwrap_or_else(random_number);
        let sidecar = Sidecar {
            report,
            profile: profiles::checked(profile, grant.as_ref()),
            reported_at: now,
            registration: Some(registration),
            subscribers: known.map(|sidecar| sidecar.subscribers).unwrap_or_default(),
        };
        self.sidecars.insert(key.clone(), sidecar);
        let mut reporting =
            self.sidecars.range(of_caller).filter(|(_, it)| it.registration.is_some());
        let profiling = match self.viewers.are_watching(now) {
            false => Profiling::Off,
            true if reporting.next().is_some_and(|(first, _)| *first == key) => {
                Profiling::CommandsAndKeys
            }
            true => Profiling::Commands,
        };
        let client = caller.client.clone().unwrap_or_default();
        Some(SidecarAnswer::Reported { registration, client, grant, profiling })
    }

    fn sweep(&mut self, now: Time) {
        if now.since(self.swept_at) < SWEEP_INTERVAL {
            return;
        }
        self.swept_at = now;
        self.sidecars.retain(|_, sidecar| {
            let silence = now.since(sidecar.reported_at);
            if silence >= SILENCE_MAX {
                sidecar.registration = None;
                sidecar.profile = SidecarProfile::default();
                self.subscribers.remove_all(&mut sidecar.subscribers);
            }
            silence < FORGET_AFTER
        });
    }
}
