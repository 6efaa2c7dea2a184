//! `elect`: a lock whose value names the leader.

use std::convert::Infallible;
use std::io;

use bytes::Bytes;
use serde_json::json;
use tandem_client::{WatchEvent, WatchFrom};
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::{Exit, say};

use super::Taking;
use super::acquire::{acquire, is_timeout};
use super::schedule::{Schedule, release, renew_when_due, sleep_until};
use crate::run::signals::Signals;
use crate::run::{Context, Failure};

/// Waits to be elected, and stays leader until a signal arrives or the lock is lost.
pub(super) async fn hold(
    context: &Context,
    taking: &Taking,
    value: &Bytes,
    signals: &mut Signals,
) -> Result<Exit, Failure> {
    let mut lock = acquire(context, taking, value, signals).await?;
    let shown = text::shown(value).to_string();
    if let Err(error) = context.tell(|| json!({ "elected": shown, "token": lock.token() }), &shown)
    {
        release(lock).await;
        return Err(error.into());
    }
    let reason = loop {
        let deadline = Schedule::of(&lock).kill;
        tokio::select! {
            biased;
            _ = signals.next() => {
                lock.release().await?;
                return Ok(Exit::Done);
            }
            is_held = renew_when_due(&mut lock) => if !is_held {
                break "its key has expired, or was deleted or overwritten";
            },
            () = sleep_until(deadline) => break "it could not be renewed in time",
        }
    };
    let words = format!("lost the leadership of {}: {reason}", text::named(&taking.name));
    Err(Failure { exit: Exit::Refused, words })
}

/// Prints the leader, and then each change of leader and each vacancy.
pub(super) async fn listen(context: &Context, name: &Key) -> Result<Infallible, Failure> {
    let session = context.session();
    let mut printer = Printer { context, leader: None };
    let mut is_first = true;
    loop {
        // A watch does not report that a key is absent, so a read provides the initial state.
        let mut watch = session.watch_key(name.clone(), WatchFrom::Now);
        watch.ready().await?;
        let read = match session.get(name.clone()).await {
            Err(error) if is_timeout(&error) && !is_first => continue,
            read => read?,
        };
        if std::mem::take(&mut is_first) && read.item.is_none() {
            // Standard output begins with a leader, for scripts that wait for its first line.
            say(format_args!("tandem: {} has no leader yet", text::named(name)));
        }
        printer.update(read.item.map(|it| it.value))?;
        while let WatchEvent::Changed { value, revision, .. } = watch.next().await? {
            if revision > read.position.revision() {
                printer.update(value)?;
            }
        }
    }
}

/// Prints a line whenever the leader differs from the last one.
struct Printer<'a> {
    context: &'a Context,
    leader: Option<Bytes>,
}

impl Printer<'_> {
    fn update(&mut self, leader: Option<Bytes>) -> io::Result<()> {
        if leader == self.leader {
            return Ok(());
        }
        self.leader = leader;
        let shown = self.leader.as_ref().map(|it| text::shown(it).to_string());
        let line = match shown.as_deref() {
            None => "",
            // An empty line means a vacancy.
            Some("") => "$''",
            Some(shown) => shown,
        };
        self.context.tell(|| json!({ "elected": shown }), line)
    }
}
