//! Writes the keys of a backup into a cluster of any size.
//!
//! ```text
//!   verify the backup -> check prefixes, limits and the target -> grant the leases
//!                     -> write each key once -> summary
//! ```
//!
//! Nothing is written until all checks have passed. Only `--replace` deletes existing keys, and
//! every write is conditional (see `key` and `collection`).

mod collection;
mod keep_alive;
pub mod key;
mod leases;
mod namespaces;
mod rate_limit;
pub mod replace;
mod revisions;
mod selection;
mod summary;
mod validation;
mod writer;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use tandem_client::{ErrorKind, ScanOptions, Session, block_on};
use tandem_protocol::keyspace::{Keyspace, has_prefix};
use tandem_protocol::types::{Key, KeySet};

use self::keep_alive::with_keep_alive;
use self::key::ConflictPolicy;
use self::leases::RestoredLeases;
use self::rate_limit::RateLimit;
use self::selection::{RestoreSelection, TargetKeySets, describe_prefix};
use self::writer::{RestoreWriter, SharedRestoreState};
use crate::omissions::OmittedKeys;
use crate::recovery_point::RecoveryPoint;
use crate::text::counted;
use crate::transfer::field_ttls::ClusterClock;
use crate::verify::verify_backup;
use crate::{BackupContext, BackupError, Stage, in_parallel, threads, threads_under_load};

pub use self::key::SkipReason;
pub use self::namespaces::NamespaceCreator;
pub use self::summary::{IncompleteRestore, KeyAndByteCount, RestoreSummary};
pub use crate::replay::RestoreTime;

/// The default rate, in bytes per second, for a cluster that holds keys and so has other clients.
const RATE_UNDER_LOAD: u64 = 8 << 20;

#[derive(Debug)]
pub struct RestoreOptions {
    pub directory: PathBuf,
    /// Only keys with one of these prefixes are restored; all keys if there is none.
    pub prefixes: Vec<Key>,
    /// Only this namespace of the backup is restored, into the keyspace of the context.
    pub from_namespace: Option<String>,
    /// The selected keys of the namespace are deleted first.
    pub replaces: bool,
    /// Only keys that this other backup omits are restored, and existing keys are kept.
    pub omitted_by: Option<PathBuf>,
    /// Unless empty, only keys of these key sets of the cluster are restored, and existing keys are
    /// kept without `over`.
    pub key_sets: Vec<KeySet>,
    /// Existing keys without a TTL are overwritten.
    pub over: bool,
    /// Existing keys with a TTL are overwritten too.
    pub over_ttl: bool,
    pub dry_run: bool,
    pub time: RestoreTime,
    /// Bytes per second. Zero is unlimited, and none selects the default.
    pub rate: Option<u64>,
}

impl RestoreOptions {
    /// Whether only absent keys are restored.
    #[must_use]
    pub fn keeps_existing(&self) -> bool {
        self.omitted_by.is_some() || !self.key_sets.is_empty() && !self.over
    }
}

/// A restore that has passed all checks, and has not written anything.
pub struct Restore<'a> {
    context: &'a BackupContext,
    options: &'a RestoreOptions,
    point: RecoveryPoint,
    /// `options.prefixes`, in the keyspace of the context.
    prefixes: Vec<Key>,
    omitted: Option<OmittedKeys>,
    key_sets: Option<TargetKeySets>,
    target: TargetClusterState,
    /// The number of keys to restore.
    pub keys: u64,
    /// In a dry run, the keys of the namespaces that would be created.
    uncreated: KeyAndByteCount,
}

