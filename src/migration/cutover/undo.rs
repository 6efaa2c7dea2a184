//! Lets the source accept writes again, after a cutover or an attempt that was killed.

use std::io;

use tandem_backup::remote::RedisServer;
use tandem_backup::remote::url::RedisUrl;
use tandem_backup::{BackupContext, BackupError};
use tandem_client::{Session, block_on};
use tandem_protocol::keyspace::Keyspace;
use tandem_redis::follow::{FollowCheckpoint, FollowPhase};

use super::servers::{self, SourceNode};
use crate::source::{Source, at};

/// What the checkpoint shows of a cutover from this source.
#[derive(Default)]
struct RecordedCutover {
    servers: Vec<RedisUrl>,
    held_ids: Vec<String>,
    /// The import has not ended, so no cutover has saved a fence.
    is_following: bool,
}

/// Works without the cluster too, because its failure may be the reason for a rollback.
pub fn undo(context: &BackupContext, server: &RedisServer) -> Result<(), BackupError> {
    let (mut source, session) = (Source::new(server, context.timeout), context.session());
    let failure =
        |error: io::Error| BackupError::local(format!("cannot reopen {}: {error}", server.url));
    let mut shards = source.clients().map_err(failure)?;
    let replicas = servers::replicas(&source, &mut shards).map_err(failure)?;
    let primaries = Vec::from_iter(shards.iter().map(|shard| shard.primary.url.clone()));
    let mut urls = primaries.clone();
    urls.extend(replicas.iter().map(|replica| replica.url().clone()));

    let recorded =
        mark_reopened(&session, context.keyspace, &source, &urls).unwrap_or_else(|cause| {
            context.frontend.warn(&format!(
                "cannot update the record of the cutover ({cause}); repeat this command later"
            ));
            RecordedCutover::default()
        });
    // A server that is disconnected now is listed only in the record, and may have saved its fence.
    let unlisted = Vec::from_iter(recorded.servers.iter().filter(|url| !urls.contains(url)));
    urls.extend(unlisted.into_iter().cloned());
    let heads = shards.iter_mut().map(|shard| Ok(shard.head()?.replication_id));
    let mut known_ids = heads.collect::<io::Result<Vec<_>>>().map_err(failure)?;
    known_ids.extend_from_slice(&recorded.held_ids);

    let check_identity = |node: &mut SourceNode| {
        let ids = ["master_replid", "master_replid2"].map(|name| node.report.field(name));
        let has_known_id = known_ids.iter().any(|id| ids.contains(&Some(id)));
        // A restart changes the IDs of a server, but keeps its fence.
        let is_recorded = recorded.servers.contains(&node.url) && (node.was_fenced || has_known_id);
        match replicas.iter().find(|replica| *replica.url() == node.url) {
            _ if is_recorded || primaries.contains(&node.url) => Ok(()),
            Some(replica) => replica.confirm(node),
            None => Err(at(
                &node.url,
                &io::Error::other(
                    "it accepts writes and no longer replicates the source; check \
                     min-replicas-to-write in its configuration file",
                ),
            )),
        }
    };
    let (mut errors, mut nodes) = (Vec::new(), Vec::new());
    for url in &urls {
        let reopened = SourceNode::open(&source, url, false).and_then(|mut node| {
            if let Err(error) = check_identity(&mut node) {
                context.frontend.warn(&format!("a server is left unchanged: {error}"));
                return Ok(());
            }
            let reopened = reopen(&mut node, &recorded);
            nodes.push(node);
            reopened
        });
        errors.extend(reopened.err().map(|error| error.to_string()));
    }
    nodes.iter_mut().for_each(|node| node.close_stalled_clients(context.frontend));
    if errors.is_empty() {
        return Ok(());
    }
    Err(BackupError::unavailable(format!(
        "the cutover is undone on {} of {} servers; repeat this command for the others: {}",
        urls.len() - errors.len(),
        urls.len(),
        errors.join("; ")
    )))
}

/// An earlier attempt may have removed the fence from the memory, but not from the file.
fn reopen(node: &mut SourceNode, recorded: &RecordedCutover) -> io::Result<()> {
    node.reopen()?;
    if recorded.is_following && !node.was_fenced {
        return Ok(());
    }
    node.erase_saved_fence().map_err(|error| {
        io::Error::other(format!(
            "{error}. This server accepts writes now, but refuses them after a restart if its \
             configuration file has a min-replicas-to-write of 1000000 or more; make the file \
             writable, or correct it"
        ))
    })
}

/// `urls` are the servers that the source has now.
fn mark_reopened(
    session: &Session,
    keyspace: Keyspace,
    source: &Source,
    urls: &[RedisUrl],
) -> Result<RecordedCutover, String> {
    let Some(found) = block_on(FollowCheckpoint::read(session, keyspace))? else {
        return Ok(RecordedCutover::default());
    };
    let has_same_url = found.scope.source == source.scope(keyspace).source;
    let (FollowPhase::CutOver(record) | FollowPhase::Reopened(record)) = &found.phase else {
        return Ok(RecordedCutover { is_following: has_same_url, ..Default::default() });
    };
    let servers = record.servers.iter().map(|(host, port)| source.server.url.at(host, *port));
    let servers = Vec::from_iter(servers);
    if !has_same_url && !servers.iter().any(|url| urls.contains(url)) {
        return Ok(RecordedCutover::default());
    }
    block_on(found.end(session, FollowPhase::Reopened(record.clone())))?;
    Ok(RecordedCutover { servers, held_ids: record.held_ids.clone(), is_following: false })
}
