//! The demonstration: stores files, kills a server, and verifies every byte.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use tandem_local::status::is_healthy;
use tandem_local::{Cluster, Role};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::status::Status;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Member;

use crate::client::DemoClient;
use crate::files::{self, SourceFile};
use crate::{compare, concurrent, recovery, redis};

/// Runs the demonstration on a cluster that has been created but not started.
///
/// # Errors
/// The first failure, as text for the user.
pub async fn run(cluster: &mut Cluster) -> Result<()> {
    let bytes_max = cluster.config().limits().value_bytes_max as usize;
    let files: Arc<[SourceFile]> = files::sources(Path::new("."), bytes_max)?.into();

    let begun = clock::now();
    cluster.start_all()?;
    let data = DemoClient::start(cluster.config())?;
    let status = until_healthy(&data).await?;
    let servers = status.servers.len();
    let message = format!("a metaserver and {servers} servers, {} key sets", status.sets.len());
    line("start", begun, &message);

    let begun = clock::now();
    let bytes = store(&data, &files).await?;
    line(
        "store",
        begun,
        &format!("{} source files ({}), keyed by path", files.len(), HumanBytes(bytes)),
    );

    let (victim, owned) = busiest(&data.status().await?, &files)?;
    let process = cluster.process(Role::Server(victim.server))?;
    let server = victim.server.0;
    println!(
        "  kill -9: server {server} (process {}), primary for {owned} of the files",
        process.pid
    );
    let begun = clock::now();
    cluster.kill(Role::Server(victim.server))?;
    let following = recovery::follow(&data, victim);
    let (during, ()) = compare::during(&data, &files, following).await?;
    line("recover", begun, &format!("server {server} was restarted and has all its replicas"));
    println!(
        "  during the recovery: {} reads, all correct; the slowest took {} ms",
        during.reads,
        during.latency_max.as_millis()
    );

    let begun = clock::now();
    let after = compare::once(&data, &files).await?;
    line("compare", begun, &format!("all {} files match, byte for byte", after.reads));

    let begun = clock::now();
    redis::show(cluster)?;
    line("sidecar", begun, "SET and GET work over the Redis protocol");
    Ok(())
}

fn line(step: &str, begun: Time, message: &str) {
    let took: Span = clock::now().since(begun);
    println!("  {step:<10} {:>6} ms   {message}", took.as_millis());
}

/// Waits until every key set is available and fully replicated.
async fn until_healthy(data: &DemoClient) -> Result<Status> {
    loop {
        // Errors are expected while the metaserver starts.
        if let Ok(status) = data.status().await
            && is_healthy(&status)
        {
            return Ok(status);
        }
        tokio::time::sleep(recovery::POLL_INTERVAL).await;
    }
}

/// Stores all files and counts their bytes.
async fn store(data: &DemoClient, files: &Arc<[SourceFile]>) -> Result<u64> {
    let style = ProgressStyle::with_template("  store {wide_bar} {pos}/{len} {msg}")
        .context("the progress bar's own template")?;
    let bar = ProgressBar::new(files.len() as u64).with_style(style);
    let data = data.clone();
    let shown = bar.clone();
    let put = move |file: SourceFile| {
        let data = data.clone();
        let shown = shown.clone();
        async move {
            data.write(file.key, file.value).await?;
            shown.inc(1);
            Ok(())
        }
    };
    let stored = concurrent::for_each(files.clone(), put).await;
    bar.finish_and_clear();
    stored?;
    Ok(files.iter().map(|file| file.value.len() as u64).sum())
}

/// The server that is primary for most of the files, and their number.
fn busiest(status: &Status, files: &[SourceFile]) -> Result<(Member, usize)> {
    let count = u16::try_from(status.sets.len()).context("a cluster has at most 4096 key sets")?;
    let primaries: Vec<Member> = files
        .iter()
        .filter_map(|file| {
            let set = placement::key_set(&file.key, count);
            Some(status.sets.get(usize::from(set.0))?.configuration.as_ref()?.primary)
        })
        .collect();
    let owned = |member: Member| primaries.iter().filter(|it| **it == member).count();
    let busiest = primaries.iter().copied().max_by_key(|it| owned(*it));
    let busiest = busiest.context("no server is primary for any file")?;
    Ok((busiest, owned(busiest)))
}
