//! `CLIENT TRACKING` and its related subcommands, and the names that a connection's commands read.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;

use super::socket::ClientSocket;
use crate::commands::{
    CommandCall, CommandFlag, is_keyword, number, quoted, syntax_error, wrong_arity,
};
use crate::execution::runner::CommandResult;
use crate::pubsub::{KeyTracker, PushMessage, TrackingTarget};
use crate::resp::reply::{RespReply, RespVersion};
use crate::state::RespServer;

/// The limits on the prefixes of one connection.
const PREFIXES_MAX: usize = 1_024;
const PREFIX_BYTES_MAX: usize = 4 << 10;

/// Which reads are tracked.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
enum TrackingMode {
    #[default]
    AllReads,
    /// Only the command after `CLIENT CACHING YES`.
    OptIn,
    OptOut,
    /// None, because all changes of the prefixes are reported.
    Broadcast,
}

/// The state of a connection whose tracking is on.
pub struct ClientTracking {
    id: u64,
    tracker: Rc<KeyTracker>,
    target: Rc<TrackingTarget>,
    mode: TrackingMode,
    ignores_own_writes: bool,
    /// `CLIENT CACHING` applies to the next command or transaction.
    is_exception: bool,
    /// Only in a namespace with one key set, and without a redirection.
    order: Option<InvalidationOrder>,
}

/// Puts an invalidation before any reply that reflects a later write (rule 85).
#[derive(Default)]
struct InvalidationOrder {
    /// The names in the commands without a reply, each with the number of its command.
    in_use: VecDeque<(u64, Bytes)>,
    /// The arrival time of the replies for which the tracker has caught up.
    caught_up_for: Option<Time>,
}

#[derive(Default)]
struct TrackingOptions {
    redirect: Option<u64>,
    prefixes: Vec<Bytes>,
    is_broadcast: bool,
    opts_in: bool,
    opts_out: bool,
    ignores_own_writes: bool,
}

fn error(message: &str) -> RespReply {
    RespReply::error(format!("ERR {message}"))
}

impl ClientTracking {
    /// Is called before the commands run: one, or those of a transaction. `number` counts the
    /// commands of the connection.
    pub fn on_commands(&mut self, number: u64, calls: &[CommandCall]) {
        if let Some(order) = &mut self.order {
            let names = calls.iter().flat_map(CommandCall::key_names);
            order.in_use.extend(names.map(|name| (number, name.clone())));
        }
        if let [call] = calls
            && call.spec.has(CommandFlag::KeepsCachingChoice)
        {
            return;
        }
        let tracks_reads = match (self.mode, std::mem::take(&mut self.is_exception)) {
            (TrackingMode::AllReads | TrackingMode::Broadcast, _) => true,
            (mode, is_exception) => is_exception == (mode == TrackingMode::OptIn),
        };
        let table = &self.tracker.table;
        let is_broadcast = self.mode == TrackingMode::Broadcast;
        for (call, name) in calls.iter().flat_map(|call| call.key_names().map(move |it| (call, it)))
        {
            // The write may change nothing, so `NOLOOP` cannot end the tracking of the name.
            if call.spec.is_write && !self.ignores_own_writes {
                table.on_own_write(self.id, name);
            }
            // A script may only read its keys.
            if !tracks_reads || call.spec.is_write && !call.spec.has(CommandFlag::UsesScriptCache) {
                continue;
            }
            if !table.watches(call.database, name) {
                self.target.send(PushMessage::Invalidate(vec![Bytes::copy_from_slice(name)]));
            } else if !is_broadcast {
                table.on_read(self.id, name);
            }
        }
    }

    pub fn is_ordered(&self) -> bool {
        self.order.is_some()
    }

    /// The invalidations to send before a reply that has arrived at `now`. Those of names that are
    /// in use stay queued, because the client would otherwise cache an outdated reply.
    pub async fn preceding_invalidations(&mut self, now: Time, answered: u64) -> Vec<RespReply> {
        let Some(order) = &mut self.order else { return Vec::new() };
        while order.in_use.pop_front_if(|(number, _)| *number <= answered).is_some() {}
        if order.caught_up_for.replace(now) == Some(now) {
            return Vec::new();
        }
        if !planted(Mutant::ReplyOvertakesInvalidation) {
            self.tracker.catch_up().await;
        }
        let in_use = BTreeSet::from_iter(order.in_use.iter().map(|(_, name)| name));
        let (queue, mut due) = (&self.target.own, Vec::new());
        for message in queue.take() {
            match message {
                PushMessage::Invalidate(names) => {
                    let (held, free): (Vec<_>, _) =
                        names.into_iter().partition(|it| in_use.contains(it));
                    due.extend((!free.is_empty()).then_some(PushMessage::Invalidate(free)));
                    if !held.is_empty() {
                        queue.push(PushMessage::Invalidate(held));
                    }
                }
                PushMessage::InvalidateAll => {
                    if !in_use.is_empty() {
                        queue.push(PushMessage::InvalidateAll);
                    }
                    due.push(PushMessage::InvalidateAll);
                }
                other => queue.push(other),
            }
        }
        due.into_iter().filter_map(|it| it.into_reply(RespVersion::Resp3, false)).collect()
    }

