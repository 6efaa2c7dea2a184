//! Writes a snapshot as an RDB file, or into a running Redis server or Redis Cluster.

use std::io::{self, BufWriter, Seek, Write};
use std::os::fd::AsFd;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tandem_rdb::reader::describe_key;
use tandem_rdb::writer::{RdbValue, RdbVersion, RdbWriter};
use tandem_rdb::{functions, payload};

use super::ExportError;
use super::output::InterruptibleOutput;
use super::snapshot::{Snapshot, SnapshotKey};
use crate::BackupError;
use crate::remote::RedisServer;
use crate::remote::clock::ServerClock;
use crate::remote::cluster::shards;
use crate::remote::connection::{RedisConnection, encode_arguments};
use crate::remote::info::{RedisInfo, RedisRole};
use crate::remote::slots::HashSlots;
use crate::remote::url::RedisUrl;
use crate::transfer::field_ttls::field_delay_ms;
use crate::transfer::list::ListingError;

/// The limits on the commands that are sent before their replies are read. A larger payload is
/// buffered in a temporary file.
const PIPELINE_COMMANDS_MAX: usize = 1_024;
const PIPELINE_BYTES_MAX: usize = 1 << 20;

/// A primary of the target.
struct TargetPrimary {
    connection: RedisConnection,
    slots: Option<HashSlots>,
    may_have_keys: bool,
    /// The version in which it accepts the TTLs of fields, if it does.
    field_ttl_version: Option<RdbVersion>,
    clock: ServerClock,
    database: u8,
    unsent: Vec<u8>,
    /// The database and the name of the key of each command that has no reply yet.
    unanswered: Vec<(u8, Vec<u8>)>,
}

/// A Redis server or cluster that an export replaces the data of.
pub struct RedisTarget<'a> {
    pub server: &'a RedisServer,
    pub timeout: Duration,
    /// The target's keys are deleted. Otherwise it must have none.
    pub replaces: bool,
    pub version: RdbVersion,
}

impl Snapshot {
    /// Whether `write_rdb` has failed because its version lacks the TTLs of fields.
    pub fn needs_field_ttls(&self) -> bool {
        self.has_field_ttls.load(Relaxed)
    }

    /// Writes the keys with `prefix`, and returns their number.
    pub fn write_rdb(
        &self,
        prefix: &[u8],
        version: RdbVersion,
        out: impl AsFd,
    ) -> Result<u64, ExportError> {
        let out = InterruptibleOutput::new(out.as_fd(), &self.signals)?;
        let written = self.encode_rdb(prefix, version, out);
        written.map_err(|error| (self.signals)().map_or_else(ExportError::Source, |()| error))
    }

    fn encode_rdb(
        &self,
        prefix: &[u8],
        version: RdbVersion,
        out: impl Write,
    ) -> Result<u64, ExportError> {
        let mut writer = RdbWriter::new(BufWriter::new(out), version)?;
        let count = self.for_each(prefix, &mut |key| {
            if version < RdbVersion::V12 && key.value.has_field_ttls() {
                self.has_field_ttls.store(true, Relaxed);
                return Err(ExportError::Source(BackupError::refused(format!(
                    "{} has fields with a TTL; add --rdb-version 12 for Redis 7.4 and later, or 80 \
                     for Valkey 9 and later",
                    key.describe()
                ))));
            }
            self.warn_if_version_matters(&key, version);
            let written = writer.key(key.database, key.name, key.deadline_ms, key.value);
            written.map_err(|error| failure(&key, error))
        })?;
        self.functions(version).map_or(Ok(()), |functions| writer.functions(functions))?;
        writer.finish()?;
        Ok(count)
    }
}

