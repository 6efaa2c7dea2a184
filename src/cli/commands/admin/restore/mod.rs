//! `tandem admin restore`: writes the keys of a backup into a cluster of any size.
//!
//! ```text
//!   verify the backup -> check prefixes, limits and the target -> grant the leases
//!                     -> write each key once -> summary
//! ```
//!
//! Nothing is written until all checks have passed. A restore never deletes an existing key, and
//! every write is conditional (see `key` and `collection`).

#[path = "../../../../backup/restore/collection.rs"]
mod collection;
#[path = "../../../../backup/restore/keep_alive.rs"]
mod keep_alive;
#[path = "../../../../backup/restore/key.rs"]
mod key;
#[path = "../../../../backup/restore/leases.rs"]
mod leases;
#[path = "../../../../backup/restore/rate_limit.rs"]
mod rate_limit;
#[path = "../../../../backup/restore/revisions.rs"]
mod revisions;
#[path = "../../../../backup/restore/selection.rs"]
mod selection;
mod summary;
#[path = "../../../../backup/restore/validation.rs"]
mod validation;
#[path = "../../../../backup/restore/writer.rs"]
mod writer;

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use tandem_client::{ErrorKind, ScanOptions, Session, block_on};
use tandem_protocol::database::Database;
use tandem_protocol::types::Key;
use tandem_server::Exit;
use tandem_server::process::inherited::SignalCatchGuard;

use self::keep_alive::with_keep_alive;
use self::key::ConflictPolicy;
use self::leases::RestoredLeases;
use self::rate_limit::RateLimit;
use self::selection::{RestoreSelection, describe_prefix};
use self::summary::RestoreSummary;
use self::writer::{RestoreWriter, SharedRestoreState};
use crate::backup::recovery_point::{RecoveryPoint, RestoreTime};
use crate::backup::verify::verify_backup;
use crate::backup::{in_parallel, progress_bar, threads, threads_under_load};
use crate::command::{CliCommand, ClientTask, TaskProfile, TaskWorkload, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::timestamp::parse_timestamp;
use crate::parser::values;

const BAR: &str = "{bar:40} {bytes}/{total_bytes} done, {bytes_per_sec}, {eta} left";

/// The default rate, in bytes per second, for a cluster that holds keys and so has other clients.
const RATE_UNDER_LOAD: u64 = 8 << 20;

/// Restore keys from a backup or an archive.
///
/// The target cluster may have any number of key sets and servers. The entire backup is
/// verified before the first write, and a restore never deletes keys. With --at, the writes up
/// to that time are restored, and each transaction entirely or not at all. The restore itself is
/// not atomic.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Backup or archive directory.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Restore only keys that start with PREFIX. May be repeated [default: all keys]
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<OsString>,
    /// Restore only keys of the Redis database N, from 1 to 15, and apply each --prefix within
    /// it [default: all databases, or database 0 with --prefix]
    #[arg(long, value_name = "N", value_parser = database)]
    database: Option<Database>,
    /// Overwrite existing keys, except keys with a TTL or a lease, which may be held locks.
    /// Without this option, the cluster or each --prefix must be empty.
    #[arg(long)]
    over: bool,
    /// Like --over, but also overwrite keys with a TTL or a lease. This includes the held locks of
    /// format 1 and of older clients.
    #[arg(long)]
    over_ttl: bool,
    /// Count the keys that would be created, overwritten or skipped, without writing.
    #[arg(long)]
    dry_run: bool,
    /// Point in time to restore from an archive: '2026-12-23 09:30:00' (UTC),
    /// 2026-12-23T10:30:00+01:00, a Unix timestamp, or an age such as 15m [default: latest]
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp)]
    at: Option<u64>,
    /// Select the writes of an archive by their timestamps, also at a time for which it does not
    /// know their order. The result may have a write without one that preceded it in another key
    /// set.
    #[arg(long)]
    by_timestamp: bool,
    /// Write rate limit per second, such as 100MiB, or 0 for no limit. Each write counts as at
    /// least 1KiB [default: no limit for an empty cluster, otherwise 8MiB]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin backup ./monday
  tandem admin restore ./monday --over --dry-run
  tandem admin restore ./monday --over

Recovering a deleted prefix from an archive:
  tandem admin restore ./archive --prefix user/ --at 15m";

/// Parses a rate in bytes per second.
fn rate(text: &str) -> Result<u64, String> {
    let size = text.trim().trim_end_matches("/s");
    let bytes = size.parse().ok().or_else(|| tandem_config::bytes_of(size));
    bytes.ok_or_else(|| "expected a size such as 500KiB or 100MiB".to_owned())
}

fn database(text: &str) -> Result<Database, &'static str> {
    let database = text.parse::<u8>().ok().and_then(Database::new);
    database.filter(|it| *it != Database::DEFAULT).ok_or("expected a number from 1 to 15")
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let time = RestoreTime { at: self.at, by_timestamp: self.by_timestamp };
        let Args { directory, prefixes, database, over, over_ttl, dry_run, rate, .. } = self;
        let prefixes = prefixes.into_iter().map(|prefix| values::bytes("PREFIX", prefix));
        let mut prefixes: Vec<Key> = prefixes.collect::<Result<_, _>>()?;
        if let Some(database) = database {
            if prefixes.is_empty() {
                prefixes.push(Key::new());
            }
            prefixes = prefixes.iter().map(|prefix| database.key(prefix)).collect();
        }
        let over = over || over_ttl;
        Ok(ValidatedTask::client(RestoreTask {
            directory,
            prefixes,
            over,
            over_ttl,
            dry_run,
            time,
            rate,
        }))
    }
}