    /// Clears the client's cache.
    pub fn invalidate_all(&self) {
        self.target.send(PushMessage::InvalidateAll);
    }

    /// A transaction has changed the tracking after its reads, so some of them are not tracked.
    pub fn on_changed_by_transaction(&mut self) {
        self.is_exception = false;
        self.invalidate_all();
    }

    pub fn redirect_id(&self) -> u64 {
        self.target.redirect.as_ref().map_or(0, |(id, _)| *id)
    }
}

impl Drop for ClientTracking {
    fn drop(&mut self) {
        self.tracker.table.remove_connection(self.id);
    }
}

pub fn is_tracking_command(call: &CommandCall) -> bool {
    let is = |subcommand| call.args.get(1).is_some_and(|word| is_keyword(word, subcommand));
    call.spec.has(CommandFlag::KeepsCachingChoice) && (is("tracking") || is("caching"))
}

/// Runs a subcommand of `CLIENT`.
pub async fn run(socket: &mut ClientSocket, name: &str, args: &[Bytes]) -> CommandResult {
    let tracking = socket.tracking.as_deref_mut();
    match (name, args) {
        ("tracking", [switch, options @ ..]) => {
            let options = TrackingOptions::parse(options)?;
            if is_keyword(switch, "on") {
                Box::pin(enable(socket, options)).await?;
            } else if is_keyword(switch, "off") {
                socket.tracking = None;
            } else {
                return Err(syntax_error());
            }
        }
        ("caching", [choice]) => set_caching(tracking, choice)?,
        ("getredir", []) => return Ok(RespReply::Integer(redirect_of(tracking.as_deref()))),
        ("trackinginfo", []) => return Ok(describe(tracking.as_deref())),
        _ => return Err(wrong_arity(&format!("client|{name}"))),
    }
    Ok(RespReply::OK)
}

/// The value of `CLIENT GETREDIR`.
fn redirect_of(tracking: Option<&ClientTracking>) -> i64 {
    tracking.map_or(-1, |tracking| tracking.redirect_id() as i64)
}

