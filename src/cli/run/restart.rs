//! `admin restart`: restarts servers and the metaserver one after the other. Each starts again as
//! the program that is in its place now, so that this also ends an upgrade.

use std::cell::RefCell;
use std::thread;
use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest};
use tandem_protocol::status::{ServerState, ServerStatus, Status};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Member, ServerId};
use tandem_server::Format;
use tandem_server::{Exit, safety, say};

use super::operate::{POLL, accepted, ask, ask_status, misfit};
use super::status::server_state;
use super::{Context, Failure, report, shortages};
use crate::run::report::counted;

/// How long one question may go unanswered.
const ANSWER: Duration = Duration::from_secs(2);

/// A server that was asked to start over begins to hand over within this time.
const BEGIN_MAX: Duration = Duration::from_secs(5);

/// A wait for replicas that lasts this long is explained; at once if a server is down.
const QUIET_MAX: Duration = Duration::from_secs(2);

/// Restarts `servers`; without any, all that are up, and the metaserver after them.
pub(super) fn run(context: &Context, servers: &[ServerId], dry_run: bool) -> Result<Exit, Failure> {
    let until = clock::now() + Span::from(context.timeout);
    let status = block_on(ask_status(context, context.timeout.min(ANSWER)))?;
    let chosen = choose(&status, servers)?;
    let has_meta = servers.is_empty();
    for it in status.servers.iter().filter(|it| has_meta && it.state != ServerState::Up) {
        let state = server_state(it.state);
        say(format_args!("skipping server {}: its state is \"{state}\"", it.id.0));
    }
    check_writable(context, until)?;
    if dry_run {
        return conclude(context, &chosen, has_meta, true);
    }
    // A metaserver that cannot do this refuses before anything has happened.
    let run = match block_on(ask(context, ClusterRequest::RestartSelf { run: None }, ANSWER))? {
        ClusterAnswer::Runs { run } => run,
        _ => return misfit(),
    };
    for (index, &server) in chosen.iter().enumerate() {
        let member = until_whole(context, server, until)?;
        check_writable(context, until)?;
        tell(
            context,
            &format!("restarting server {} ({} of {})", server.0, index + 1, { chosen.len() }),
        );
        restart_server(context, member, until)?;
    }
    if has_meta {
        check_writable(context, until)?;
        tell(context, "restarting the metaserver");
        restart_metaserver(context, run, until)?;
    }
    wait_for_replicas(context, until, "the restart finished, but replicas are still missing")?;
    conclude(context, &chosen, has_meta, false)
}

fn choose(status: &Status, servers: &[ServerId]) -> Result<Vec<ServerId>, Failure> {
    let up = |it: &ServerStatus| it.state == ServerState::Up;
    let running: Vec<ServerId> =
        status.servers.iter().filter(|it| up(it)).map(|it| it.id).collect();
    if let Some(away) = servers.iter().find(|it| !running.contains(it)) {
        let words =
            format!("server {} is not up; `tandem status` shows the state of each server", away.0);
        return Err(Failure { exit: Exit::Refused, words });
    }
    Ok(if servers.is_empty() { running } else { servers.to_vec() })
}

/// Fails if the metaserver cannot write its state: no key set could move, and its own restart could
/// not finish.
fn check_writable(context: &Context, until: Time) -> Result<(), Failure> {
    let late = || "the metaserver does not answer".to_owned();
    poll(until, late, || match block_on(context.client.request(ClusterRequest::OwnSpace, ANSWER)) {
        Ok(ClusterAnswer::OwnSpace(own)) if own.waits => {
            let words = safety::cannot_write(context.config.is_meta_in_etcd());
            Err(Failure { exit: Exit::Refused, words })
        }
        Ok(ClusterAnswer::Refused(ClusterRefusal::Older)) => Ok(Some(())),
        answer => accepted(answer).map(|_| Some(())),
    })
}

/// Waits until other servers have a copy of all that `server` has. Answers its incarnation.
fn until_whole(context: &Context, server: ServerId, until: Time) -> Result<Member, Failure> {
    let late = format!("server {} was not restarted because replicas are missing", server.0);
    let status = wait_for_replicas(context, until, &late)?;
    let Some(member) = status.servers.iter().find(|it| it.id == server).map(member_of) else {
        let words = format!("server {} is no longer in the cluster", server.0);
        return Err(Failure { exit: Exit::Refused, words });
    };
    let named = status.sets.iter().filter_map(|it| it.configuration.as_ref());
    let alone = named.filter(|it| it.secondaries.is_empty() && it.primary == member).count();
    if alone > 0 {
        let words = format!(
            "server {} has the only replica of {key_sets}, so requests would fail during its \
             restart; raise `replicas` with `tandem admin set` first, or stop and start the \
             server manually",
            server.0,
            key_sets = counted(alone, "key set")
        );
        return Err(Failure { exit: Exit::Refused, words });
    }
    Ok(member)
}

