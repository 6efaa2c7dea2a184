//! `watch`: prints changes as they happen, until it is interrupted.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value as Json, json};
use tandem_client::{Error, NotDone, RestartReason, Watch, WatchEvent, WatchFrom, WatchPosition};
use tandem_protocol::message::Refusal;
use tandem_protocol::text;
use tandem_protocol::types::{Revision, Value};
use tandem_server::Format;
use tandem_server::process::inherited;
use tandem_server::{Exit, say};
use tokio::signal::unix::{SignalKind, signal};

use super::{Context, Failure, report};

const LOST_RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) fn run(
    context: &Context,
    prefix: Bytes,
    is_one_key: bool,
    from: WatchFrom,
    limit: Option<u64>,
) -> Result<Exit, Failure> {
    let session = context.session();
    let mut watch =
        if is_one_key { session.watch_key(prefix, from) } else { session.watch(prefix, from) };
    let mut unprinted = None;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        let mut interrupted = signal(SignalKind::interrupt())?;
        let mut terminated = signal(SignalKind::terminate())?;
        inherited::leave_signals_to_role();
        tokio::select! {
            biased;
            _ = interrupted.recv() => Ok(()),
            _ = terminated.recv() => Ok(()),
            ended = print(context, &mut watch, limit.unwrap_or(u64::MAX), &mut unprinted) => ended,
        }
    });
    let position = unprinted.as_ref().unwrap_or(watch.position());
    match context.format {
        Format::Json if unprinted.is_none() => {
            report::print(&json!({ "position": position.to_string() }))?
        }
        // A watch that never started has no position to resume from.
        Format::Json | Format::People if position.key_sets().is_empty() => {}
        Format::Json | Format::People => say(format_args!("to resume: --from {position}")),
    }
    ended.map(|()| Exit::Done)
}

/// Waits for the next event. A lost key set does not end the watch: it restarts once an
/// administrator has reopened the key set.
async fn next(watch: &mut Watch) -> Result<WatchEvent, Error> {
    let mut is_reported = false;
    loop {
        match watch.next().await {
            Err(error @ Error::NotDone { why: NotDone::Refused(Refusal::Lost), .. }) => {
                if !std::mem::replace(&mut is_reported, true) {
                    say(format_args!("tandem: {error}; retrying"));
                }
                tokio::time::sleep(LOST_RETRY_DELAY).await;
            }
            other => return other,
        }
    }
}

fn explain(reason: RestartReason) -> &'static str {
    match reason {
        RestartReason::HistoryLost => {
            "the change history is no longer available, or a key set was revived or restored"
        }
        RestartReason::OtherCluster => "its position is from another cluster",
        RestartReason::OtherScope => "its position is from a watch of other keys",
        _ => "it cannot resume from its position",
    }
}

/// Prints `limit` events, and the rest of the last one's transaction. If an event cannot be
/// printed, `unprinted` is set to the position before it.
async fn print(
    context: &Context,
    watch: &mut Watch,
    mut limit: u64,
    unprinted: &mut Option<WatchPosition>,
) -> Result<(), Failure> {
    if limit == 0 {
        watch.ready().await?;
    }
    while limit > 0 || watch.is_in_transaction() {
        limit = limit.saturating_sub(1);
        let before = watch.position().clone();
        let event = next(watch).await?;
        if let Some(reason) = watch.restart_reason().filter(|_| event == WatchEvent::Restarted) {
            say(format_args!("tandem: restarting the watch: {}", explain(reason)));
        }
        write(context.format, &event).inspect_err(|_| *unprinted = Some(before))?;
    }
    Ok(())
}

fn write(format: Format, event: &WatchEvent) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let (kind, key, value, revision) = match event {
        WatchEvent::Changed { key, value: Some(value), revision, .. } => {
            ("put", Some(key), Some(value), Some(*revision))
        }
        WatchEvent::Changed { key, value: None, revision, .. } => {
            ("delete", Some(key), None, Some(*revision))
        }
        WatchEvent::Present { key, value, revision } => {
            ("present", Some(key), Some(value), Some(*revision))
        }
        WatchEvent::Restarted => ("restart", None, None, None),
        _ => return Ok(()),
    };
    match format {
        Format::Json => writeln!(out, "{}", object(kind, key, value, revision))?,
        Format::People => {
            let parts = [key, value].into_iter().flatten();
            let parts = parts.map(|it| format!("\t{}", text::shown(it)));
            writeln!(out, "{kind}{}", parts.collect::<String>())?;
        }
    }
    out.flush()
}

fn object(
    kind: &str,
    key: Option<&Bytes>,
    value: Option<&Value>,
    revision: Option<Revision>,
) -> Json {
    let mut object = json!({ "change": kind });
    let parts = [("key", key), ("value", value)];
    for (name, bytes) in parts.into_iter().filter_map(|(name, it)| Some((name, it?))) {
        for (name, part) in report::bytes(name, bytes) {
            object[name] = part;
        }
    }
    if let Some(revision) = revision {
        object["revision"] = report::revision(revision).into();
    }
    object
}
