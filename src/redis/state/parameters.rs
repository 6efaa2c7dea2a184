//! Puts the parameters of `CONFIG SET` into effect. Those of a namespace are stored in the cluster,
//! so that all sidecars agree (rule 84).

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, NamespaceAnswer, NamespaceRequest};
use tandem_protocol::settings::ConfigParameters;

use super::RespServer;
use super::users::SharedUser;
use crate::pubsub::NotificationClasses;
use crate::resp::reply::RespReply;

pub const IDLE_TIMEOUT: &str = "timeout";
pub const KEEPALIVE: &str = "tcp-keepalive";
pub const NOTIFICATIONS: &str = "notify-keyspace-events";
pub const SLOWLOG_THRESHOLD: &str = "slowlog-log-slower-than";
pub const SLOWLOG_LENGTH: &str = "slowlog-max-len";
pub const TRACKED_KEYS: &str = "tracking-table-max-keys";

/// The initial `tcp-keepalive`. Redis has 300, but a dead client that is blocked takes an element
/// as long as its connection exists.
pub const DEFAULT_KEEPALIVE_SECONDS: u32 = 15;

pub const SLOWLOG_LENGTH_MAX: usize = 65_536;

/// Each change is a version of the cluster settings, so a namespace makes only 20 per second.
const CHANGE_INTERVAL: Duration = Duration::from_millis(50);

/// How long a command that changes nothing here waits for the metaserver.
const REPETITION_TIMEOUT: Duration = Duration::from_secs(1);

/// The parameters that a user has set.
#[derive(Default)]
pub struct AssignedParameters {
    pub values: ConfigParameters,
    /// In a namespace: the version of the cluster settings that they are from.
    version: u64,
}

impl SharedUser {
    /// Adds values from this version of the cluster settings, unless a later one is known. Returns
    /// whether any has changed.
    pub fn assign(&self, values: ConfigParameters, version: u64) -> bool {
        // The lock also makes the assignments atomic for `CONFIG` on other threads.
        let mut assigned = self.parameters.lock();
        if version < assigned.version {
            return false;
        }
        assigned.version = version;
        let mut is_changed = false;
        for (name, value) in values {
            self.put_into_effect(&name, &value);
            is_changed |= assigned.values.get(&name) != Some(&value);
            assigned.values.insert(name, value);
        }
        is_changed
    }

    /// Ignores an invalid value, which only a later version can have stored.
    fn put_into_effect(&self, name: &str, value: &str) -> Option<()> {
        match name {
            NOTIFICATIONS => {
                let classes = NotificationClasses::parse(value.as_bytes())?;
                *self.pubsub.notification_classes.lock() = classes;
            }
            IDLE_TIMEOUT => self.idle_timeout_seconds.store(value.parse().ok()?, Relaxed),
            KEEPALIVE => self.keepalive_seconds.store(value.parse().ok()?, Relaxed),
            SLOWLOG_THRESHOLD => self.slowlog.threshold.store(value.parse().ok()?, Relaxed),
            SLOWLOG_LENGTH => {
                self.slowlog.set_length_max(SLOWLOG_LENGTH_MAX.min(value.parse().ok()?));
            }
            TRACKED_KEYS => self.pubsub.tracked_keys_max.store(value.parse().ok()?, Relaxed),
            _ => {}
        }
        Some(())
    }
}

impl RespServer {
    pub(crate) fn on_parameters_changed(&self) {
        self.pubsub.limit_tracked_keys();
        if self.user.idle_timeout_seconds.load(Relaxed) > 0 {
            self.registry.all().iter().for_each(|client| client.reader.wake());
        }
    }

    /// Sets valid parameters. `is_repetition` means that this sidecar has these values already.
    ///
    /// # Errors
    /// The metaserver has not stored the parameters of a namespace.
    pub(crate) async fn set_parameters(
        &self,
        parameters: ConfigParameters,
        is_repetition: bool,
    ) -> Result<(), RespReply> {
        let Keyspace::Namespace(prefix) = self.user.keyspace() else {
            self.user.assign(parameters, 0);
            return Ok(());
        };
        // Another sidecar may just have set other values, so a repetition is sent too.
        let timeout = if is_repetition { REPETITION_TIMEOUT } else { self.cluster.options.timeout };
        let request =
            ClusterRequest::Namespaces(NamespaceRequest::Configure { prefix, parameters });
        let store = async {
            let _turn = self.user.configuring.lock().await;
            loop {
                let answer = self.cluster.client.request(request.clone(), timeout).await;
                if let Ok(ClusterAnswer::Namespaces(answer)) = answer
                    && let NamespaceAnswer::Configured { version, parameters } = *answer
                {
                    if self.user.assign(parameters, version) {
                        tokio::time::sleep(CHANGE_INTERVAL).await;
                    }
                    return;
                }
                tokio::time::sleep(CHANGE_INTERVAL).await;
            }
        };
        match tokio::time::timeout(timeout, store).await {
            Err(_) if !is_repetition => Err(RespReply::error(
                "ERR CONFIG SET failed: the metaserver has not confirmed the change; retry",
            )),
            _ => Ok(()),
        }
    }
}