/// Waits until all replicas are up, and says on standard error what a long wait is for. `late`
/// begins the error message of a timeout.
fn wait_for_replicas(context: &Context, until: Time, late: &str) -> Result<Status, Failure> {
    let mut explain_at = Some(clock::now() + Span::from(QUIET_MAX));
    let reason = RefCell::new(String::new());
    let explain = || format!("{}{}", reason.borrow(), shortages::explain(context, ANSWER));
    let look = || {
        let missing = match block_on(ask_status(context, ANSWER)) {
            Ok(status) => match safety::check_replicas(&status) {
                Ok(()) => return Ok(Some(status)),
                Err(missing) => {
                    let down = [ServerState::Suspected, ServerState::Dead];
                    if status.servers.iter().any(|it| down.contains(&it.state)) {
                        explain_at = explain_at.map(|_| clock::now());
                    }
                    missing
                }
            },
            Err(Failure { exit: Exit::Unavailable | Exit::Unknown, words }) => words,
            Err(failure) => return Err(failure),
        };
        reason.replace(missing);
        if explain_at.take_if(|at| clock::now() >= *at).is_some() {
            let left = Duration::from_secs(until.since(clock::now()).as_millis().div_ceil(1_000));
            let left = humantime::format_duration(left);
            say(format_args!("waiting up to {left} for all replicas: {}", explain()));
        }
        Ok(None)
    };
    poll(until, || format!("{late}: {}", explain()), look)
}

fn member_of(server: &ServerStatus) -> Member {
    Member { server: server.id, incarnation: server.incarnation }
}

fn restart_server(context: &Context, member: Member, until: Time) -> Result<(), Failure> {
    let server = member.server.0;
    let look = || -> Result<Option<ServerStatus>, Failure> {
        let status = block_on(ask_status(context, ANSWER))?;
        Ok(status.servers.into_iter().find(|it| it.id == member.server))
    };
    let begins = until.min(clock::now() + Span::from(BEGIN_MAX) + context.limits.standstill());
    let stays = || {
        format!(
            "server {server} did not restart; check its log. The installed binary may not run, or \
             its cluster.toml may be invalid"
        )
    };
    let mut is_asked = false;
    poll(begins, stays, || {
        if !is_asked {
            match block_on(ask(context, ClusterRequest::Restart { member }, ANSWER))? {
                ClusterAnswer::Noted => is_asked = true,
                _ => return misfit(),
            }
        }
        Ok(look()?.filter(|it| it.state != ServerState::Up || member_of(it) != member))
    })?;
    let late = || format!("timed out waiting for server {server} to rejoin; check its log");
    let is_back = |it: &ServerStatus| it.state == ServerState::Up && member_of(it) != member;
    poll(until, late, || Ok(look()?.filter(is_back))).map(drop)
}

fn restart_metaserver(context: &Context, run: u64, until: Time) -> Result<(), Failure> {
    let late = || "timed out waiting for the metaserver to restart; check its log".to_owned();
    poll(until, late, || {
        match block_on(ask(context, ClusterRequest::RestartSelf { run: Some(run) }, ANSWER))? {
            ClusterAnswer::Runs { run: now } => Ok((now != run).then_some(())),
            _ => misfit(),
        }
    })
}

/// Looks again and again until there is something.
fn poll<T>(
    until: Time,
    late: impl Fn() -> String,
    mut look: impl FnMut() -> Result<Option<T>, Failure>,
) -> Result<T, Failure> {
    loop {
        match look() {
            Ok(Some(found)) => return Ok(found),
            // The metaserver may be starting again, or another one taking over.
            Ok(None) | Err(Failure { exit: Exit::Unavailable | Exit::Unknown, .. }) => {}
            Err(failure) => return Err(failure),
        }
        if clock::now() >= until {
            return Err(Failure { exit: Exit::Unavailable, words: late() });
        }
        thread::sleep(POLL);
    }
}

fn tell(context: &Context, words: &str) {
    if context.format == Format::People {
        say(format_args!("{words}"));
    }
}

fn conclude(
    context: &Context,
    servers: &[ServerId],
    has_meta: bool,
    dry_run: bool,
) -> Result<Exit, Failure> {
    let servers: Vec<u16> = servers.iter().map(|it| it.0).collect();
    if context.format == Format::Json {
        let name = if dry_run { "would_restart" } else { "restarted" };
        report::print(&json!({ name: servers, "metaserver": has_meta }))?;
        return Ok(Exit::Done);
    }
    let mut names: Vec<String> = servers.iter().map(|it| format!("server {it}")).collect();
    names.extend(has_meta.then(|| "the metaserver".to_owned()));
    let names = names.join(", ");
    if dry_run {
        report::line(format_args!("would restart, one at a time: {names}"))?;
    } else {
        report::line(format_args!("restarted: {names}; all key sets are fully replicated"))?;
    }
    Ok(Exit::Done)
}
