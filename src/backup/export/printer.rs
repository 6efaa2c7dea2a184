//! Prints scanned keys with their TTLs.
//!
//! A scan returns no TTLs, so they are requested for a batch of keys at a time. A key that has
//! changed in between is read again, so that a value is never printed with the TTL of another.

use std::io::{self, Write};

use serde_json::{Map, Value as JsonValue};
use tandem_client::{Error, ErrorKind, ScannedKey, Session, block_on};
use tandem_protocol::keyspace::unqualify;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::row::ValueKind;
use tandem_protocol::types::{Key, Revision, Value};

use super::{CollectionFilter, ExportError, write_collection};
use crate::namespaces::quoted_key;
use crate::positions::unexpected_reply;
use crate::text::{LineFormat, counted, record, record_object};
use crate::transfer::download::{Downloaded, DownloadedVersion, download, download_busy};
use crate::transfer::field_ttls::{ClusterClock, field_delay_ms};
use crate::{BackupContext, BackupError, BackupErrorKind, KeyFailure, Omission, require_complete};

pub struct ExportPrinter<'a, W> {
    context: &'a BackupContext,
    session: Session,
    clock: ClusterClock,
    out: W,
    filter: CollectionFilter,
    /// Why the export lacks TTLs. No further TTLs are requested once this is known.
    ttl_warning: Option<String>,
    /// The collections that changed during every read.
    missing: u64,
    /// The collections that lack pages.
    damaged: Vec<Omission>,
}

impl<'a, W: Write> ExportPrinter<'a, W> {
    pub fn new(context: &'a BackupContext, filter: CollectionFilter, out: W) -> Self {
        let session = context.session();
        ExportPrinter {
            context,
            session,
            clock: ClusterClock::default(),
            out,
            filter,
            ttl_warning: None,
            missing: 0,
            damaged: Vec::new(),
        }
    }

    pub fn print(&mut self, records: Vec<ScannedKey>) -> Result<(), ExportError> {
        let mut stats = self.stat_strings(&records)?.into_iter();
        for record in records {
            if record.kind.is_collection() {
                self.print_collection(&record)?;
                continue;
            }
            let ScannedKey { key, value, revision, .. } = &record;
            match stats.next() {
                Some(Reply::Stat { revision: current, ttl_ms, lease, .. })
                    if current == *revision =>
                {
                    let version = DownloadedVersion { revision: current, ttl_ms, lease };
                    self.print_string(key, value, version)?;
                }
                Some(Reply::Absent { .. }) => {}
                Some(_) => self.print_changed(record)?,
                None => self.print_line(key, value, *revision)?,
            }
        }
        Ok(())
    }

    /// `skipped` is what the scan could not read.
    pub fn finish(mut self, mut skipped: Vec<Omission>) -> Result<(), ExportError> {
        self.out.flush()?;
        self.filter.report(self.context.frontend);
        if let Some(warning) = self.ttl_warning {
            self.context.frontend.warn(&warning);
        }
        skipped.append(&mut self.damaged);
        require_complete("export", &skipped, self.context.frontend)?;
        if self.missing > 0 {
            let message = format!(
                "the export lacks {}; stop the writers, or use `tandem admin backup`",
                counted(self.missing, "collection")
            );
            return Err(BackupError::unavailable(message).into());
        }
        Ok(())
    }

    /// The metadata of each string, or of none if the export lacks TTLs anyway.
    fn stat_strings(&mut self, records: &[ScannedKey]) -> Result<Vec<Reply>, Error> {
        if self.ttl_warning.is_some() {
            return Ok(Vec::new());
        }
        let strings = records.iter().filter(|it| !it.kind.is_collection());
        let commands = strings.map(|it| Command::Stat { key: it.key.clone() }).collect();
        block_on(self.session.engine().execute_all(commands)).into_iter().collect()
    }

