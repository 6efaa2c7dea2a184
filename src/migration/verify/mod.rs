//! Compares every key and function of the source with Tandem, while both may be changing.
//!
//! A key that differs is compared again once the importer has caught up. It is reported only if
//! `WATCH` shows that the source has not changed it during such a comparison.

mod content;

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tandem_backup::remote::RedisServer;
use tandem_backup::remote::clock::ServerClock;
use tandem_backup::remote::info::InfoReport;
use tandem_backup::{BackupContext, BackupError, ClusterClock, Progress, Stage};
use tandem_client::{ScanOptions, Session, block_on};
use tandem_protocol::database::{Database, is_functions_key};
use tandem_rdb::reader::describe_key;
use tandem_redis::follow::{FollowCheckpoint, FollowScope};

use self::content::KeyContent;
use crate::functions::FunctionLibraries;
use crate::lag::{StaleKeys, catch_up};
use crate::source::{ShardClient, Source};
use crate::wall_ms;

/// The keys that are read at a time.
const BATCH_KEYS: usize = 256;

/// The keys that are compared again are collected up to this number.
const SUSPECTS_MAX: usize = 16_384;

/// How often a key is compared under `WATCH`.
const WATCHED_ATTEMPTS: usize = 2;

/// Once this many differences are confirmed and listed, further ones are only counted.
const LISTED_MAX: usize = 100;

#[derive(Debug, Default)]
pub struct Verification {
    /// The keys that the source has listed.
    pub compared: u64,
    pub different: u64,
    /// The keys that the source changed during every comparison.
    pub changing: u64,
    pub differences: Vec<String>,
    pub changing_keys: Vec<String>,
}

struct KeyDifference {
    key: Bytes,
    source: KeyContent,
    difference: String,
}

struct Verifier<'a> {
    context: &'a BackupContext,
    session: Session,
    clock: ClusterClock,
    scope: FollowScope,
    shards: Vec<ShardClient>,
    /// The number of databases that the source has.
    databases: u8,
    is_followed: bool,
    /// The keys that have differed once, with their content on the source at that time.
    suspects: BTreeMap<Bytes, KeyContent>,
    result: Verification,
    progress: Progress,
}

/// Converts the errors of both sides.
struct VerifyError(BackupError);

impl From<io::Error> for VerifyError {
    fn from(error: io::Error) -> VerifyError {
        VerifyError(match error.kind() {
            io::ErrorKind::TimedOut => BackupError::unavailable(error.to_string()),
            _ => BackupError::local(error.to_string()),
        })
    }
}

impl From<BackupError> for VerifyError {
    fn from(error: BackupError) -> VerifyError {
        VerifyError(error)
    }
}

pub fn run(context: &BackupContext, server: &RedisServer) -> Result<Verification, BackupError> {
    let verify = || {
        let mut source = Source::new(server, context.timeout);
        let session = context.session();
        let checkpoint = block_on(FollowCheckpoint::read(&session, context.keyspace))
            .map_err(BackupError::unavailable)?;
        let mut shards = source.clients()?;
        let mut verifier = Verifier {
            databases: shards[0].count_databases(context.keyspace, context.databases)?,
            context,
            session,
            clock: ClusterClock::default(),
            scope: source.scope(context.keyspace),
            shards,
            is_followed: checkpoint.is_some_and(|found| !found.phase.has_ended()),
            suspects: BTreeMap::new(),
            result: Verification::default(),
            progress: context.frontend.start(Stage::Compare, None),
        };
        verifier.catch_up()?;
        verifier.compare_functions()?;
        (0..verifier.shards.len()).try_for_each(|shard| verifier.scan_source(shard))?;
        verifier.scan_tandem()?;
        verifier.settle_suspects()?;
        Ok(verifier.result)
    };
    verify().map_err(|VerifyError(error)| BackupError {
        message: format!("cannot verify {}: {}", server.url, error.message),
        ..error
    })
}

