//! Lets the source accept writes again, after a cutover or an attempt that was killed.

use std::io;

use tandem_backup::remote::RedisServer;
use tandem_backup::{BackupContext, BackupError};
use tandem_client::block_on;
use tandem_redis::follow::{FollowCheckpoint, FollowPhase};

use super::servers::{self, SourceNode};
use crate::source::Source;

/// Works without the cluster too, because its failure may be the reason for a rollback.
pub fn undo(context: &BackupContext, server: &RedisServer) -> Result<(), BackupError> {
    let (mut source, session) = (Source::new(server, context.timeout), context.session());
    let failure =
        |error: io::Error| BackupError::local(format!("cannot reopen {}: {error}", server.url));
    let mut shards = source.clients().map_err(failure)?;
    let mut urls = Vec::from_iter(shards.iter().map(|shard| shard.primary.url.clone()));
    urls.extend(servers::replicas(&source, &mut shards).map_err(failure)?);

    // A server that is down now is listed only in the record, and may have saved its fence.
    let mut record = || {
        let Some(found) = block_on(FollowCheckpoint::read(&session))? else { return Ok(()) };
        let (FollowPhase::CutOver(record) | FollowPhase::Reopened(record)) = &found.phase else {
            return Ok(());
        };
        let recorded =
            Vec::from_iter(record.servers.iter().map(|(host, port)| server.url.at(host, *port)));
        if found.scope.source == source.scope().source
            || recorded.iter().any(|url| urls.contains(url))
        {
            let unlisted = Vec::from_iter(recorded.into_iter().filter(|url| !urls.contains(url)));
            urls.extend(unlisted);
            block_on(found.end(&session, FollowPhase::Reopened(record.clone())))?;
        }
        Ok::<_, String>(())
    };
    if let Err(cause) = record() {
        context.frontend.warn(&format!(
            "cannot update the record of the cutover ({cause}); repeat this command later"
        ));
    }
    let reopen = |url| {
        let mut node = SourceNode::open(&source, url, false)?;
        node.reopen(&source)?;
        if let Some(Err(error)) = node.was_fenced.then(|| node.save_settings()) {
            context.frontend.warn(&format!(
                "if the cutover could save its settings, a restart will make this server refuse \
                 writes again: {error}"
            ));
        }
        io::Result::Ok(())
    };
    let errors = Vec::from_iter(urls.iter().filter_map(|url| Some(reopen(url).err()?.to_string())));
    if errors.is_empty() {
        return Ok(());
    }
    Err(BackupError::unavailable(format!(
        "{} of {} servers accept writes again; repeat this command for the others: {}",
        urls.len() - errors.len(),
        urls.len(),
        errors.join("; ")
    )))
}
