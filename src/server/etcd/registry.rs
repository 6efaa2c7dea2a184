//! The registry of running standbys, for monitoring. The election
//! does not depend on it.
//!
//! A standby keeps the key `PREFIX/CLUSTER/rows/255.ID` under a lease, with its value in an
//! `envelope`. So a registered standby is a process that runs and reaches etcd.

use serde_json::{Value, json};
use tandem_config::{ClusterConfig, Etcd};
use tandem_protocol::row::FormatVersion;

use super::api::{EtcdApi, TxnPut};
use super::envelope;
use super::error::EtcdCallError;

/// The page kind of registrations. No row has this kind.
pub const KIND: u8 = 255;

/// The TTL of a registration, which survives an etcd leader election.
const TTL_SECONDS: u64 = 5;

/// The entry that a standby publishes about itself.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct StandbyRegistration {
    pub id: u16,
    /// The process ID on the standby's machine.
    pub process: u32,
}

/// A connection to the registry.
#[derive(Debug)]
pub struct StandbyRegistry {
    api: EtcdApi,
    prefix: String,
    /// The lease of this process's registration.
    lease: Option<String>,
}

impl StandbyRegistry {
    /// # Errors
    /// A certificate or key file cannot be used.
    pub fn new(config: &ClusterConfig, etcd: &Etcd) -> Result<StandbyRegistry, String> {
        let prefix = format!("{}{}/rows/{KIND}.", etcd.prefix, config.name());
        Ok(StandbyRegistry { api: EtcdApi::new(config, etcd)?, prefix, lease: None })
    }

    /// Renews the registration, or creates it if it is missing. Call this every second.
    ///
    /// # Errors
    /// A call to etcd failed.
    pub fn renew(&mut self, own: &StandbyRegistration) -> Result<(), EtcdCallError> {
        let key = format!("{}{}", self.prefix, own.id);
        let lease = match &self.lease {
            Some(lease) if self.api.keep_alive(lease)? => {
                // A lease can outlive its key, for example in a snapshot restore.
                if self.api.read(&key)?.iter().any(|it| it.key == key.as_bytes()) {
                    return Ok(());
                }
                lease
            }
            _ => self.lease.insert(self.api.grant(TTL_SECONDS)?.0),
        };
        // At a metaserver of version 0.2.0, `admin finalize-format` checks the format.
        let value = json!({ "process": own.process, "format": FormatVersion::LATEST.number() });
        let value = envelope::wrap(value.to_string().as_bytes());
        let put = TxnPut { key: &key, value: &value, lease: Some(lease) };
        self.api.transact(&[], &[put]).map(drop)
    }

    /// Removes this process's registration. If that fails, the registration expires.
    pub fn withdraw(&mut self) {
        if let Some(Err(error)) = self.lease.take().map(|lease| self.api.revoke(&lease)) {
            tracing::debug!(
                "cannot remove the standby registration, which will expire with its lease: {error}"
            );
        }
    }

    /// Whether etcd has raised its NOSPACE alarm.
    ///
    /// # Errors
    /// The call failed, for example because etcd shows its status only to administrators.
    pub fn is_etcd_full(&self) -> Result<bool, EtcdCallError> {
        self.api.is_full()
    }

    /// All registered standbys. Keys that are not registrations are ignored.
    ///
    /// # Errors
    /// The call to etcd failed.
    pub fn list(&self) -> Result<Vec<StandbyRegistration>, EtcdCallError> {
        let found = self.api.read(&self.prefix)?;
        let parsed = found.iter().filter_map(|it| {
            let id = std::str::from_utf8(&it.key).ok()?.strip_prefix(&self.prefix)?.parse().ok()?;
            let value: Value = serde_json::from_slice(envelope::unwrap(&it.value)?).ok()?;
            let process = value["process"].as_u64()?.try_into().ok()?;
            Some(StandbyRegistration { id, process })
        });
        Ok(parsed.collect())
    }
}