#[derive(Debug)]
struct RestoreTask {
    directory: PathBuf,
    /// Only keys with one of these prefixes are restored; all keys if there is none.
    prefixes: Vec<Key>,
    /// Existing keys without a TTL are overwritten.
    over: bool,
    /// Existing keys with a TTL are overwritten too.
    over_ttl: bool,
    dry_run: bool,
    time: RestoreTime,
    /// Bytes per second. Zero is unlimited, and none selects the default.
    rate: Option<u64>,
}

impl ClientTask for RestoreTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::ADMIN }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let point = RecoveryPoint::new(&self.directory, self.time)?;
        verify_backup(&point.directory, &point.manifest)?;
        let session = context.session();
        let selection = RestoreSelection { point: &point, prefixes: &self.prefixes };
        let target = TargetClusterState::inspect(&session, &self.prefixes)?;
        let refusal = target.occupied.as_ref().filter(|_| !self.over).map(occupied);
        // A dry run first shows the effect of --over.
        let refusal = match refusal {
            Some(refusal) if !self.dry_run => return Err(refusal),
            refusal => refusal,
        };
        let total = validation::check(context, &session, &selection)?;

        // All checks have passed: from here on the cluster is changed, unless this is a dry run.
        let raised = (!self.dry_run).then(|| revisions::raise_above(context, &selection));
        let (summary, outcome) = write_all(context, self, &selection, &target);
        if let Err(failure) = outcome {
            return Err(summary.incomplete(failure, total, self, point.at()));
        }
        summary.print(context.format, self, point.at(), raised)?;
        refusal.map_or(Ok(Exit::Success), Err)
    }
}

/// The state of the cluster before the restore.
struct TargetClusterState {
    holds_keys: bool,
    /// A restored prefix under which the cluster has keys; the empty prefix in a full restore.
    occupied: Option<Key>,
}

impl TargetClusterState {
    fn inspect(session: &Session, prefixes: &[Key]) -> Result<TargetClusterState, CommandError> {
        let has_keys = |prefix: &Key| {
            let options = ScanOptions { page_items_max: 1, ..ScanOptions::default() };
            block_on(session.scan_keys(prefix.clone(), options).next()).map(|it| it.is_some())
        };
        for prefix in prefixes {
            if has_keys(prefix)? {
                return Ok(TargetClusterState { holds_keys: true, occupied: Some(prefix.clone()) });
            }
        }
        let holds_keys = match has_keys(&Key::new()) {
            // A client that is restricted to its prefixes shares the cluster with others.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && !prefixes.is_empty() => {
                true
            }
            found => found?,
        };
        Ok(TargetClusterState {
            holds_keys,
            occupied: (holds_keys && prefixes.is_empty()).then(Key::new),
        })
    }
}

fn occupied(prefix: &Key) -> CommandError {
    let found = match prefix.is_empty() {
        true => "the cluster is not empty: restore into an empty cluster, or".to_owned(),
        false => format!("the cluster already has keys {}:", describe_prefix(prefix)),
    };
    let message = format!(
        "{found} add --over, which overwrites the keys that are in the backup and keeps all others"
    );
    CommandError { exit: Exit::Refused, message }
}

/// Restores all key sets, or only counts in a dry run. The summary is valid after a failure too.
fn write_all(
    context: &CommandContext,
    restore: &RestoreTask,
    selection: &RestoreSelection<'_>,
    target: &TargetClusterState,
) -> (RestoreSummary, Result<(), CommandError>) {
    let interrupts = match SignalCatchGuard::catch() {
        Ok(interrupts) => interrupts,
        Err(error) => {
            let failure = CommandError::usage(format!("cannot handle signals: {error}"));
            return (RestoreSummary::default(), Err(failure));
        }
    };
    let rate = restore.rate.unwrap_or(if target.holds_keys { RATE_UNDER_LOAD } else { 0 });
    let limits = &context.limits;
    let threads = if rate == 0 { threads(limits) } else { threads_under_load(limits) };
    let shared = SharedRestoreState {
        policy: ConflictPolicy {
            expects_keys: target.occupied.is_some(),
            over: restore.over,
            over_ttl: restore.over_ttl,
            dry_run: restore.dry_run,
        },
        rate_limit: RateLimit::new(rate),
        interrupts,
        failure: Mutex::default(),
        failed: AtomicBool::new(false),
        summary: Mutex::default(),
    };
    let manifest = &selection.point.manifest;
    let progress = progress_bar(BAR, manifest.bytes());
    // Writers record their failures in `shared`, at once, so that the others stop too.
    let _ = with_keep_alive(&context.session(), |keep_alive| {
        let leases = RestoredLeases::grant(&context.session(), selection, &shared, keep_alive)?;
        in_parallel(threads, &manifest.sets, |file| {
            let session = context.session();
            RestoreWriter::new(&session, &leases, &shared).restore(selection, file, &progress)
        })
    });
    progress.finish_and_clear();
    shared.finish()
}