impl<'a> Restore<'a> {
    pub fn check(
        context: &'a BackupContext,
        options: &'a RestoreOptions,
        create: NamespaceCreator<'_>,
    ) -> Result<Restore<'a>, BackupError> {
        let frontend = context.frontend;
        let omitted = options.omitted_by.as_deref().map(OmittedKeys::of_backup).transpose()?;
        let mut point =
            RecoveryPoint::open(&options.directory, options.time, &mut |it| frontend.warn(&it))?;
        verify_backup(&point.directory, &point.manifest, frontend)?;
        let session = context.session();
        let key_sets = match &options.key_sets[..] {
            [] => None,
            sets => Some(TargetKeySets::new(block_on(session.engine().spread())?, sets)?),
        };
        let missing;
        (point.keyspaces, missing) = namespaces::plan(context, options, &point.namespaces)?;
        let keyspace = context.keyspace;
        let mut prefixes =
            Vec::from_iter(options.prefixes.iter().map(|it| keyspace.qualify_prefix(it)));
        if prefixes.is_empty() && keyspace != Keyspace::Shared {
            prefixes.push(Key::copy_from_slice(keyspace.prefix()));
        }
        let mut target = match key_sets {
            // A scan would also need the other key sets, which may be unavailable.
            Some(_) => TargetClusterState { holds_keys: true, occupied: Some(Key::new()) },
            None => TargetClusterState::inspect(&session, &prefixes)?,
        };
        target.holds_keys |= keyspace != Keyspace::Shared;
        for other in point.keyspaces.0.values().filter(|other| **other != keyspace) {
            if target.occupied.is_none()
                && has_keys(&session, &Key::copy_from_slice(other.prefix()))?
            {
                target = TargetClusterState { holds_keys: true, occupied: Some(Key::new()) };
            }
        }
        let mut restore = Restore {
            context,
            options,
            point,
            prefixes,
            omitted,
            key_sets,
            target,
            keys: 0,
            uncreated: KeyAndByteCount::default(),
        };
        if let Some(refusal) = restore.refusal().filter(|_| !options.dry_run) {
            return Err(refusal);
        }
        if options.dry_run {
            let keyspaces = missing.iter().map(|saved| Keyspace::Namespace(saved.prefix));
            let counts = restore.count_keys(&Vec::from_iter(keyspaces))?;
            for (saved, count) in missing.iter().zip(counts) {
                let (name, keys) = (&saved.namespace.name, counted(count, "key"));
                frontend.warn(&format!("the namespace {name} would be created, with {keys}"));
            }
        } else {
            for saved in missing {
                let name = &saved.namespace.name;
                let created = Keyspace::Namespace(create(&saved)?);
                restore.point.keyspaces.0.insert(Keyspace::Namespace(saved.prefix), created);
                frontend.warn(&format!("created the namespace {name}"));
            }
        }
        restore.keys = validation::check(context, &session, &restore.selection())?;
        Ok(restore)
    }

    /// The number of keys in each of the backup's `keyspaces`, which have no target yet.
    fn count_keys(&mut self, keyspaces: &[Keyspace]) -> Result<Vec<u64>, BackupError> {
        let mut counts = BTreeMap::from_iter(keyspaces.iter().map(|&keyspace| (keyspace, 0)));
        let unchanged = keyspaces.iter().map(|&keyspace| (keyspace, keyspace)).collect();
        let targets = std::mem::replace(&mut self.point.keyspaces.0, unchanged);
        let (selection, mut total) = (self.selection(), KeyAndByteCount::default());
        for file in self.point.manifest.sets.iter().filter(|_| !keyspaces.is_empty()) {
            for part in selection.index_parts(file) {
                for (key, version) in &part?.into_entries() {
                    *counts.entry(Keyspace::of(key)).or_default() += 1;
                    total.keys += 1;
                    total.bytes += (key.len() + version.value_bytes) as u64;
                }
            }
        }
        (self.point.keyspaces.0, self.uncreated) = (targets, total);
        Ok(keyspaces.iter().map(|keyspace| counts[keyspace]).collect())
    }

    /// Why the cluster's keys forbid this restore. A dry run continues, to show what overwriting
    /// them would do.
    pub fn refusal(&self) -> Option<BackupError> {
        let expects_empty = !self.options.over && !self.options.keeps_existing();
        self.target.occupied.as_ref().filter(|_| expects_empty).map(occupied)
    }

    /// Fails if the backup omits keys, and names them. All other keys can be restored.
    pub fn require_complete(&self) -> Result<(), BackupError> {
        crate::require_complete("backup", &self.point.manifest.omitted, self.context.frontend)
    }

    /// The point in time as RFC 3339; none for a backup.
    pub fn at(&self) -> Option<String> {
        self.point.at()
    }

    /// The time with which another restore selects the same state; none for a backup.
    pub fn selected_by(&self) -> Option<String> {
        self.point.selected_by()
    }

    /// Restores all key sets, or only counts in a dry run.
    pub fn write(&self) -> Result<RestoreSummary, IncompleteRestore> {
        let Restore { context, options, point, target, .. } = self;
        let signals = context.frontend.catch_signals();
        let signals = signals.map_err(|cause| RestoreSummary::default().incomplete(cause))?;
        let (mut deleted, mut kept) = (0, 0);
        // A dry run would count the keys under overlapping prefixes twice.
        let mut replaced = Vec::from_iter(self.prefixes.iter().filter(|_| options.replaces));
        replaced.sort();
        replaced.dedup_by(|longer, shorter| has_prefix(longer, shorter));
        for prefix in replaced {
            let count = block_on(replace::delete_keys(&context.session(), prefix, options.dry_run));
            let count = count.map_err(|cause| RestoreSummary::default().incomplete(cause))?;
            (deleted, kept) = (deleted + count.deleted, kept + count.kept);
        }
        if kept > 0 {
            let kept = counted(kept, "key");
            context.frontend.warn(&format!(
                "warning: --replace has not deleted {kept} that other clients wrote meanwhile"
            ));
        }
        let rate = options.rate.unwrap_or(if target.holds_keys { RATE_UNDER_LOAD } else { 0 });
        let limits = &context.limits;
        let threads = if rate == 0 { threads(limits) } else { threads_under_load(limits) };
        let RestoreOptions { over, over_ttl, dry_run, .. } = **options;
        // A dry run has not deleted the keys that it replaces.
        let expects_keys = target.occupied.is_some() && !(dry_run && options.replaces);
        let keeps_existing = options.keeps_existing();
        let shared = SharedRestoreState {
            policy: ConflictPolicy { expects_keys, keeps_existing, over, over_ttl, dry_run },
            rate_limit: RateLimit::new(rate),
            saved_at: point.ttl_clock,
            clock: ClusterClock::default(),
            frontend: context.frontend,
            signals,
            failure: Mutex::default(),
            failed: AtomicBool::new(false),
            summary: Mutex::new(RestoreSummary { created: self.uncreated, ..Default::default() }),
        };
        let selection = &self.selection();
        let progress = &context.frontend.start(Stage::Restore, Some(point.manifest.bytes()));
        // Writers record their failures in `shared`, at once, so that the others stop too.
        let _ = with_keep_alive(&context.session(), |keep_alive| {
            let leases = RestoredLeases::grant(&context.session(), selection, &shared, keep_alive)?;
            in_parallel(threads, &point.manifest.sets, |file| {
                let session = context.session();
                RestoreWriter::new(&session, &leases, &shared).restore(selection, file, progress)
            })
        });
        shared.finish().map(|summary| RestoreSummary { deleted, ..summary })
    }

    fn selection(&self) -> RestoreSelection<'_> {
        let prefixes = &self.prefixes;
        let omitted = self.omitted.as_ref();
        RestoreSelection { point: &self.point, prefixes, omitted, key_sets: self.key_sets.as_ref() }
    }
}

