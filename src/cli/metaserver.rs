//! Requests to the metaserver, and the error message for each of its refusals.

use std::thread;
use std::time::Duration;

use tandem_client::{AskError, block_on};
use tandem_os::clock;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, ReceiverRefusal, SettingsReport, SettingsRequest,
};
use tandem_protocol::status::Status;
use tandem_protocol::time::Span;
use tandem_protocol::types::KeySet;
use tandem_server::Exit;
use tandem_server::safety::ETCD_REMEDY;

use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;

/// The interval between two requests of a command that polls the metaserver.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The timeout of a request that precedes a command with a long timeout.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The causes of `ClusterRefusal::Busy` for a settings request.
const NO_SETTINGS: &str = "the metaserver refused the request: it is waiting for the servers' \
                           settings, or is overloaded; run `tandem status`";

/// Sends `request`, and blocks until the reply arrives or `timeout` expires.
pub fn request(
    context: &CommandContext,
    request: ClusterRequest,
    timeout: Duration,
) -> Result<ClusterAnswer, CommandError> {
    check_reply(block_on(context.client.request(request, timeout)))
}

pub fn status(context: &CommandContext, timeout: Duration) -> Result<Status, CommandError> {
    match request(context, ClusterRequest::Status, timeout)? {
        ClusterAnswer::Status(status) => Ok(*status),
        _ => unexpected_response(),
    }
}

/// Fails if the cluster's key sets do not include `set`. The metaserver would refuse it as if it
/// were merely in the wrong state.
pub fn require_key_set(context: &CommandContext, set: KeySet) -> Result<(), CommandError> {
    match status(context, context.timeout.min(LOOKUP_TIMEOUT))?.sets.len().checked_sub(1) {
        Some(last) if usize::from(set.0) > last => Err(CommandError::refused(format!(
            "key set {} does not exist; the cluster has the key sets 0 to {last}",
            set.0
        ))),
        _ => Ok(()),
    }
}

/// Sends a settings request, and retries while a new metaserver collects the servers' versions.
pub fn settings(
    context: &CommandContext,
    request: SettingsRequest,
) -> Result<SettingsReport, CommandError> {
    let request = ClusterRequest::Settings(request);
    let deadline = clock::now() + Span::from(context.timeout);
    loop {
        let left = Duration::from(deadline.since(clock::now()));
        let answer = block_on(context.client.request(request.clone(), left));
        if answer == Ok(ClusterAnswer::Refused(ClusterRefusal::Busy)) {
            if left <= 2 * POLL_INTERVAL {
                return Err(CommandError::refused(NO_SETTINGS.to_owned()));
            }
            thread::sleep(POLL_INTERVAL);
            continue;
        }
        return match check_reply(answer)? {
            ClusterAnswer::Settings(report) => Ok(*report),
            _ => unexpected_response(),
        };
    }
}

/// Converts a refusal or a missing reply into a failure.
pub fn check_reply(answer: Result<ClusterAnswer, AskError>) -> Result<ClusterAnswer, CommandError> {
    let answer = answer.map_err(|error| {
        let exit = match error {
            AskError::Unanswered { .. } => Exit::Unavailable,
            AskError::Unknown { .. } => Exit::Unknown,
        };
        CommandError { exit, message: error.to_string() }
    })?;
    match answer {
        ClusterAnswer::Refused(refused) => Err(refusal(refused)),
        answer => Ok(answer),
    }
}

pub fn unexpected_response<T>() -> Result<T, CommandError> {
    let message = "unexpected response from the metaserver".to_owned();
    Err(CommandError { exit: Exit::Unknown, message })
}

pub fn refusal(refusal: ClusterRefusal) -> CommandError {
    CommandError::refused(format!("the metaserver refused the request: {}", explain(refusal)))
}