impl RedisTarget<'_> {
    /// Fails unless the export can start. It changes nothing.
    pub fn check(&self) -> Result<(), BackupError> {
        self.connect().map(drop).map_err(|error| self.failure(&error))
    }

    /// Writes the keys with `prefix`, and returns their number.
    pub fn write(&self, snapshot: &Snapshot, prefix: &[u8]) -> Result<u64, BackupError> {
        let mut primaries = self.connect().map_err(|error| self.failure(&error))?;
        if primaries.iter().any(|primary| primary.may_have_keys) {
            snapshot.forbid_omissions(
                "--replace could delete their last copy; export to an empty server",
            )?;
        }
        // A first pass finds what would stop the export, while the target is still unchanged.
        let is_cluster = primaries.iter().any(|primary| primary.slots.is_some());
        let has_field_ttls = primaries.iter().all(|primary| primary.field_ttl_version.is_some());
        let checked = snapshot.for_each(prefix, &mut |key| {
            snapshot.warn_if_version_matters(&key, self.version);
            if is_cluster && key.database != 0 {
                let message = format!("a Redis Cluster cannot store {}", key.describe());
                return Err(io::Error::other(message).into());
            }
            if !has_field_ttls && key.value.has_field_ttls() {
                let key = key.describe();
                let message =
                    format!("{key} has fields with a TTL, which need Redis 7.4 or Valkey 9");
                return Err(io::Error::other(message).into());
            }
            Ok(())
        });
        checked.map_err(|error| self.explain(error, "nothing was written"))?;
        let mut write = || -> Result<u64, ExportError> {
            for primary in primaries.iter_mut().filter(|_| self.replaces) {
                primary.connection.send(&[b"FLUSHALL"])?;
                primary.connection.reply('+').map_err(|error| {
                    io::Error::other(format!(
                        "{error} (after a cutover, run `tandem cutover --undo`)"
                    ))
                })?;
            }
            let count = snapshot.for_each(prefix, &mut |key| {
                let serves = |primary: &&mut TargetPrimary| {
                    primary.slots.as_ref().is_none_or(|slots| slots.has_key(key.name))
                };
                let primary = primaries.iter_mut().find(serves).expect("every slot has a primary");
                primary.restore(&key, self.version)
            })?;
            primaries.iter_mut().try_for_each(TargetPrimary::flush)?;
            if let Some(value) = snapshot.functions(self.version) {
                let payload = functions::to_payload(value);
                for TargetPrimary { connection, .. } in &mut primaries {
                    connection.send(&[b"FUNCTION", b"RESTORE", &payload, b"REPLACE"])?;
                    connection.reply('+')?;
                }
            }
            Ok(count)
        };
        write().map_err(|error| self.explain(error, "the export is incomplete"))
    }

    fn explain(&self, error: ExportError, outcome: &str) -> BackupError {
        let cause = match error {
            ExportError::Output(error) => self.failure(&error),
            ExportError::Source(error) => error,
        };
        cause.reworded(|cause| format!("{cause}; {outcome}"))
    }

    fn failure(&self, error: &io::Error) -> BackupError {
        BackupError::local(format!("cannot export to {}: {error}", self.server.url))
    }

    fn connect(&self) -> io::Result<Vec<TargetPrimary>> {
        let open = |url: &RedisUrl| self.server.open(url, self.timeout);
        let url = &self.server.locate(self.timeout)?;
        let mut primaries = vec![(url.clone(), None)];
        if RedisInfo::read(&mut open(url)?)?.is_cluster {
            primaries =
                shards(url, &open)?.into_iter().map(|it| (it.url, Some(it.slots))).collect();
        }
        let connect = |(url, slots)| {
            let mut connection = open(&url)?;
            let info = RedisInfo::read(&mut connection)?;
            if info.replication != RedisRole::Primary {
                return Err(io::Error::other("it is a replica; export to its primary"));
            }
            let may_have_keys = info.databases.is_none_or(|databases| !databases.is_empty());
            if may_have_keys && !self.replaces {
                return Err(io::Error::other(
                    "it has keys, or does not list them in INFO; --replace deletes them all first",
                ));
            }
            let report = connection.request(&[b"INFO", b"server"])?.unwrap_or_default().concat();
            let has = |field: &str| report.lines().any(|line| line.starts_with(field));
            if self.version > RdbVersion::V9 && (has("redis_version:5.") || has("redis_version:6."))
            {
                return Err(io::Error::other("it is older than Redis 7.0; add --rdb-version 9"));
            }
            if self.replaces && has("tandem_version:") {
                return Err(io::Error::other(
                    "it is a Tandem sidecar, which --replace does not flush",
                ));
            }
            let (database, unsent, unanswered) = Default::default();
            let clock = info.clock;
            Ok(TargetPrimary {
                connection,
                slots,
                may_have_keys,
                field_ttl_version: field_ttl_version(&report),
                clock,
                database,
                unsent,
                unanswered,
            })
        };
        primaries.into_iter().map(connect).collect()
    }
}

