//! `tandem admin restore`: writes the keys of a backup into a cluster of any size.

mod summary;

use std::ffi::OsString;
use std::path::PathBuf;

use tandem_backup::BackupError;
use tandem_backup::namespaces::{SHARED_NAME, SavedNamespace};
use tandem_backup::restore::{Restore, RestoreOptions, RestoreTime};
use tandem_protocol::database::DatabaseNumber;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::settings::Namespace;
use tandem_protocol::types::{Key, KeySet};
use tandem_server::{Exit, print_stderr};

use super::raise;
use crate::command::{CliCommand, ClientTask, TaskProfile, TaskWorkload, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::namespaces;
use crate::parser::globals::GlobalOptions;
use crate::parser::timestamp::parse_timestamp;
use crate::parser::values;

/// Restore keys from a backup or an archive.
///
/// The target cluster may have any number of key sets and servers. The entire backup is
/// verified before the first write, and only --replace deletes keys. With --at, the writes up
/// to that time are restored, and each transaction entirely or not at all. The restore itself is
/// not atomic. It includes all namespaces, unless --namespace, --prefix or --database selects keys.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Backup or archive directory.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Restore only keys that start with PREFIX. May be repeated [default: all keys]
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<OsString>,
    /// Restore only keys of the Redis database N, which is not 0, and apply each --prefix within
    /// it [default: all databases, or database 0 with --prefix]
    #[arg(long, value_name = "N", value_parser = database)]
    database: Option<DatabaseNumber>,
    /// With --namespace: restore the keys of this namespace of the backup; `default` is the shared
    /// keyspace [default: the one with the same name]
    #[arg(long, value_name = "NAME")]
    from_namespace: Option<String>,
    /// With --namespace: delete its keys first, so that it has exactly those of the backup.
    /// --prefix and --database also limit which keys are deleted.
    #[arg(long, conflicts_with = "omitted_by")]
    replace: bool,
    /// Restore only the damaged keys that the incomplete backup in DIR omits, and keep all
    /// existing keys [default: restore all keys].
    #[arg(long, value_name = "DIR")]
    #[arg(conflicts_with_all = ["over", "over_ttl", "prefixes", "database"])]
    omitted_by: Option<PathBuf>,
    /// Restore only keys of these key sets of the cluster, such as 3,5 after they were lost.
    /// Existing keys are kept, unless --over is given [default: all key sets]
    #[arg(long, value_name = "N,...", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["replace", "omitted_by"])]
    key_sets: Vec<u16>,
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
  tandem admin restore ./archive --prefix user/ --at 15m

Returning one namespace to an earlier time:
  tandem admin restore ./archive --namespace shop --at 1m --replace

Refilling lost key sets, without changing the others:
  tandem admin restore ./monday --key-sets 3,5

Recovering keys that were damaged on every replica:
  tandem admin backup ./damaged
  tandem admin scrub --discard-damaged --accept-loss
  tandem admin restore ./monday --omitted-by ./damaged";

/// Parses a rate in bytes per second.
fn rate(text: &str) -> Result<u64, String> {
    let size = text.trim().trim_end_matches("/s");
    let bytes = size.parse().ok().or_else(|| tandem_config::bytes_of(size));
    bytes.ok_or_else(|| "expected a size such as 500KiB or 100MiB".to_owned())
}

fn database(text: &str) -> Result<DatabaseNumber, &'static str> {
    let number = text.parse::<u8>().ok().filter(|number| *number > 0);
    number
        .and_then(DatabaseNumber::new)
        .ok_or("expected a number from 1 to 15, or more in a namespace")
}

impl CliCommand for Args {
    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        let is_shared = globals.namespace.as_deref().is_none_or(|name| name == SHARED_NAME);
        if is_shared && self.replace || globals.namespace.is_none() && self.from_namespace.is_some()
        {
            return Err(
                "--replace and --from-namespace need --namespace, and --replace cannot be \
                        used for the shared keyspace"
                    .to_owned(),
            );
        }
        let (from_namespace, replaces) =
            (self.from_namespace.or(globals.namespace.clone()), self.replace);
        let key_sets = self.key_sets.into_iter().map(KeySet).collect();
        let time = RestoreTime { at: self.at, by_timestamp: self.by_timestamp };
        let Args {
            directory, prefixes, database, omitted_by, over, over_ttl, dry_run, rate, ..
        } = self;
        let prefixes = prefixes.into_iter().map(|prefix| values::bytes("PREFIX", prefix));
        let mut prefixes: Vec<Key> = prefixes.collect::<Result<_, _>>()?;
        if let Some(database) = database {
            if is_shared && Keyspace::Shared.numbered(database.get()).is_none() {
                return Err("--database expects a number from 1 to 15".to_owned());
            }
            if prefixes.is_empty() {
                prefixes.push(Key::new());
            }
            prefixes = prefixes.iter().map(|prefix| database.key(prefix)).collect();
        }
        let over_ttl = over_ttl || replaces;
        let over = over || over_ttl;
        let options = RestoreOptions {
            directory,
            prefixes,
            from_namespace,
            replaces,
            omitted_by,
            key_sets,
            over,
            over_ttl,
            dry_run,
            time,
            rate,
        };
        Ok(ValidatedTask::client(options))
    }
}

impl ClientTask for RestoreOptions {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::ADMIN }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let backup_context = context.for_backup();
        let create = |SavedNamespace { prefix, namespace, .. }: &SavedNamespace| {
            let is_sharded = prefix.key_set().is_none();
            let mut namespace = namespace.clone();
            namespace.options.is_offline = false;
            namespaces::create(context, prefix.id(), is_sharded, namespace.clone()).map_err(
                |error| {
                    let (name, cause) = (&namespace.name, error.message);
                    BackupError::unavailable(format!("cannot create the namespace {name}: {cause}"))
                },
            )
        };
        let restore = Restore::check(&backup_context, self, &create)?;

        // All checks have passed: from here on the cluster is changed, unless this is a dry run.
        let raised = (!self.dry_run).then(|| raise_revisions(context, &restore));
        let written = restore.write().map_err(|it| summary::incomplete(it, &restore, self))?;
        let restored_bytes = written.written().plus(written.unchanged).bytes;
        summary::print(written, context.format, self, &restore, raised)?;
        warn_about_size(context, restored_bytes);
        restore.require_complete()?;
        restore.refusal().map_or(Ok(Exit::Success), |refusal| Err(refusal.into()))
    }
}

/// An administrator can write beyond the size of a namespace, but its application cannot.
fn warn_about_size(context: &CommandContext, restored_bytes: u64) {
    if let Ok(Some(Namespace { name, options, .. })) = namespaces::selected(context)
        && let Some(bytes_max) = options.bytes_max.filter(|max| restored_bytes >= *max)
    {
        print_stderr(format_args!(
            "tandem: warning: the keys take {restored_bytes} bytes, and the size of {name} is \
             {bytes_max} bytes; raise it with `tandem namespace set {name} --size SIZE`"
        ));
    }
}

/// Returns whether all new revisions will be above those of the backup. If not, it has printed a
/// warning: a restore must also work without the metaserver.
fn raise_revisions(context: &CommandContext, restore: &Restore<'_>) -> bool {
    let raise = || restore.revision_floor()?.map_or(Ok(()), |it| raise::to_floor(context, it));
    let Err(CommandError { message, .. }) = raise() else { return true };
    print_stderr(format_args!(
        "tandem: warning: revisions were not raised above those of the backup: {message}. The \
         keys are restored anyway, but revisions and fencing tokens of the old cluster may be \
         issued again. Fix the cause, then repeat the restore with --over"
    ));
    false
}