impl Verifier<'_> {
    fn catch_up(&mut self) -> io::Result<()> {
        if self.is_followed {
            catch_up(
                &self.session,
                self.scope.keyspace,
                &mut self.shards,
                StaleKeys::Earlier,
                self.context.timeout,
            )?;
        }
        Ok(())
    }

    /// With a database in the URL, the cluster may also have the libraries of other applications.
    fn compare_functions(&mut self) -> io::Result<()> {
        let mut found = FunctionLibraries::of_source(&mut self.shards)?;
        for _ in 0..WATCHED_ATTEMPTS {
            self.catch_up()?;
            let own = FunctionLibraries::of_cluster(&self.session, self.scope.keyspace)?;
            let differences = match &found {
                Ok(source) if self.scope.database.is_some() => source.missing_in(&own),
                Ok(source) => [source.missing_in(&own), source.extra_in(&own)].concat(),
                Err(cause) => vec![cause.clone()],
            };
            let again = FunctionLibraries::of_source(&mut self.shards)?;
            if again == found {
                self.result.different += differences.len() as u64;
                self.result.differences.extend(differences.into_iter().take(LISTED_MAX));
                return Ok(());
            }
            found = again;
        }
        self.result.changing += 1;
        self.result.changing_keys.push("a function library".to_owned());
        Ok(())
    }

    fn scan_source(&mut self, shard: usize) -> Result<(), VerifyError> {
        for number in InfoReport::read(&mut self.shards[shard].connection, "keyspace")?.databases()
        {
            let database = self.scope.keyspace.numbered(number);
            let Some(database) = database.filter(|it| it.index() < self.context.databases) else {
                if self.scope.database.is_none() {
                    self.add_difference(format!(
                        "database {number} has keys, and Tandem has no such database"
                    ));
                }
                continue;
            };
            let mut cursor =
                self.scope.database.is_none_or(|own| own == database).then(|| b"0".to_vec());
            while let Some(from) = cursor {
                let client = &mut self.shards[shard];
                client.select(&database.key_prefix(&Bytes::new()))?;
                let (next, mut names) = client.connection.scan(&from)?;
                cursor = Some(next).filter(|next| next != b"0");
                // A node lists leftover keys of other nodes' slots.
                names.retain(|name| client.primary.has_name(name));
                let keys = Vec::from_iter(names.into_iter().map(|name| database.key(&name.into())));
                self.result.compared += keys.len() as u64;
                self.progress.advance(keys.len() as u64);
                let differing = self.differences(&keys)?.into_iter().map(|it| (it.key, it.source));
                self.suspect(differing)?;
            }
        }
        Ok(())
    }

    /// Finds the keys that the source lacks.
    fn scan_tandem(&mut self) -> Result<(), VerifyError> {
        let prefix = self
            .scope
            .database
            .as_ref()
            .map_or(self.scope.keyspace.prefix(), Database::prefix)
            .to_vec();
        let mut scan = self.session.scan_keys(prefix, ScanOptions::default());
        let mut keys = Vec::new();
        loop {
            let next = block_on(scan.next_key()).map_err(BackupError::from)?;
            let is_last = next.is_none();
            let key = next.map(|found| found.key);
            keys.extend(key.filter(|key| self.scope.has_key(key) && !is_functions_key(key)));
            if is_last || keys.len() == BATCH_KEYS {
                self.suspect_missing(&std::mem::take(&mut keys))?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    fn suspect_missing(&mut self, keys: &[Bytes]) -> Result<(), VerifyError> {
        let mut missing = Vec::new();
        let foreign = self.for_groups(keys, |client, keys, names| {
            client.connection.send_all(names.iter().map(|name| [&b"EXISTS"[..], name]))?;
            for key in keys {
                missing.extend((client.connection.number(':')? == 0).then(|| key.clone()));
            }
            Ok(())
        })?;
        self.suspect(missing.into_iter().chain(foreign).map(|key| (key, KeyContent::Absent)))
    }

    fn suspect(
        &mut self,
        keys: impl Iterator<Item = (Bytes, KeyContent)>,
    ) -> Result<(), VerifyError> {
        self.suspects.extend(keys);
        if self.suspects.len() < SUSPECTS_MAX { Ok(()) } else { self.settle_suspects() }
    }

    fn settle_suspects(&mut self) -> Result<(), VerifyError> {
        let suspects = std::mem::take(&mut self.suspects);
        for keys in Vec::from_iter(suspects.keys().cloned()).chunks(BATCH_KEYS) {
            self.catch_up()?;
            for KeyDifference { key, source, .. } in self.differences(keys)? {
                if !source.has_contents_of(&suspects[&key]) {
                    self.add_changing(&key);
                } else if self.result.differences.len() < LISTED_MAX {
                    self.confirm(&key)?;
                } else {
                    self.result.different += 1;
                }
            }
        }
        Ok(())
    }

    fn add_changing(&mut self, key: &[u8]) {
        self.result.changing += 1;
        if self.result.changing_keys.len() < LISTED_MAX {
            let (database, name) = Database::split(key);
            self.result.changing_keys.push(describe_key(name, database.index().into()));
        }
    }

    fn confirm(&mut self, key: &Bytes) -> Result<(), VerifyError> {
        let (database, name) = Database::split(key);
        let shard = self.shards.iter().position(|shard| shard.primary.has_name(name));
        let shard = shard.expect("every slot has a primary");
        let keys = std::slice::from_ref(key);
        for _ in 0..WATCHED_ATTEMPTS {
            let client = &mut self.shards[shard];
            if database.index() < self.databases {
                client.select(key)?;
                client.connection.send(&[b"WATCH", name])?;
                client.connection.reply('+')?;
            }
            self.catch_up()?;
            let difference = self.differences(keys)?.pop();
            let connection = &mut self.shards[shard].connection;
            connection.call("MULTI")?;
            connection.send(&[b"EXEC"])?;
            match (difference, connection.number('*')?) {
                (None, _) => return Ok(()),
                (Some(KeyDifference { difference, .. }), 0) => {
                    let key = describe_key(name, database.index().into());
                    self.add_difference(format!("{key} {difference}"));
                    return Ok(());
                }
                (Some(_), _) => {}
            }
        }
        self.add_changing(key);
        Ok(())
    }

    fn add_difference(&mut self, difference: String) {
        self.result.different += 1;
        self.result.differences.push(difference);
    }

    fn differences(&mut self, keys: &[Bytes]) -> Result<Vec<KeyDifference>, VerifyError> {
        let mut found = Vec::new();
        let foreign = self.for_groups(keys, |client, keys, names| {
            let ahead_ms = ServerClock::read(&mut client.connection)?.ahead_ms();
            for pipeline in client.dump_pipelines(names)? {
                let connection = &mut client.connection;
                let names = &names[pipeline.clone()];
                connection.send_all(
                    names.iter().flat_map(|name| [[&b"PTTL"[..], name], [b"DUMP", name]]),
                )?;
                let asked_ms = wall_ms();
                for key in &keys[pipeline] {
                    let ttl_ms = connection.number(':')?;
                    let payload = connection.payload()?;
                    let deadline_ms = (ttl_ms >= 0).then(|| asked_ms.saturating_add(ttl_ms));
                    let content = KeyContent::of_payload(payload.as_deref(), deadline_ms, ahead_ms);
                    found.push((key.clone(), content));
                }
            }
            Ok(())
        })?;
        found.extend(foreign.into_iter().map(|key| (key, KeyContent::Absent)));
        let key_bytes_max = self.context.limits.key_bytes_max as usize;
        let read = async |key: &Bytes| match key.len() > key_bytes_max {
            true => Ok(KeyContent::Absent),
            false => KeyContent::read(&self.session, &self.clock, key).await,
        };
        let own = block_on(try_join_all(found.iter().map(|(key, _)| read(key))))?;
        let pairs = found.into_iter().zip(own);
        let now_ms = wall_ms();
        let compare = |((key, source), own): ((Bytes, KeyContent), KeyContent)| {
            Some(KeyDifference { difference: source.difference(&own, now_ms)?, key, source })
        };
        Ok(pairs.filter_map(compare).collect())
    }

    /// Passes the keys of each shard and database, with their names, once the database is selected.
    /// Returns the keys of databases that the source does not have.
    fn for_groups(
        &mut self,
        keys: &[Bytes],
        mut visit: impl FnMut(&mut ShardClient, &[Bytes], &[Bytes]) -> io::Result<()>,
    ) -> io::Result<Vec<Bytes>> {
        let has_database = |key: &Bytes| Database::split(key).0.index() < self.databases;
        let (keys, foreign): (Vec<_>, _) = keys.iter().cloned().partition(has_database);
        for client in &mut self.shards {
            let mut own = keys.clone();
            own.retain(|key| client.primary.has_name(Database::split(key).1));
            own.sort_by_key(|key| Database::split(key).0);
            for keys in
                own.chunk_by(|one, other| Database::split(one).0 == Database::split(other).0)
            {
                let names =
                    keys.iter().map(|key| client.select(key)).collect::<io::Result<Vec<_>>>()?;
                visit(client, keys, &names)?;
            }
        }
        Ok(foreign)
    }
}
