//! The cost of renewing, revoking and expiring many small leases, and one large lease.
//!
//! Writes are counted from the positions of all key sets, so no write can escape the count. A
//! watcher of all keys must receive nothing but one delete for each key: events are ordered per
//! key, so an event from a renewal would precede that delete.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use futures_util::future::try_join;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use tandem_client::{Key, KeySet, Lease, Session, Watch, WatchEvent, WatchFrom, block_on};
use tandem_local::ClusterSpec;
use tandem_local::stats::{ms, thousandth};
use tandem_os::clock;
use tandem_protocol::message::Command;
use tandem_protocol::time::{Span, Time};

use crate::harness::{BenchContext, Report};

/// The number of leases on which the drill works concurrently.
const CONCURRENCY: usize = 128;

/// The number of keys that one transaction attaches.
const ATTACH_KEYS_MAX: usize = 2_000;

const HOUR: Duration = Duration::from_secs(3_600);
const TIMEOUT: Duration = Duration::from_secs(120);

/// Transaction records are deleted twice a second, so a log that is quiet this long has settled.
const QUIET: Duration = Duration::from_millis(1_500);

/// Renew, revoke and expire 10,000 leases with 10 keys each, and one lease with 100,000 keys: a
/// renewal is one write, and wakes no watcher.
#[derive(Args, Debug)]
pub struct Options {
    /// The number of small leases.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    leases: u32,
    /// The number of keys of each small lease. The large lease has as many as all of them.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// The TTL of the leases that are renewed in the background, and then expire.
    #[arg(long, default_value = "20s", value_parser = humantime::parse_duration)]
    ttl: Duration,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        self.ttl * 6 + Duration::from_millis(10 * u64::from(self.leases) * u64::from(self.keys))
    }
}

/// A set of leases, whose name is the prefix of its keys and its metrics.
#[derive(Clone, Copy)]
struct LeaseShape {
    name: &'static str,
    leases: usize,
    keys_each: usize,
}

struct LeaseDrill<'a> {
    session: &'a Session,
    shape: LeaseShape,
    report: &'a mut Report,
}

/// # Errors
/// A request failed, a lease was lost, or the watcher received an event that is not a delete.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let testbed = bench.start(&ClusterSpec::default())?;
    let session = testbed.connect()?.session().with_timeout(TIMEOUT);
    let (leases, keys_each) = (options.leases as usize, options.keys as usize);
    let mut report = Report::default();
    for shape in [
        LeaseShape { name: "small", leases, keys_each },
        LeaseShape { name: "large", leases: 1, keys_each: leases * keys_each },
    ] {
        let mut drill = LeaseDrill { session: &session, shape, report: &mut report };
        drill.metric("leases", shape.leases);
        drill.metric("keys_each", shape.keys_each);
        block_on(drill.renew_and_revoke())?;
        block_on(drill.keep_and_expire(options.ttl))?;
    }
    Ok(report)
}

