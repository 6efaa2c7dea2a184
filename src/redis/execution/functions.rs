//! Keeps the sidecar's copy of a user's functions current (rule 72).

use std::sync::Arc;

use bytes::Bytes;
use tandem_os::clock;

use super::cluster::ClusterAccess;
use super::shared::thread_pool;
use crate::commands::errors::{error_reply, is_unavailable};
use crate::commands::scripts::library::Library;
use crate::commands::scripts::share::ScriptShare;
use crate::resp::reply::RespReply;
use crate::script::load_library;

/// Is called before an `FCALL` of `name` is parsed. While the key set of the functions is
/// unavailable, a known function keeps running, unless this sidecar may have replaced it.
pub async fn prepare_call(cluster: &ClusterAccess, name: &[u8]) -> Result<(), RespReply> {
    let cache = &cluster.user().scripts.functions;
    let since = clock::now();
    if cache.is_current_for(name, since) {
        return Ok(());
    }
    let _reading = cache.reading.lock().await;
    // Another connection may have read the functions while this one waited.
    if cache.is_current_for(name, since) {
        return Ok(());
    }
    let read = cache.start_read(clock::now());
    let has_fallback = cache.is_fallback_for(name);
    let timeout = if has_fallback { cluster.stall_timeout() } else { cluster.options.timeout };
    let key = cluster.user().functions_key();
    // A value in pages takes several reads, which a concurrent change makes repeat.
    let session = cluster.session.with_timeout(timeout);
    let value = session.transact(async |transaction| transaction.get(key).await).await;
    match value.map(Option::unwrap_or_default) {
        Ok(value) if cache.has_value(&value) => {}
        Ok(value) => cache
            .replace(value.clone(), load_all(value, cluster.user().scripts.share.clone()).await?),
        Err(error) if has_fallback && is_unavailable(&error_reply(&error)) => {}
        Err(error) => return Err(error_reply(&error)),
    }
    cache.finish_read(read);
    Ok(())
}

async fn load_all(
    value: Bytes,
    share: Arc<ScriptShare>,
) -> Result<Vec<Result<Arc<Library>, RespReply>>, RespReply> {
    let (outbox, inbox) = thread_pool::channel();
    thread_pool::spawn(move || {
        share.libraries.lock().retain_stored(&value);
        let codes = tandem_rdb::functions::decode(&value).unwrap_or_default();
        outbox.send(codes.iter().map(|code| load_library(code, &share)).collect());
    })
    .map_err(|error| {
        RespReply::no_effect(format!("not applied: cannot start a thread: {error}"))
    })?;
    Ok(inbox.receive().await)
}