impl TargetPrimary {
    fn restore(&mut self, key: &SnapshotKey<'_>, version: RdbVersion) -> Result<(), ExportError> {
        let SnapshotKey { database, name, deadline_ms, value } = *key;
        // Zero would mean that the key has no TTL.
        let deadline_ms = deadline_ms.map(|it| it.saturating_add(self.clock.ahead_ms()).max(1));
        if std::mem::replace(&mut self.database, database) != database {
            self.unsent.extend(b"*2\r\n");
            encode_arguments(&mut self.unsent, &[b"SELECT", database.to_string().as_bytes()]);
            self.unanswered.push((database, name.to_vec()));
            // After a failed `SELECT`, the key would be stored in another database.
            self.flush()?;
        }
        let version = self.field_ttl_version.filter(|_| value.has_field_ttls()).unwrap_or(version);
        let delayed = match value {
            RdbValue::Collection(collection) => collection
                .with_delayed_fields(field_delay_ms(0, self.clock.ahead_ms()))
                .map_err(|error| failure(key, ListingError::Collection(error)))?,
            RdbValue::String(_) => None,
        };
        let delayed = delayed.as_ref().and_then(|copy| copy.view());
        let value = delayed.as_ref().map_or(value, RdbValue::Collection);
        let mut payload = tempfile::spooled_tempfile(PIPELINE_BYTES_MAX);
        let encoded = payload::encode(BufWriter::new(&mut payload), value, version);
        encoded.map_err(|error| failure(key, error))?;
        self.unsent.extend(b"*5\r\n");
        let deadline = deadline_ms.unwrap_or(0).to_string();
        encode_arguments(&mut self.unsent, &[b"RESTORE", name, deadline.as_bytes()]);
        write!(self.unsent, "${}\r\n", payload.stream_position()?)?;
        payload.rewind()?;
        if payload.is_rolled() {
            let out = self.connection.input().get_mut();
            out.write_all(&std::mem::take(&mut self.unsent))?;
            io::copy(&mut payload, out).map_err(|error| {
                let key = key.describe();
                io::Error::other(format!("{key} may exceed its proto-max-bulk-len: {error}"))
            })?;
        } else {
            io::copy(&mut payload, &mut self.unsent)?;
        }
        self.unsent.extend(b"\r\n");
        encode_arguments(&mut self.unsent, &[b"ABSTTL"]);
        self.unanswered.push((database, name.to_vec()));
        if self.unanswered.len() >= PIPELINE_COMMANDS_MAX || self.unsent.len() >= PIPELINE_BYTES_MAX
        {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let out = self.connection.input().get_mut();
        out.write_all(&std::mem::take(&mut self.unsent))?;
        out.flush()?;
        for (database, name) in std::mem::take(&mut self.unanswered) {
            self.connection.reply('+').map_err(|error| {
                let key = describe_key(&name, database.into());
                io::Error::other(format!("{key}: {error}"))
            })?;
        }
        Ok(())
    }
}

/// From the section `server` of `INFO`.
fn field_ttl_version(report: &str) -> Option<RdbVersion> {
    let version = |field: &str| {
        let mut numbers = report.lines().find_map(|line| line.strip_prefix(field))?.split('.');
        Some((numbers.next()?.parse::<u32>().ok()?, numbers.next()?.parse::<u32>().ok()?))
    };
    match version("valkey_version:") {
        Some(valkey) => (valkey >= (9, 0)).then_some(RdbVersion::V80),
        None => (version("redis_version:")? >= (7, 4)).then_some(RdbVersion::V12),
    }
}

fn failure(key: &SnapshotKey<'_>, error: ListingError) -> ExportError {
    match error {
        ListingError::Output(error) => error.into(),
        ListingError::Collection(error) => {
            BackupError::refused(format!("{} {error}", key.describe())).into()
        }
    }
}
