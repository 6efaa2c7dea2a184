//! The commands for people who run a cluster: `status`, `wait` and `admin`.

use std::thread;
use std::time::Duration;

use serde_json::json;
use tandem_client::{AskError, block_on};
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest, Overview};
use tandem_protocol::status::Status;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Member};
use tandem_protocol::view::SetState;
use tandem_server::Exit;
use tandem_server::Format;
use tandem_server::safety::ETCD_REMEDY;

use super::{Context, Failure, ReviveSets, gather, losses, report, shortages, status as words};
use crate::run::report::counted;

/// Between two looks at the status.
pub(super) const POLL: Duration = Duration::from_millis(50);

pub(super) async fn ask(
    context: &Context,
    request: ClusterRequest,
    within: Duration,
) -> Result<ClusterAnswer, Failure> {
    accepted(context.client.request(request, within).await)
}

/// Turns a refusal or a missing answer into the command's failure.
pub(super) fn accepted(answer: Result<ClusterAnswer, AskError>) -> Result<ClusterAnswer, Failure> {
    let answer = answer.map_err(|error| {
        let exit = match error {
            AskError::Unanswered { .. } => Exit::Unavailable,
            AskError::Unknown { .. } => Exit::Unknown,
        };
        Failure { exit, words: error.to_string() }
    })?;
    match answer {
        ClusterAnswer::Refused(refused) => Err(refusal(refused)),
        answer => Ok(answer),
    }
}

pub(super) fn refusal(refusal: ClusterRefusal) -> Failure {
    let words = format!("the metaserver refused the request: {}", refused(refusal));
    Failure { exit: Exit::Refused, words }
}

fn refused(refusal: ClusterRefusal) -> String {
    match refusal {
        ClusterRefusal::NotAdministrator => {
            "permission denied: only an administrator may run this command; use --as with the \
             name of an [[admin]]"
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
            "the cluster is not created yet; the metaserver is waiting for the servers to register"
                .to_owned()
        }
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
        ClusterRefusal::UnknownServer(server) => {
            format!(
                "server {} is not in the cluster settings; `tandem status` lists the known servers",
                server.0
            )
        }
        ClusterRefusal::TooFewServers { servers } => {
            format!(
                "only {servers} can hold key sets; add a server first",
                servers = counted(servers, "server")
            )
        }
        ClusterRefusal::BelowFloor { floor } => format!(
            "key sets with fewer than {replicas} reject writes; lower min_write_copies first",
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
            "server {} has no replica of key set {}; `tandem status --sets` lists the replicas",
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
        ClusterRefusal::Settings(error) => error.to_string(),
        ClusterRefusal::NoProgram => {
            "the installed binary does not run, or its cluster.toml is invalid; the process was \
             not restarted, and its log has the cause"
                .to_owned()
        }
        ClusterRefusal::Alive(member) => format!(
            "{member} is running, and key sets depend on it; check the incarnation in `tandem \
             status`. To fence it anyway and lose any data that only it holds, add --accept-loss"
        ),
    }
}

pub(super) fn misfit<T>() -> Result<T, Failure> {
    let words = "unexpected response from the metaserver".to_owned();
    Err(Failure { exit: Exit::Unknown, words })
}

pub(super) async fn ask_status(context: &Context, within: Duration) -> Result<Status, Failure> {
    match ask(context, ClusterRequest::Status, within).await? {
        ClusterAnswer::Status(status) => Ok(*status),
        _ => misfit(),
    }
}

/// The timeout of the request that explains why `wait` has timed out.
const EXPLANATION: Duration = Duration::from_secs(1);

/// Everything that `status` shows. `within` is the timeout of each request.
pub(super) async fn ask_overview(context: &Context, within: Duration) -> Result<Overview, Failure> {
    gather::overview(async |it| context.client.request(it, within).await).await
}

/// With `judge` the exit code reports the health. An incomplete status is printed, and fails.
pub(super) fn status(context: &Context, sets: bool, judge: bool) -> Result<Exit, Failure> {
    let overview = block_on(ask_overview(context, context.timeout))?;
    match context.format {
        Format::Json => report::print(&words::json(&overview))?,
        Format::People => report::text(&words::table(&overview, sets))?,
    }
    Ok(words::exit(&overview, judge))
}

/// With `judge` the exit code tells what is missing when the time is up.
pub(super) fn wait_ready(context: &Context, judge: bool) -> Result<Exit, Failure> {
    let until = clock::now() + Span::from(context.timeout);
    let (mut last, mut answers) = (None, false);
    let mut exit = Exit::Unavailable;
    loop {
        let left = until.since(clock::now());
        if left == Span::ZERO {
            break;
        }
        match block_on(ask_status(context, left.into())) {
            Ok(status) if words::is_ready(&status) => {
                losses::warn(context);
                if context.format == Format::Json {
                    report::print(&json!({ "ready": true }))?;
                }
                return Ok(Exit::Done);
            }
            Ok(status) => {
                (last, answers) = (Some(words::summary(&status)), true);
                exit = if judge { words::health(&status) } else { exit };
            }
            Err(failure) if context.client.revocation().is_some() => return Err(failure),
            Err(Failure { exit: Exit::Unavailable | Exit::Refused, words }) => {
                (last, answers) = (Some(words), false);
                exit = Exit::Unavailable;
            }
            Err(failure) => return Err(failure),
        }
        thread::sleep(POLL.min(until.since(clock::now()).into()));
    }
    let mut words = format!(
        "timed out waiting for the cluster to become ready: {}",
        last.unwrap_or_else(|| "the metaserver does not answer".to_owned())
    );
    if answers {
        words.push_str(&shortages::explain(context, EXPLANATION));
    }
    Err(Failure { exit, words })
}

pub(super) fn revive(context: &Context, sets: ReviveSets) -> Result<Exit, Failure> {
    let sets: Vec<KeySet> = match sets {
        ReviveSets::One(set) => vec![set],
        ReviveSets::AllLost => {
            let status = block_on(ask_status(context, context.timeout))?;
            let lost = status.sets.iter().filter(|it| it.state == SetState::Lost);
            lost.map(|it| it.set).collect()
        }
    };
    let revived = if sets.is_empty() {
        Vec::new()
    } else {
        match block_on(ask(context, ClusterRequest::Revive { sets }, context.timeout))? {
            ClusterAnswer::Revived { sets } => sets,
            _ => return misfit(),
        }
    };
    match context.format {
        Format::Json => {
            let sets: Vec<u16> = revived.iter().map(|set| set.0).collect();
            report::print(&json!({ "revived": sets }))?;
        }
        Format::People if revived.is_empty() => report::line(format_args!("no key set is lost"))?,
        Format::People => report::line(format_args!(
            "{key_sets} revived with no data",
            key_sets = counted(revived.len(), "key set")
        ))?,
    }
    Ok(Exit::Done)
}

pub(super) fn fence(context: &Context, member: Member, accept_loss: bool) -> Result<Exit, Failure> {
    let request = if accept_loss {
        ClusterRequest::FenceAlive { member }
    } else {
        ClusterRequest::Fence { member }
    };
    match block_on(ask(context, request, context.timeout))? {
        ClusterAnswer::Fenced => {}
        _ => return misfit(),
    }
    match context.format {
        Format::Json => report::print(&json!({ "fenced": report::member(member) }))?,
        Format::People => report::line(format_args!("{member} is fenced and now considered dead"))?,
    }
    Ok(Exit::Done)
}
