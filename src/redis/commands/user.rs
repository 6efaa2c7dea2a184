//! The state of one user on which the meaning of its commands depends. All threads share it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tandem_protocol::database::{Database, DatabaseNumber, functions_key};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{Grant, NamespaceSize};
use tandem_protocol::settings::NamespaceOptions;

use super::scripts::UserScripts;
use super::subscribers::SubscriberCounts;
use super::{CommandFlag, CommandSpec, ParseResult};

#[derive(Default)]
pub struct UserState {
    pub subscribers: SubscriberCounts,
    pub scripts: UserScripts,
    /// `None` without access control, or until the metaserver has answered.
    permissions: RwLock<Option<Arc<Restriction>>>,
    /// `None` for the shared functions.
    own_functions_key: RwLock<Option<Bytes>>,
    configured_channel_database: Database,
    channel_database: AtomicU8,
    /// `None` in the shared keyspace.
    pub namespace: RwLock<Option<NamespaceOptions>>,
    /// The size of the namespace, as the metaserver last reported it.
    pub namespace_size: Mutex<NamespaceSize>,
}

/// The permissions of a user. Servers enforce them; the sidecar only
/// uses them to ask for no more than it gets.
#[derive(Debug, PartialEq)]
pub struct Restriction {
    pub client: String,
    pub grant: Grant,
}

impl std::fmt::Debug for UserState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UserState").finish_non_exhaustive()
    }
}

impl UserState {
    /// The user has the keyspace of this database.
    pub fn new(configured_channel_database: Database) -> Arc<UserState> {
        let channel_database = AtomicU8::new(configured_channel_database.index());
        Arc::new(UserState {
            configured_channel_database,
            channel_database,
            ..UserState::default()
        })
    }

    /// An executor knows nothing else about a script's user.
    pub fn with_databases(databases: u8) -> Arc<UserState> {
        let options = NamespaceOptions { databases, ..NamespaceOptions::default() };
        Arc::new(UserState { namespace: RwLock::new(Some(options)), ..UserState::default() })
    }

    pub fn keyspace(&self) -> Keyspace {
        self.configured_channel_database.keyspace()
    }

    /// Channels are stored with the prefix of this database, which places them in its key set.
    pub fn channel_database(&self) -> Database {
        let numbered = self.keyspace().numbered(self.channel_database.load(Relaxed));
        numbered.unwrap_or(self.configured_channel_database)
    }

    pub fn database_count(&self) -> u8 {
        self.namespace.read().as_ref().map_or(Database::COUNT, |options| options.databases)
    }

    pub fn databases(&self) -> Vec<Database> {
        self.keyspace().databases(self.database_count())
    }

    pub fn has_database(&self, number: DatabaseNumber) -> bool {
        number.get() < self.database_count()
    }

    pub fn permissions(&self) -> Option<Arc<Restriction>> {
        self.permissions.read().clone()
    }

    /// The permissions, unless the user may read every key.
    pub fn restriction(&self) -> Option<Arc<Restriction>> {
        self.permissions().filter(|permissions| !permissions.grant.reads(b""))
    }

    /// A user who has only whole databases gets the channels of the first of them. Databases that
    /// it may only read count if it writes nothing.
    pub fn on_grant(&self, client: String, grant: Option<Grant>) {
        let configured = self.configured_channel_database;
        let whole = grant.as_ref().and_then(|grant| {
            let prefixes = match grant.write.is_empty() {
                true => Vec::from_iter(grant.readable_prefixes()),
                false => Vec::from_iter(grant.written_prefixes()),
            };
            let has_channels = prefixes.iter().any(|it| Database::split(it).0 == configured);
            let is_whole = |database: &Database| prefixes.iter().any(|it| it == database.prefix());
            self.databases().into_iter().find(|it| !has_channels && is_whole(it))
        });
        self.channel_database.store(whole.unwrap_or(configured).index(), Relaxed);
        // A client that only reads cannot load functions of its own.
        let shares =
            |grant: &Grant| grant.writes(b"") || grant.write.is_empty() && grant.reads(b"");
        *self.own_functions_key.write() =
            (!grant.as_ref().is_none_or(shares)).then(|| functions_key(&client));
        *self.permissions.write() = grant.map(|grant| Arc::new(Restriction { client, grant }));
    }

    /// The stored key with the user's functions (rule 72).
    pub fn functions_key(&self) -> Bytes {
        self.own_functions_key.read().clone().unwrap_or_else(|| self.keyspace().functions_key())
    }

    /// Like `CommandSpec::parse`, also for the commands that use the user's scripts.
    pub fn parse(&self, spec: &CommandSpec, args: &[Bytes]) -> ParseResult {
        if !spec.has(CommandFlag::UsesScriptCache) {
            return spec.parse(args);
        }
        spec.check_arity(args)?;
        self.scripts.parse(spec.name, args)
    }
}

impl Restriction {
    /// The readable prefixes within one database and `prefix`: sorted, and none starts with
    /// another.
    pub fn prefixes_within(&self, database: Database, prefix: &Bytes) -> Vec<Bytes> {
        if self.grant.reads(prefix) {
            return vec![prefix.clone()];
        }
        let is_within = |it: &Bytes| it.starts_with(prefix) && Database::split(it).0 == database;
        let mut prefixes = Vec::from_iter(self.grant.readable_prefixes().filter(is_within));
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        prefixes
    }
}