    /// Prints the current value of a key that was a string when it was scanned.
    fn print_changed(&mut self, mut record: ScannedKey) -> Result<(), ExportError> {
        let key = &record.key;
        match block_on(self.session.engine().execute(Command::GetWithTtl { key: key.clone() })) {
            Ok(Reply::FoundWithTtl { revision, value, ttl_ms, lease, .. }) => {
                self.print_string(key, &value, DownloadedVersion { revision, ttl_ms, lease })
            }
            Ok(Reply::Absent { .. }) => Ok(()),
            Ok(_) => Err(unexpected_reply().into()),
            Err(error) if error.kind() == ErrorKind::WrongType => {
                let found = block_on(self.session.describe(key.clone()))?;
                let Some(found) = found else { return Ok(()) };
                record.kind = found.kind;
                if found.kind.is_collection() {
                    self.print_collection(&record)
                } else {
                    self.print_changed(record)
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    fn print_string(
        &mut self,
        key: &Key,
        value: &Value,
        version: DownloadedVersion,
    ) -> Result<(), ExportError> {
        if self.filter.format == LineFormat::Json {
            let fields = self.json_fields(key, Some(value), version)?;
            return Ok(writeln!(self.out, "{}", JsonValue::from(fields))?);
        }
        if version.ttl_ms.is_some() || version.lease.is_some() {
            self.ttl_warning.get_or_insert_with(|| {
                let key = quoted_key(key);
                format!("omitted all TTLs, such as that of {key}: only -o json includes TTLs")
            });
        }
        Ok(self.print_line(key, value, version.revision)?)
    }

    fn print_line(&mut self, key: &Key, value: &Value, revision: Revision) -> io::Result<()> {
        record(&mut self.out, self.filter.format, &unqualify(key), Some(value), revision)
    }

    /// Prints the current value of a key that was a collection when it was last seen.
    fn print_collection(&mut self, record: &ScannedKey) -> Result<(), ExportError> {
        let key = &record.key;
        if !self.filter.admits(key, record.kind.into())? {
            return Ok(());
        }
        let downloaded = match self.download(key) {
            Err(error) if error.kind == BackupErrorKind::Damaged => {
                self.damaged.push(Omission::key(key));
                return Ok(());
            }
            downloaded => downloaded?,
        };
        match downloaded {
            Downloaded::Collection(collection, version) => match collection.view() {
                Some(view) if view.kind == ValueKind::PagedString => {
                    let value = view.string().map_err(|error| error.of_key(key))?;
                    self.print_string(key, &value, version)?;
                }
                Some(view) => {
                    let fields = self.json_fields(key, None, version)?;
                    if view.earliest_field_deadline().is_some() {
                        block_on(self.clock.refresh(&self.session, key))?;
                    }
                    let local = view.with_delayed_fields(field_delay_ms(self.clock.ahead_ms(), 0));
                    let local = local.map_err(|error| error.of_key(key))?;
                    let view = local.as_ref().and_then(|copy| copy.view()).unwrap_or(view);
                    write_collection(&mut self.out, key, fields, &view)?;
                }
                None => {}
            },
            Downloaded::String(value, version) => self.print_string(key, &value, version)?,
            Downloaded::Absent => {}
            Downloaded::Changed => {
                self.missing += 1;
                let key = quoted_key(key);
                self.context.frontend.warn(&format!("omitted {key}: it changed during every read"));
            }
        }
        Ok(())
    }

    fn download(&self, key: &Key) -> Result<Downloaded, BackupError> {
        match block_on(download(&self.session, key))? {
            Downloaded::Changed => {
                block_on(download_busy(&self.session, key, self.context.timeout))
            }
            downloaded => Ok(downloaded),
        }
    }

    /// A key that is attached to a lease gets the remaining TTL of the lease.
    fn json_fields(
        &self,
        key: &Key,
        value: Option<&Value>,
        DownloadedVersion { revision, ttl_ms, lease }: DownloadedVersion,
    ) -> Result<Map<String, JsonValue>, Error> {
        let ttl = block_on(self.session.engine().remaining_ttl(ttl_ms, lease))?;
        let ttl_ms = ttl.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX).max(1));
        let mut fields = record_object(&unqualify(key), value, revision);
        fields.extend(ttl_ms.map(|it| ("ttl_ms".to_owned(), it.into())));
        Ok(fields)
    }
}