impl TrackingOptions {
    fn parse(args: &[Bytes]) -> Result<TrackingOptions, RespReply> {
        let mut options = TrackingOptions::default();
        let mut rest = args.iter();
        while let Some(option) = rest.next() {
            let mut value = || rest.next().ok_or_else(syntax_error);
            match quoted(option).to_lowercase().as_str() {
                "redirect" if options.redirect.is_some() => {
                    return Err(error("A client can only redirect to a single other client"));
                }
                "redirect" => options.redirect = Some(number(value()?)? as u64),
                "prefix" => options.prefixes.push(Bytes::copy_from_slice(value()?)),
                "bcast" => options.is_broadcast = true,
                "optin" => options.opts_in = true,
                "optout" => options.opts_out = true,
                "noloop" => options.ignores_own_writes = true,
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }

    fn mode(&self, current: Option<TrackingMode>) -> Result<TrackingMode, RespReply> {
        let must_disable = |mode| {
            Err(error(&format!(
                "You can't switch {mode} before disabling tracking for this client, and then \
                 re-enabling it with a different mode."
            )))
        };
        if !self.is_broadcast && !self.prefixes.is_empty() {
            return Err(error("PREFIX option requires BCAST mode to be enabled"));
        }
        if current.is_some_and(|mode| (mode == TrackingMode::Broadcast) != self.is_broadcast) {
            return must_disable("BCAST mode on/off");
        }
        match (self.is_broadcast, self.opts_in, self.opts_out) {
            (true, false, false) => Ok(TrackingMode::Broadcast),
            (true, ..) => Err(error("OPTIN and OPTOUT are not compatible with BCAST")),
            (_, true, true) => Err(error("You can't use both OPTIN and OPTOUT")),
            (_, true, _) if current != Some(TrackingMode::OptOut) => Ok(TrackingMode::OptIn),
            (_, _, true) if current != Some(TrackingMode::OptIn) => Ok(TrackingMode::OptOut),
            (_, false, false) => Ok(TrackingMode::AllReads),
            _ => must_disable("OPTIN/OPTOUT mode"),
        }
    }

    /// The earlier prefixes and the new ones. Without any, `BCAST` covers all names.
    fn prefixes_after(&self, earlier: &[Bytes]) -> Result<Vec<Bytes>, RespReply> {
        if earlier.len() + self.prefixes.len() > PREFIXES_MAX
            || self.prefixes.iter().any(|it| it.len() > PREFIX_BYTES_MAX)
        {
            return Err(error(&format!(
                "a client can track {PREFIXES_MAX} prefixes of {PREFIX_BYTES_MAX} bytes"
            )));
        }
        for (index, prefix) in self.prefixes.iter().enumerate() {
            let overlaps = |other: &&Bytes| other.starts_with(prefix) || prefix.starts_with(other);
            let existing = earlier.iter().find(overlaps).map(|it| ("an existing", it));
            let provided =
                self.prefixes[index + 1..].iter().find(overlaps).map(|it| ("another provided", it));
            if let Some((kind, other)) = existing.or(provided) {
                return Err(error(&format!(
                    "Prefix '{}' overlaps with {kind} prefix '{}'. Prefixes for a single client \
                     must not overlap.",
                    quoted(prefix),
                    quoted(other)
                )));
            }
        }
        let mut all = [earlier, &self.prefixes].concat();
        if self.is_broadcast && all.is_empty() {
            all.push(Bytes::new());
        }
        all.sort_unstable();
        Ok(all)
    }
}

async fn enable(socket: &mut ClientSocket, options: TrackingOptions) -> Result<(), RespReply> {
    let server = &socket.server;
    let id = socket.record.id;
    let mut redirect = None;
    if let Some(other) = options.redirect {
        let find = move |server: &Rc<RespServer>| server.registry.pushes_of(other);
        let queue = server.call_all(find).await.into_iter().flatten().next();
        let missing = || error("The client ID you want redirect to does not exist");
        redirect = Some((other, queue.ok_or_else(missing)?));
    }
    let current = socket.tracking.as_deref();
    let mode = options.mode(current.map(|tracking| tracking.mode))?;
    let prefixes = options.prefixes_after(current.map_or(&[], |it| &it.target.prefixes))?;
    let tracker = match current {
        Some(tracking) => tracking.tracker.clone(),
        None => server.pubsub.tracker().await?,
    };
    let is_ordered = server.user.keyspace().key_set().is_some()
        && redirect.is_none()
        && socket.version == RespVersion::Resp3;
    let target = Rc::new(TrackingTarget { own: socket.record.pushes.clone(), redirect, prefixes });
    socket.tracking = None;
    tracker.table.add_connection(id, target.clone());
    let ignores_own_writes = options.ignores_own_writes;
    socket.tracking = Some(Box::new(ClientTracking {
        id,
        tracker,
        target,
        mode,
        ignores_own_writes,
        is_exception: false,
        order: is_ordered.then(InvalidationOrder::default),
    }));
    Ok(())
}

fn set_caching(tracking: Option<&mut ClientTracking>, choice: &[u8]) -> Result<(), RespReply> {
    let tracking = tracking.ok_or_else(|| {
        error(
            "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
             OPTOUT mode enabled",
        )
    })?;
    let (word, mode, name) = match choice {
        _ if is_keyword(choice, "yes") => ("YES", TrackingMode::OptIn, "OPTIN"),
        _ if is_keyword(choice, "no") => ("NO", TrackingMode::OptOut, "OPTOUT"),
        _ => return Err(syntax_error()),
    };
    if tracking.mode != mode {
        return Err(error(&format!(
            "CLIENT CACHING {word} is only valid when tracking is enabled in {name} mode."
        )));
    }
    tracking.is_exception = true;
    Ok(())
}

fn describe(tracking: Option<&ClientTracking>) -> RespReply {
    let flags = tracking.map_or(vec!["off"], |it| {
        let flags = [
            ("on", true),
            ("bcast", it.mode == TrackingMode::Broadcast),
            ("optin", it.mode == TrackingMode::OptIn),
            ("caching-yes", it.mode == TrackingMode::OptIn && it.is_exception),
            ("optout", it.mode == TrackingMode::OptOut),
            ("caching-no", it.mode == TrackingMode::OptOut && it.is_exception),
            ("noloop", it.ignores_own_writes),
            (
                "broken_redirect",
                it.target.redirect.as_ref().is_some_and(|(_, queue)| queue.is_closed()),
            ),
        ];
        flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect()
    });
    let prefixes = tracking.iter().flat_map(|it| it.target.prefixes.clone());
    RespReply::fields([
        ("flags", RespReply::Set(flags.into_iter().map(RespReply::bulk).collect())),
        ("redirect", RespReply::Integer(redirect_of(tracking))),
        ("prefixes", RespReply::bulks(prefixes)),
    ])
}
