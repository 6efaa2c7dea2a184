//! `tandem admin restart`: a rolling restart of servers and the metaserver.
//!
//! Each process restarts with the installed binary, so this command also performs an upgrade.

use std::cell::RefCell;
use std::thread;
use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, MetaserverState, Overview,
};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::status::{ServerState, ServerStatus, Status};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Member, ServerId};
use tandem_server::status::slow_disks;
use tandem_server::{Exit, print_stderr, safety};

use super::finalize_format;
use super::moves;
use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::{OutputFormat, counted};
use crate::parser::values;
use crate::status::{fetch, shortages};

/// The timeout of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A server that accepts a restart begins to hand over its key sets within this time.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// A longer wait for replicas is explained to the user. If a server is down, any wait is.
const QUIET_MAX: Duration = Duration::from_secs(2);

/// Restart servers one at a time, using the installed binary.
///
/// Waits until all key sets are fully replicated again. Client requests do not fail during the
/// restart, unless min_write_copies requires all replicas. --rolling first finalizes a cluster of
/// version 0.2.0 to the latest format. The default timeout is 1h.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(override_usage = "tandem admin restart [OPTIONS] <SERVER>...\n       \
                            tandem admin restart [OPTIONS] --rolling")]
pub struct Args {
    /// IDs of the servers to restart.
    #[arg(value_name = "SERVER", value_parser = values::server)]
    #[arg(required_unless_present = "rolling", conflicts_with = "rolling")]
    servers: Vec<ServerId>,
    /// Restart all servers, then the metaservers. Standbys that use etcd are not restarted.
    #[arg(long)]
    rolling: bool,
    /// Print the restart order without restarting anything.
    #[arg(long)]
    dry_run: bool,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin restart --rolling --dry-run";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        moves::profile(true)
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let servers = &self.servers;
        let dry_run = self.dry_run;
        let deadline = clock::now() + Span::from(context.timeout);
        let status = metaserver::status(context, context.timeout.min(REQUEST_TIMEOUT))?;
        let chosen = choose(&status, servers)?;
        let has_meta = servers.is_empty();
        for it in status.servers.iter().filter(|it| has_meta && it.state != ServerState::Up) {
            print_stderr(format_args!("skipping server {}: it is not up, or is drained", it.id.0));
        }
        check_writable(context, deadline)?;
        if has_meta && let Some(reason) = missing_voters(context)? {
            return Err(CommandError::refused(format!(
                "nothing was restarted: {reason}; start or replace the missing metaserver"
            )));
        }
        finalize_old_format(context, self)?;
        if dry_run {
            let metaservers =
                has_meta.then(|| choose_metaservers(context, deadline)).transpose()?;
            return print_result(context, &chosen, metaservers, true);
        }
        // A metaserver that cannot restart itself refuses before any server is restarted.
        let run = match metaserver::request(context, ClusterRequest::QUERY_RUN, REQUEST_TIMEOUT)? {
            ClusterAnswer::Runs { run } => run,
            _ => return metaserver::unexpected_response(),
        };
        for (index, &server) in chosen.iter().enumerate() {
            let member = wait_until_safe(context, server, deadline)?;
            check_writable(context, deadline)?;
            let position = format!("{} of {}", index + 1, chosen.len());
            announce(context, &format!("restarting server {} ({position})", server.0));
            restart_server(context, member, deadline)?;
        }
        let mut metaservers = None;
        if has_meta {
            check_writable(context, deadline)?;
            wait_for_voters(context, deadline)?;
            let names = metaservers.insert(choose_metaservers(context, deadline)?);
            announce(context, &format!("restarting {names}"));
            restart_metaserver(context, run, deadline)?;
            wait_for_voters(context, deadline)?;
        }
        let timeout_message = "the restart finished, but replicas are still missing";
        wait_for_replicas(context, deadline, timeout_message)?;
        print_result(context, &chosen, metaservers, false)
    }
}

