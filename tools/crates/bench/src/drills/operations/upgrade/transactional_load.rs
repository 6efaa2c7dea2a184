//! A workload of transactions, TTLs, scans and a watch, for clusters with mixed versions.
//!
//! Each round increments two counters in one transaction. A `tandem watch` process must deliver
//! every value of both counters exactly once and in order. The commands of any given binary run the
//! workload, so it also tests a client of one version against servers of another.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use tandem_client::{Client, Commit, Key, Session, Ttl, block_on};
use tandem_local::wait;

use super::cli::{ChildGuard, Cli};
use crate::harness::background::Background;

/// How long to wait for the workload or its watch to make progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// The client that runs the transactions.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Writer {
    /// A new process, with new connections, for each transaction.
    Commands,
    /// One session of the current library, whose retries span servers of both versions.
    Library,
}

#[derive(Default)]
struct Progress {
    committed: AtomicU64,
    watch_events: AtomicU64,
}

/// A running workload.
pub struct TransactionalLoad {
    name: &'static str,
    progress: Arc<Progress>,
    _watch: ChildGuard,
    /// The watch's reader and the writer. Neither exits by itself unless it fails.
    threads: Vec<Background<()>>,
}

impl TransactionalLoad {
    /// Starts the workload on keys that begin with `name`.
    pub fn start(name: &'static str, cli: Cli, writer: Writer, client: &Client) -> Result<Self> {
        let session = client.session();
        let counters = block_on(create_counters(&session, name))?;
        let prefix = format!("{name}/counter");
        let mut watch = cli.command(&["watch", "--state", "--prefix", &prefix]);
        let mut watch = ChildGuard(watch.stdout(Stdio::piped()).spawn()?);
        let events = BufReader::new(watch.0.stdout.take().context("the watch has no output")?);
        let progress = Arc::new(Progress::default());
        let reader = {
            let (counters, progress) = (counters.clone(), progress.clone());
            Background::start(move |_| check_events(events, &counters, &progress))
        };
        let mut load =
            Self { name, progress: progress.clone(), _watch: watch, threads: vec![reader] };
        load.wait_for("the initial watch events", |it| it.watch_events() == 2)?;
        load.threads.push(Background::start(move |stop| {
            while !stop.is_set() {
                let round = progress.committed.load(Ordering::Relaxed) + 1;
                match writer {
                    Writer::Commands => run_commands(&cli, name, &counters, round)?,
                    Writer::Library => {
                        let keys = counters.clone().map(Key::from);
                        block_on(increment(&session, keys, Some(round - 1)))?;
                    }
                }
                progress.committed.store(round, Ordering::Relaxed);
            }
            Ok(())
        }));
        Ok(load)
    }

    /// Waits for a round that starts after this call, and for its watch events.
    pub fn wait_for_round(&mut self) -> Result<()> {
        let round = self.committed() + 2;
        self.wait_for("a round", |it| it.committed() >= round && it.watch_events() >= 2 * round + 2)
    }

    /// Stops the workload, and returns the number of transactions. The watch has delivered all.
    pub fn finish(mut self) -> Result<u64> {
        self.join_last()?;
        self.wait_for("the last watch events", |it| it.watch_events() == 2 * it.committed() + 2)?;
        Ok(self.committed())
    }

    fn committed(&self) -> u64 {
        self.progress.committed.load(Ordering::Relaxed)
    }

    fn watch_events(&self) -> u64 {
        self.progress.watch_events.load(Ordering::Relaxed)
    }

    fn join_last(&mut self) -> Result<()> {
        let thread = self.threads.pop().context("the workload has stopped")?;
        thread.finish().context(self.name)
    }

