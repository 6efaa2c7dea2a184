//! The commands that read and write keys.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use bytes::Bytes;
use humantime::format_duration;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use tandem_client::{CasAnswer, Measure, ReadFrom, ScanOptions, Session, block_on};
use tandem_os::clock;
use tandem_protocol::message::Expect;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::Format;
use tandem_server::{Exit, say};

use super::{Context, Failure, lease, report};

impl Context {
    pub(super) fn session(&self) -> Session {
        self.client.session().with_timeout(self.timeout).with_writes(self.writes)
    }

    /// Prints `json` for programs, or what `people` says.
    pub(super) fn tell(&self, json: impl FnOnce() -> Value, people: &str) -> io::Result<()> {
        match self.format {
            Format::Json => report::print(&json()),
            Format::People => writeln!(io::stdout(), "{people}"),
        }
    }
}

pub(super) fn get(context: &Context, key: Key, from: ReadFrom) -> Result<Exit, Failure> {
    let begun = clock::now();
    let read = block_on(context.session().with_reads(from).get(key.clone()))?;
    let exit = if read.item.is_some() { Exit::Done } else { Exit::NotFound };
    match (context.format, read.item) {
        (Format::Json, item) => {
            let mut object = report::bytes("key", &key);
            object.insert("position".to_owned(), report::position(read.position));
            object.insert("found".to_owned(), item.is_some().into());
            // Servers of an earlier version do not tell.
            if item.is_some()
                && let Ok(Measure { expires_in: Some(left), .. }) =
                    block_on(context.session().measure(key.clone()))
            {
                object.insert("expires_in_ms".to_owned(), (left.as_millis() as u64).into());
            }
            if let ReadFrom::Any { age_max } = from {
                let age = age_max + Duration::from(clock::now().since(begun));
                object.insert("age_ms_max".to_owned(), (age.as_micros() as f64 / 1e3).into());
            }
            if let Some(item) = item {
                object.extend(report::bytes("value", &item.value));
                object.insert("revision".to_owned(), report::revision(item.revision).into());
            }
            report::print(&object.into())?;
        }
        (Format::People, Some(item)) => {
            let mut out = io::stdout().lock();
            out.write_all(&item.value)?;
            // Pipes and files get the exact bytes. At a terminal the next prompt needs a new line.
            if out.is_terminal() && !item.value.ends_with(b"\n") {
                out.write_all(b"\n")?;
            }
            out.flush()?;
        }
        (Format::People, None) => say(format_args!("tandem: key {} not found", text::named(&key))),
    }
    Ok(exit)
}

/// Prints how long a key is still there.
pub(super) fn lifetime(context: &Context, key: Key) -> Result<Exit, Failure> {
    let measure = block_on(context.session().measure(key.clone()))?;
    if measure.length.is_none() {
        say(format_args!("tandem: key {} not found", text::named(&key)));
        return Ok(Exit::NotFound);
    }
    let left = measure.expires_in;
    let json = || json!({ "expires_in_ms": left.map(|it| it.as_millis() as u64) });
    let words = left.map_or("no TTL".to_owned(), |it| format_duration(it).to_string());
    context.tell(json, &words)?;
    Ok(Exit::Done)
}

pub(super) fn put(
    context: &Context,
    key: Key,
    value: Bytes,
    lifetime: Option<Duration>,
) -> Result<Exit, Failure> {
    let written = match lifetime {
        Some(lifetime) => block_on(context.session().put_for(key, value, lifetime))?,
        None => block_on(context.session().put(key, value))?,
    };
    let revision = report::revision(written.revision());
    let json = || json!({ "position": report::position(written.position), "revision": revision });
    context.tell(json, &format!("stored, revision {revision}"))?;
    Ok(Exit::Done)
}

/// Stores a key that ends with a lease.
pub(super) fn put_leased(
    context: &Context,
    key: Key,
    value: Bytes,
    name: &Key,
) -> Result<Exit, Failure> {
    let Some(mut lease) = lease::find(context, name)? else { return Ok(Exit::NotFound) };
    if !block_on(lease.put(key, value))? {
        let words = format!("lease {} has expired or was revoked", text::named(name));
        return Err(Failure { exit: Exit::NotFound, words });
    }
    context.tell(|| json!({ "stored": true }), "stored")?;
    Ok(Exit::Done)
}