impl LeaseDrill<'_> {
    fn metric(&mut self, name: &str, value: impl Into<serde_json::Value>) {
        self.report.metric(&format!("{}_{name}", self.shape.name), value);
    }

    async fn renew_and_revoke(&mut self) -> Result<()> {
        let started = clock::now();
        let mut leases = self.grant(HOUR).await?;
        self.metric("attach_ms", ms(clock::now().since(started)));
        let before = self.settled_entries().await?;
        let mut watch = self.watch().await?;

        let (rounds, started) = (1_000_usize.div_ceil(leases.len()).max(3), clock::now());
        for _ in 0..rounds {
            renew(&mut leases).await?;
        }
        let (renewals, took) = ((rounds * leases.len()) as u64, clock::now().since(started));
        let entries = self.settled_entries().await? - before;
        self.metric("renewals_per_s", renewals * 1_000_000_000 / took.0.max(1));
        self.metric("entries_per_renewal", thousandth(entries as f64 / renewals as f64));
        self.report.check(entries == renewals, format!("{entries} writes for {renewals} renewals"));

        let started = clock::now();
        let listed = self.session.leases().await?;
        self.metric("list_ms", ms(clock::now().since(started)));
        let is_complete = listed.len() == leases.len()
            && listed.iter().all(|lease| lease.keys().count() == self.shape.keys_each);
        self.report.check(is_complete, "the list of leases is incomplete");

        let revoke = async {
            let started = clock::now();
            let revocations = stream::iter(leases).map(Lease::revoke);
            revocations.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
            let took = clock::now().since(started);
            let left = self.session.scan_keys("", Default::default()).next().await?;
            ensure!(left.is_none(), "{left:?} exists after the revocation");
            Ok(took)
        };
        let (took, _) = try_join(revoke, self.until_deleted(&mut watch)).await?;
        self.metric("revoke_ms", ms(took));
        Ok(())
    }

    /// Keeps the leases alive in the background for a whole TTL, and then lets all expire at once.
    async fn keep_and_expire(&mut self, ttl: Duration) -> Result<()> {
        let mut leases = self.grant(ttl).await?;
        self.settled_keys().await?;
        let mut watch = self.watch().await?;
        std::thread::sleep(ttl);
        let lost = leases.iter().filter(|lease| lease.lost().now_or_never().is_some()).count();
        ensure!(lost == 0, "{lost} leases were lost although they were renewed in the background");
        renew(&mut leases).await?;
        drop(leases);
        let last_deadline = clock::now() + Span::from(ttl);
        let deleted_at = self.until_deleted(&mut watch).await?;
        self.metric("expiry_delay_ms", ms(deleted_at.since(last_deadline)));
        Ok(())
    }

    /// Grants the leases, starts their renewal in the background, and attaches their keys.
    async fn grant(&self, ttl: Duration) -> Result<Vec<Lease>> {
        let LeaseShape { name, leases, keys_each } = self.shape;
        let grant = async |number: usize| {
            let granted = self.session.grant_lease(format!("{name}-{number}"), ttl).await?;
            let mut lease = granted.context("the lease already exists")?;
            ensure!(lease.auto_renew().await?, "a new lease has ended");
            for first in (0..keys_each).step_by(ATTACH_KEYS_MAX) {
                let keys = first..keys_each.min(first + ATTACH_KEYS_MAX);
                let items = keys.map(|key| (format!("{name}/{number}/{key}"), "10.0.0.7:80"));
                ensure!(lease.put_all(items).await?, "a lease ended while its keys were attached");
            }
            Ok(lease)
        };
        stream::iter(0..leases).map(grant).buffer_unordered(CONCURRENCY).try_collect().await
    }

    async fn watch(&self) -> Result<Watch> {
        let mut watch = self.session.watch("", WatchFrom::Now);
        watch.ready().await?;
        Ok(watch)
    }

    /// Returns the time at which the last key, or name key, was deleted.
    async fn until_deleted(&self, watch: &mut Watch) -> Result<Time> {
        for _ in 0..self.shape.leases * (self.shape.keys_each + 1) {
            match watch.next().await? {
                WatchEvent::Changed { value: None, .. } => {}
                event => bail!("the watcher was woken by {event:?}"),
            }
        }
        Ok(clock::now())
    }

    /// Returns the number of log entries in the cluster, once it has stopped growing.
    async fn settled_entries(&self) -> Result<u64> {
        let mut entries = self.settled_keys().await?;
        loop {
            std::thread::sleep(QUIET);
            let before = std::mem::replace(&mut entries, self.settled_keys().await?);
            if entries == before {
                return Ok(entries);
            }
        }
    }

    /// Scans one key of each key set, which waits for the resolution of all committed attachments
    /// (rule 37). Returns the number of log entries in the cluster.
    async fn settled_keys(&self) -> Result<u64> {
        let scans = (0..self.session.key_sets().await?).map(|set| Command::Scan {
            set: KeySet(set),
            prefix: Key::new(),
            after: None,
            items_max: 1,
            bytes_max: 1,
            keys_only: true,
            may_skip: false,
        });
        let pages = self.session.engine().execute_all(scans.collect()).await.into_iter();
        pages.map(|page| Ok(page?.position().context("a page has a position")?.op.0)).sum()
    }
}

async fn renew(leases: &mut [Lease]) -> Result<()> {
    let renew = async |lease: &mut Lease| {
        ensure!(lease.keep_alive().await?, "a lease has ended");
        Ok(())
    };
    stream::iter(leases).map(renew).buffer_unordered(CONCURRENCY).try_collect().await
}