fn explain(refusal: ClusterRefusal) -> String {
    match refusal {
        ClusterRefusal::NotAdministrator => {
            "permission denied: only an administrator may run this command; use --as with the \
             name of an [[admin]], or --cert with an admin's certificate"
                .to_owned()
        }
        ClusterRefusal::NotLost(set) => {
            format!("key set {set} is not lost, so there is nothing to revive or recover")
        }
        ClusterRefusal::NoServers => {
            "no registered server can hold the key set; start a server first".to_owned()
        }
        ClusterRefusal::UnknownMember(member) => {
            format!("unknown incarnation {member}; `tandem status` lists the current incarnations")
        }
        ClusterRefusal::NotMetaserver => {
            "the process at this address is not the metaserver; check client_advertise in \
             cluster.toml"
                .to_owned()
        }
        ClusterRefusal::Unborn => {
            "the metaserver has lost its state, or is waiting for the servers of a new cluster to \
             register (`tandem status` says which)"
                .to_owned()
        }
        ClusterRefusal::TooLarge => "the request is too large to send".to_owned(),
        ClusterRefusal::Busy => "too many concurrent requests; retry later".to_owned(),
        ClusterRefusal::WouldLoseAll => {
            "with engine = \"memory\", stopping the cluster discards all data; take a backup \
             first, then add --accept-loss"
                .to_owned()
        }
        ClusterRefusal::DiskFull => format!(
            "it cannot write its state, because its disk or etcd is full (`status` says which); \
             free space on the disk, or {ETCD_REMEDY}"
        ),
        ClusterRefusal::Stopping => "the cluster is shutting down".to_owned(),
        ClusterRefusal::Outdated => {
            "its state is older than the cluster's, so it makes no changes until all servers have \
             reported their state; its log lists the missing servers. If a metaserver with newer \
             state exists, start that one instead"
                .to_owned()
        }
        ClusterRefusal::NoOldCopy { set, server } => format!(
            "server {} is not up or has no complete replica of key set {set}; `tandem status` \
             lists the servers that have one",
            server.0
        ),
        ClusterRefusal::Older => {
            "it runs an older version that does not support this request; upgrade the metaserver \
             first"
                .to_owned()
        }
        ClusterRefusal::NotAway(server) => format!(
            "server {} is up or has no replicas to replace; `tandem status` lists the servers \
             that are down",
            server.0
        ),
        ClusterRefusal::UnknownServer(server) => format!(
            "server {} is not in the cluster settings; `tandem status` lists the known servers",
            server.0
        ),
        ClusterRefusal::TooFewServers { servers } => {
            format!(
                "only {} can hold key sets; add a server first, or use fewer replicas",
                counted(servers, "server")
            )
        }
        ClusterRefusal::BelowFloor { floor } => format!(
            "key sets with fewer than {replicas} reject writes; first lower the limit with `tandem \
             admin set min_write_copies=N`",
            replicas = counted(floor, "replica")
        ),
        ClusterRefusal::Needed(server) => format!(
            "without server {} there would be fewer servers than replicas per key set; add a \
             server first",
            server.0
        ),
        ClusterRefusal::Everywhere => {
            "cluster.toml has `replicas = \"all\"`; set it to a number, restart the metaserver, \
             and retry"
                .to_owned()
        }
        ClusterRefusal::NoCopy { set, server } => format!(
            "server {} has no replica of key set {}, or that replica is moving away; \
             `tandem status --sets` lists the replicas",
            server.0, set.0
        ),
        ClusterRefusal::Holds { server, sets } => format!(
            "server {0} still holds {key_sets}; run `tandem admin drain {0}` first",
            server.0,
            key_sets = counted(sets, "key set")
        ),
        ClusterRefusal::OlderServer(server) => {
            format!("server {} runs an older version: upgrade it first", server.0)
        }
        ClusterRefusal::LossEpochTooHigh(loss_epoch) => {
            format!("loss epoch {} is too high for 64-bit fencing tokens", loss_epoch.0)
        }
        ClusterRefusal::FormatFinalized => {
            "the cluster's format was finalized while the command ran; run it again".to_owned()
        }
        ClusterRefusal::AboveReplicas { replicas } => format!(
            "key sets have {replicas}, so all writes would fail; first run `tandem admin set \
             replicas=N`",
            replicas = counted(replicas, "replica")
        ),
        ClusterRefusal::Autoscaling => {
            "automatic scaling needs spare servers; first remove `high`, `low`, `min` and `max` \
             from [elastic]"
                .to_owned()
        }
        ClusterRefusal::FormatNotFinalized => {
            "the cluster is at format 1; run `tandem admin finalize-format` first, or change the \
             setting in cluster.toml and restart"
                .to_owned()
        }
        ClusterRefusal::Cancelled => {
            "the operation was cancelled by a later command or by a repair; see `tandem status`"
                .to_owned()
        }
        ClusterRefusal::CannotReceive { server, reason } => {
            let reason = match reason {
                ReceiverRefusal::HasReplica => "it has one already",
                ReceiverRefusal::Down => "it is down or shutting down",
                ReceiverRefusal::Drained => "it is drained",
                ReceiverRefusal::Spare => "it is a spare",
                ReceiverRefusal::NoSpace => "its usage would exceed `space_high`",
                ReceiverRefusal::SameZone => "another replica is in its zone",
                ReceiverRefusal::CopyStalled => {
                    "a copy or a connection to it has failed; check its network and its disk"
                }
            };
            format!("server {} cannot receive the replica: {reason}", server.0)
        }
        ClusterRefusal::Settings(error) => error.to_string(),
        ClusterRefusal::NoProgram => {
            "the installed binary does not run or is too old, or its cluster.toml is invalid; the \
             process was not restarted, and its log has the cause"
                .to_owned()
        }
        ClusterRefusal::Alive(member) => format!(
            "{member} is running, and key sets depend on it; check the incarnation in `tandem \
             status`. To fence it anyway and lose any data that only it holds, add --accept-loss"
        ),
    }
}