/// A process of this version cannot join a running cluster below the latest format (rule 35).
fn finalize_old_format(context: &CommandContext, args: &Args) -> Result<(), CommandError> {
    let format = block_on(fetch(context, REQUEST_TIMEOUT))?.format;
    let format = format.map(|status| status.version);
    if format == Some(FormatVersion::LATEST) {
        return Ok(());
    }
    // Finalizing cannot be undone, and the restart of one server may be no upgrade.
    if !args.rolling && format.is_some() {
        return Err(CommandError::refused(
            "nothing was restarted, because the cluster is at an old format: run `tandem admin \
             finalize-format` first, or use the command line of 0.2.0"
                .to_owned(),
        ));
    }
    let before = finalize_format::raise(context, args.dry_run)?;
    if before < FormatVersion::LATEST {
        let verb = if args.dry_run { "would finalize" } else { "finalized" };
        print_stderr(format_args!(
            "{verb} the format from {before} to {}, which ends rollbacks to versions before 0.2.0",
            FormatVersion::LATEST
        ));
    }
    Ok(())
}

/// The servers to restart: `servers`, or all running servers if that list is empty.
fn choose(status: &Status, servers: &[ServerId]) -> Result<Vec<ServerId>, CommandError> {
    let up = status.servers.iter().filter(|it| it.state == ServerState::Up);
    let running: Vec<ServerId> = up.map(|it| it.id).collect();
    if let Some(down) = servers.iter().find(|it| !running.contains(it)) {
        let message = format!(
            "server {} is not up, or is drained; `tandem status` shows the state of each server",
            down.0
        );
        return Err(CommandError::refused(message));
    }
    Ok(if servers.is_empty() { running } else { servers.to_vec() })
}

/// Names the metaservers that a restart includes, and reports the voters that it skips.
fn choose_metaservers(context: &CommandContext, deadline: Time) -> Result<String, CommandError> {
    let timeout_message = || "the metaserver does not answer".to_owned();
    let overview =
        poll(deadline, timeout_message, || block_on(fetch(context, REQUEST_TIMEOUT)).map(Some))?;
    let mut standbys = Vec::new();
    let mut active = None;
    for metaserver in overview.metaservers.iter().filter(|_| overview.majority.is_some()) {
        let name = format!("metaserver {}", metaserver.id);
        match metaserver.state {
            MetaserverState::Active => active = Some(name),
            MetaserverState::Standby => standbys.push(name),
            state => print_stderr(format_args!("skipping {name}: its state is {:?}", state.name())),
        }
    }
    Ok(match active.filter(|_| !standbys.is_empty()) {
        Some(active) => format!("{}, {active}", standbys.join(", ")),
        None => "the metaserver".to_owned(),
    })
}

/// Fails if the metaserver cannot write its state: no key set could move, and its own restart could
/// not finish.
fn check_writable(context: &CommandContext, deadline: Time) -> Result<(), CommandError> {
    let timeout_message = || "the metaserver does not answer".to_owned();
    poll(deadline, timeout_message, || {
        match block_on(context.client.request(ClusterRequest::OwnSpace, REQUEST_TIMEOUT)) {
            Ok(ClusterAnswer::OwnSpace(own)) if own.waits => {
                let Some(config) = context.config.cluster() else {
                    return Err(metaserver::refusal(ClusterRefusal::DiskFull));
                };
                Err(CommandError::refused(safety::cannot_write(config.is_meta_in_etcd())))
            }
            answer => metaserver::check_reply(answer).map(|_| Some(())),
        }
    })
}

/// Why stopping one metaserver might leave no majority, if it might.
fn missing_voters(context: &CommandContext) -> Result<Option<String>, CommandError> {
    let overview = block_on(fetch(context, REQUEST_TIMEOUT))?;
    Ok(safety::check_voters(overview.majority.as_ref(), &overview.metaservers).err())
}