pub(super) fn delete(context: &Context, key: Key) -> Result<Exit, Failure> {
    let deleted = block_on(context.session().delete(key))?;
    let json =
        || json!({ "position": report::position(deleted.position), "existed": deleted.existed });
    context.tell(json, if deleted.existed { "deleted" } else { "key not found" })?;
    Ok(if deleted.existed { Exit::Done } else { Exit::NotFound })
}

pub(super) fn cas(
    context: &Context,
    key: Key,
    expect: Expect,
    value: Option<Bytes>,
    lifetime: Option<Duration>,
) -> Result<Exit, Failure> {
    let session = context.session();
    let answer = match (value, lifetime) {
        (Some(value), Some(lifetime)) => block_on(session.cas_for(key, expect, value, lifetime))?,
        (value, _) => block_on(session.cas(key, expect, value))?,
    };
    match answer {
        CasAnswer::Swapped { position } => {
            let revision = report::revision(position.revision());
            let json = || {
                json!({
                    "swapped": true,
                    "position": report::position(position),
                    "revision": revision,
                })
            };
            context.tell(json, &format!("swapped, revision {revision}"))?;
            Ok(Exit::Done)
        }
        CasAnswer::Mismatch { position, found } => {
            let found = found.map(report::revision);
            let json = || {
                json!({
                    "swapped": false,
                    "position": report::position(position),
                    "found": found,
                })
            };
            let words = match &found {
                Some(revision) => format!("compare failed: the current revision is {revision}"),
                None => "compare failed: key not found".to_owned(),
            };
            context.tell(json, &words)?;
            Ok(Exit::NotFound)
        }
    }
}

pub(super) fn incr(context: &Context, key: Key, by: i64) -> Result<Exit, Failure> {
    let count = block_on(context.session().incr(key, by))?;
    let json = || json!({ "position": report::position(count.position), "value": count.value });
    context.tell(json, &count.value.to_string())?;
    Ok(Exit::Done)
}

/// All keys with their values, for `import`.
pub(super) fn export(context: &Context, prefix: &Bytes) -> Result<Exit, Failure> {
    let is_seen = io::stdout().is_terminal();
    let progress = if is_seen { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    if let Ok(style) = ProgressStyle::with_template("{spinner} {pos} keys, {per_sec}, {elapsed}") {
        progress.set_style(style);
    }
    let printed = print(context, prefix, None, false, &progress);
    progress.finish_and_clear();
    printed
}

/// One line a key: key, tab, value, as `text` shows them; or one JSON object a line.
pub(super) fn scan(
    context: &Context,
    prefix: &Bytes,
    limit: Option<u64>,
    keys_only: bool,
) -> Result<Exit, Failure> {
    print(context, prefix, limit, keys_only, &ProgressBar::hidden())
}

fn print(
    context: &Context,
    prefix: &Bytes,
    limit: Option<u64>,
    keys_only: bool,
    progress: &ProgressBar,
) -> Result<Exit, Failure> {
    let mut left = limit.unwrap_or(u64::MAX);
    let page_items_max = ScanOptions::default().page_items_max;
    let page_items_max = u32::try_from(left).map_or(page_items_max, |it| it.min(page_items_max));
    let options = ScanOptions { page_items_max, ..ScanOptions::default() };
    let session = context.session();
    let mut scan = if keys_only {
        session.scan_keys(prefix.clone(), options)
    } else {
        session.scan(prefix.clone(), options)
    };
    let mut out = io::BufWriter::new(io::stdout().lock());
    while left > 0 {
        let Some(record) = block_on(scan.next())? else { break };
        left -= 1;
        let value = (!keys_only).then_some(&record.value);
        report::record(&mut out, context.format, &record.key, value, record.revision)?;
        progress.inc(1);
    }
    out.flush()?;
    Ok(Exit::Done)
}