    fn wait_for(&mut self, what: &str, is_reached: impl Fn(&Self) -> bool) -> Result<()> {
        let failed = wait::until(&format!("{}: {what}", self.name), PROGRESS_TIMEOUT, || {
            let failed = self.threads.iter().position(Background::is_finished);
            if failed.is_some() || is_reached(self) {
                return Ok(failed);
            }
            Err(format!("{} transactions, {} events", self.committed(), self.watch_events()))
        })?;
        let Some(failed) = failed else { return Ok(()) };
        self.threads.truncate(failed + 1);
        self.join_last()?;
        Err(anyhow!("{}: the watch exited", self.name))
    }
}

/// Creates two counters in one key set.
async fn create_counters(session: &Session, name: &str) -> Result<[String; 2]> {
    let key = |number: u32| format!("{name}/counter-{number}");
    let mut other = 1;
    while !session.are_together(&[key(0).into(), key(other).into()]).await? {
        other += 1;
    }
    session.put(key(0), "0").await?;
    session.put(key(other), "0").await?;
    Ok([key(0), key(other)])
}

fn run_commands(cli: &Cli, name: &str, counters: &[String; 2], round: u64) -> Result<()> {
    let [first, second] = counters.each_ref().map(|key| format!("incr {key}"));
    let reply = cli.run(&["txn", &first, &second])?;
    ensure!(reply["results"] == json!([{ "value": round }, { "value": round }]), "txn: {reply}");

    let key = format!("{name}/expiring");
    cli.run(&["put", &key, "value", "--ttl", "1h"])?;
    let reply = cli.run(&["ttl", &key])?;
    let ttl_ms = reply["expires_in_ms"].as_u64();
    ensure!(ttl_ms.is_some_and(|it| (3_000_000..=3_601_000).contains(&it)), "ttl: {reply}");

    let reply = cli.run(&["scan", "--keys-only", &key])?;
    ensure!(reply["key"] == *key && reply["value"].is_null(), "scan: {reply}");
    Ok(())
}

/// Increments `counters` in one transaction. All must be at `previous`, or absent if that is none.
pub async fn increment(
    session: &Session,
    counters: impl IntoIterator<Item = Key>,
    previous: Option<u64>,
) -> Result<()> {
    let round = previous.unwrap_or(0) + 1;
    let expected = previous.map(|number| number.to_string().into());
    let mut transaction = session.transaction();
    for key in counters {
        let found = transaction.get(key.clone()).await?;
        ensure!(found == expected, "round {round} read {found:?}");
        transaction.put(key, round.to_string(), Ttl::Endless).await?;
    }
    // The keys have no other writer, so a conflict means that a retry was not deduplicated.
    let commit = transaction.commit().await?;
    ensure!(matches!(commit, Commit::Done { .. }), "round {round}: {commit:?}");
    Ok(())
}

fn check_events(events: impl BufRead, counters: &[String; 2], progress: &Progress) -> Result<()> {
    let mut expected = [0_u64; 2];
    for line in events.lines() {
        let event: Value = serde_json::from_str(&line?)?;
        let counter = counters.iter().position(|key| event["key"] == **key);
        let next = &mut expected[counter.with_context(|| format!("unexpected event {event}"))?];
        ensure!(event["value"] == *next.to_string(), "the watch delivered {event}, not {next}");
        *next += 1;
        progress.watch_events.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: the check of the watch rejects a missed event, a duplicate and a restart.
    //! Method: event sequences by hand.

    use super::*;

    fn check(events: &[Value]) -> Result<()> {
        let lines: String = events.iter().map(|it| format!("{it}\n")).collect();
        check_events(lines.as_bytes(), &["a".into(), "b".into()], &Progress::default())
    }

    #[test]
    fn each_value_must_arrive_once_and_in_order() {
        let put = |key, value| json!({ "change": "put", "key": key, "value": value });
        assert!(check(&[put("a", "0"), put("b", "0"), put("b", "1"), put("a", "1")]).is_ok());
        assert!(check(&[put("a", "0"), put("a", "2")]).is_err());
        assert!(check(&[put("a", "0"), put("a", "0")]).is_err());
        assert!(check(&[json!({ "change": "restart" })]).is_err());
    }
}
