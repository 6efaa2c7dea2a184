//! `admin restore`: writes the keys of a backup into a cluster, whatever its key sets and servers.
//!
//! ```text
//!   verify the backup -> check prefixes, limits and the target -> write each key once -> summary
//! ```
//!
//! Nothing is written until all checks have passed. A restore never deletes a key, and every write
//! is conditional (`key`).

mod key;
mod selection;
mod summary;
mod validation;
mod writer;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use tandem_client::{ScanOptions, Session, block_on};
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::Exit;
use tandem_server::process::inherited::Interrupts;

use self::key::Policy;
use self::selection::Selection;
use self::summary::Summary;
use self::writer::{Shared, Writer};
use super::super::{Context, Failure};
use super::manifest::SetFile;
use super::moment::Opened;
use super::pace::Pace;
use super::verify::check;
use super::{bar, revisions, threads, threads_beside_others};

const BAR: &str = "{bar:40} {bytes}/{total_bytes} done, {bytes_per_sec}, {eta} left";

/// Bytes per second into a cluster that holds keys, and so has other clients.
const RATE_BESIDE_OTHERS: u64 = 8 << 20;

/// The arguments of `admin restore`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Restore {
    pub directory: PathBuf,
    /// Only keys with one of these prefixes are restored; all keys if there is none.
    pub prefixes: Vec<Key>,
    /// Existing keys without a TTL are overwritten.
    pub over: bool,
    /// Existing keys with a TTL are overwritten too.
    pub over_ttl: bool,
    pub dry_run: bool,
    /// The moment of an archive, in milliseconds since 1970; none = the latest.
    pub at: Option<u64>,
    /// Bytes per second; 0 = no limit, none = the default.
    pub rate: Option<u64>,
}

pub(in super::super) fn run(context: &Context, restore: &Restore) -> Result<Exit, Failure> {
    let opened = Opened::new(&restore.directory, restore.at)?;
    check(&opened.folder, &opened.manifest)?;
    let session = context.client.session().with_timeout(context.timeout);
    let selection = Selection { opened: &opened, prefixes: &restore.prefixes };
    let target = Target::inspect(&session, &restore.prefixes)?;
    let refusal = target.occupied.as_ref().filter(|_| !restore.over).map(occupied);
    // A dry run first shows what --over would do.
    let refusal = match refusal {
        Some(refusal) if !restore.dry_run => return Err(refusal),
        refusal => refusal,
    };
    let total = validation::check(context, &session, &selection)?;

    // All checks have passed: from here on the cluster is changed, unless this is a dry run.
    let raised = (!restore.dry_run).then(|| revisions::raise_above(context, &opened));
    let (summary, outcome) = write_all(context, restore, &selection, &target);
    if let Err(failure) = outcome {
        return Err(summary.incomplete(failure, total, restore, opened.at()));
    }
    summary.print(context.format, restore, opened.at(), raised)?;
    refusal.map_or(Ok(Exit::Done), Err)
}

/// What the cluster holds before the restore.
struct Target {
    holds_keys: bool,
    /// A restored prefix under which the cluster has keys; the empty prefix in a full restore.
    occupied: Option<Key>,
}

impl Target {
    fn inspect(session: &Session, prefixes: &[Key]) -> Result<Target, Failure> {
        let has_keys = |prefix: &Key| {
            let options = ScanOptions { page_items_max: 1, ..ScanOptions::default() };
            block_on(session.scan_keys(prefix.clone(), options).next()).map(|it| it.is_some())
        };
        for prefix in prefixes {
            if has_keys(prefix)? {
                return Ok(Target { holds_keys: true, occupied: Some(prefix.clone()) });
            }
        }
        let holds_keys = match has_keys(&Key::new()) {
            // A client that is restricted to its prefixes shares the cluster with others.
            Err(error) if error.is_forbidden() && !prefixes.is_empty() => true,
            found => found?,
        };
        Ok(Target { holds_keys, occupied: (holds_keys && prefixes.is_empty()).then(Key::new) })
    }
}

fn occupied(prefix: &Key) -> Failure {
    let found = match prefix.is_empty() {
        true => "the cluster is not empty: restore into an empty cluster, or".to_owned(),
        false => format!("the cluster already has keys with the prefix {}:", text::shown(prefix)),
    };
    let words = format!(
        "{found} add --over, which overwrites the keys that are in the backup and keeps all others"
    );
    Failure { exit: Exit::Refused, words }
}

/// Restores all key sets, or only counts in a dry run. The summary is valid after a failure too.
fn write_all(
    context: &Context,
    restore: &Restore,
    selection: &Selection<'_>,
    target: &Target,
) -> (Summary, Result<(), Failure>) {
    let interrupts = match Interrupts::catch() {
        Ok(interrupts) => interrupts,
        Err(error) => {
            let failure = Failure::usage(format!("cannot handle signals: {error}"));
            return (Summary::default(), Err(failure));
        }
    };
    let rate = restore.rate.unwrap_or(if target.holds_keys { RATE_BESIDE_OTHERS } else { 0 });
    let limits = &context.limits;
    let threads = if rate == 0 { threads(limits) } else { threads_beside_others(limits) };
    let shared = Shared {
        policy: Policy {
            expects_keys: target.occupied.is_some(),
            over: restore.over,
            over_ttl: restore.over_ttl,
            dry_run: restore.dry_run,
        },
        pace: Pace::new(rate),
        interrupts,
        failure: Mutex::default(),
        failed: AtomicBool::new(false),
        summary: Mutex::default(),
    };
    let manifest = &selection.opened.manifest;
    let progress = bar(BAR, manifest.bytes());
    // Writers record their failures in `shared`, at once, so that the others stop too.
    let _ = in_parallel(threads, &manifest.sets, |file| {
        let session = context.client.session().with_timeout(context.timeout);
        Writer::new(&session, &shared).restore(selection, file, &progress)
    });
    progress.finish_and_clear();
    shared.finish()
}

/// Calls `work` for each key set, on several threads, until one call fails.
fn in_parallel<E: Send>(
    threads: usize,
    files: &[SetFile],
    work: impl Fn(&SetFile) -> Result<(), E> + Sync,
) -> Result<(), E> {
    let next = AtomicUsize::new(0);
    let failure = Mutex::new(None);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(error) = work(file) {
                        next.store(files.len(), Ordering::Relaxed);
                        failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
                    }
                }
            });
        }
    });
    failure.into_inner().unwrap_or_else(PoisonError::into_inner).map_or(Ok(()), Err)
}