/// The state of the cluster before the restore.
struct TargetClusterState {
    holds_keys: bool,
    /// A restored prefix under which the cluster has keys; the empty prefix in a full restore.
    occupied: Option<Key>,
}

impl TargetClusterState {
    fn inspect(session: &Session, prefixes: &[Key]) -> Result<TargetClusterState, BackupError> {
        let has_keys = |prefix: &Key| has_keys(session, prefix);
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
        let occupied = (holds_keys && prefixes.is_empty()).then(Key::new);
        Ok(TargetClusterState { holds_keys, occupied })
    }
}

fn has_keys(session: &Session, prefix: &Key) -> tandem_client::Result<bool> {
    let options = ScanOptions { page_items_max: 1, ..ScanOptions::default() };
    block_on(session.scan_keys(prefix.clone(), options).next()).map(|it| it.is_some())
}

fn occupied(prefix: &Key) -> BackupError {
    let found = match prefix.is_empty() {
        true => "the cluster is not empty: restore into an empty cluster, or".to_owned(),
        false if Keyspace::of(prefix) != Keyspace::Shared => {
            "the namespace already has keys: add --replace, which deletes them first, or".to_owned()
        }
        false => format!("the cluster already has keys {}:", describe_prefix(prefix)),
    };
    let message = format!(
        "{found} add --over, which overwrites the keys that are in the backup and keeps all \
         others; to restore only lost key sets, add --key-sets instead"
    );
    BackupError::refused(message)
}