fn wait_for_voters(context: &CommandContext, deadline: Time) -> Result<(), CommandError> {
    let reason = RefCell::new("none answers".to_owned());
    let timeout_message = || format!("timed out waiting for the metaservers: {}", reason.borrow());
    poll(deadline, timeout_message, || {
        let Some(missing) = missing_voters(context)? else { return Ok(Some(())) };
        reason.replace(missing);
        Ok(None)
    })
}

/// Waits until other servers have a replica of each key set on `server`. Returns its incarnation.
fn wait_until_safe(
    context: &CommandContext,
    server: ServerId,
    deadline: Time,
) -> Result<Member, CommandError> {
    let timeout_message =
        format!("server {} was not restarted because replicas are not ready", server.0);
    if let Ok(overview) = block_on(fetch(context, REQUEST_TIMEOUT)) {
        check_disk(&overview, server)?;
    }
    let overview = wait_for_replicas(context, deadline, &timeout_message)?;
    check_disk(&overview, server)?;
    let status = overview.status;
    let Some(member) = status.servers.iter().find(|it| it.id == server).map(member_of) else {
        let message = format!("server {} is no longer in the cluster", server.0);
        return Err(CommandError::refused(message));
    };
    let configurations = status.sets.iter().filter_map(|it| it.configuration.as_ref());
    let alone =
        configurations.filter(|it| it.secondaries.is_empty() && it.primary == member).count();
    if alone > 0 {
        let message = format!(
            "server {} has the only replica of {key_sets}, so requests would fail during its \
             restart; raise `replicas` with `tandem admin set` first, or stop and start the \
             server manually",
            server.0,
            key_sets = counted(alone, "key set")
        );
        return Err(CommandError::refused(message));
    }
    Ok(member)
}

/// A server whose disk hangs would restart only once it responds, long after this command.
fn check_disk(overview: &Overview, server: ServerId) -> Result<(), CommandError> {
    match overview.slow_disks.iter().find(|disk| disk.server == server && disk.is_hung()) {
        Some(disk) => Err(CommandError::refused(format!(
            "server {} was not restarted. {}",
            server.0,
            slow_disks::explain(overview, disk)
        ))),
        None => Ok(()),
    }
}

/// Waits until all replicas are up, and explains a long wait on standard error.
fn wait_for_replicas(
    context: &CommandContext,
    deadline: Time,
    timeout_message: &str,
) -> Result<Overview, CommandError> {
    let mut explain_at = Some(clock::now() + Span::from(QUIET_MAX));
    let reason = RefCell::new(String::new());
    let explain = || format!("{}{}", reason.borrow(), shortages::explain(context, REQUEST_TIMEOUT));
    let check = || {
        let missing = match block_on(fetch(context, REQUEST_TIMEOUT)) {
            Ok(overview) => match safety::check_replicas(&overview.status, &overview.slow_disks) {
                Ok(()) => return Ok(Some(overview)),
                Err(missing) => {
                    let down = [ServerState::Suspected, ServerState::Dead];
                    if overview.status.servers.iter().any(|it| down.contains(&it.state)) {
                        explain_at = explain_at.map(|_| clock::now());
                    }
                    slow_disks::explain_hung_member(&overview).unwrap_or(missing)
                }
            },
            Err(CommandError { exit: Exit::Unavailable | Exit::Unknown, message }) => message,
            Err(failure) => return Err(failure),
        };
        reason.replace(missing);
        if explain_at.take_if(|at| clock::now() >= *at).is_some() {
            let left =
                Duration::from_secs(deadline.since(clock::now()).as_millis().div_ceil(1_000));
            let left = humantime::format_duration(left);
            print_stderr(format_args!("waiting up to {left} for all replicas: {}", explain()));
        }
        Ok(None)
    };
    poll(deadline, || format!("{timeout_message}: {}", explain()), check)
}

fn member_of(server: &ServerStatus) -> Member {
    Member { server: server.id, incarnation: server.incarnation }
}

fn restart_server(
    context: &CommandContext,
    member: Member,
    deadline: Time,
) -> Result<(), CommandError> {
    let server = member.server.0;
    let fetch = || -> Result<Option<ServerStatus>, CommandError> {
        let status = metaserver::status(context, REQUEST_TIMEOUT)?;
        Ok(status.servers.into_iter().find(|it| it.id == member.server))
    };
    let handover_deadline = deadline
        .min(clock::now() + Span::from(HANDOVER_TIMEOUT) + context.limits.large_write_allowance());
    let not_restarted = || {
        format!(
            "server {server} did not restart and keeps running; its log has the cause after \
             \"restart refused\". The installed binary may not run or be too old for the data, \
             or its cluster.toml may be invalid or change a fixed setting such as `workers` or \
             `key_sets`"
        )
    };
    let mut is_requested = false;
    poll(handover_deadline, not_restarted, || {
        if !is_requested {
            match metaserver::request(context, ClusterRequest::Restart { member }, REQUEST_TIMEOUT)?
            {
                ClusterAnswer::Noted => is_requested = true,
                _ => return metaserver::unexpected_response(),
            }
        }
        Ok(fetch()?.filter(|it| it.state != ServerState::Up || member_of(it) != member))
    })?;
    let timeout_message =
        || format!("timed out waiting for server {server} to rejoin; check its log");
    let is_back = |it: &ServerStatus| it.state == ServerState::Up && member_of(it) != member;
    poll(deadline, timeout_message, || Ok(fetch()?.filter(is_back))).map(drop)
}

fn restart_metaserver(
    context: &CommandContext,
    run: u64,
    deadline: Time,
) -> Result<(), CommandError> {
    let timeout_message =
        || "timed out waiting for the metaserver to restart; check its log".to_owned();
    poll(deadline, timeout_message, || {
        let request = ClusterRequest::RestartSelf { run: Some(run) };
        match metaserver::request(context, request, REQUEST_TIMEOUT)? {
            ClusterAnswer::Runs { run: now } => Ok((now != run).then_some(())),
            _ => metaserver::unexpected_response(),
        }
    })
}

/// Calls `check` until it returns a value or the deadline passes.
fn poll<T>(
    deadline: Time,
    timeout_message: impl Fn() -> String,
    mut check: impl FnMut() -> Result<Option<T>, CommandError>,
) -> Result<T, CommandError> {
    loop {
        match check() {
            Ok(Some(found)) => return Ok(found),
            // The metaserver may be restarting or failing over.
            Ok(None) | Err(CommandError { exit: Exit::Unavailable | Exit::Unknown, .. }) => {}
            Err(failure) => return Err(failure),
        }
        if clock::now() >= deadline {
            return Err(CommandError { exit: Exit::Unavailable, message: timeout_message() });
        }
        thread::sleep(metaserver::POLL_INTERVAL);
    }
}

fn announce(context: &CommandContext, message: &str) {
    if context.format == OutputFormat::Table {
        print_stderr(format_args!("{message}"));
    }
}

fn print_result(
    context: &CommandContext,
    servers: &[ServerId],
    metaservers: Option<String>,
    dry_run: bool,
) -> Result<Exit, CommandError> {
    let servers: Vec<u16> = servers.iter().map(|it| it.0).collect();
    let field = if dry_run { "would_restart" } else { "restarted" };
    let json = json!({ field: servers, "metaserver": metaservers.is_some() });
    let names = servers.iter().map(|it| format!("server {it}")).chain(metaservers);
    let names = Vec::from_iter(names).join(", ");
    let text = match dry_run {
        true => format!("would restart, one at a time: {names}"),
        false => format!("restarted: {names}; all key sets are fully replicated"),
    };
    context.succeed(|| json, &text)
}
