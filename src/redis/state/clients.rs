//! The open connections, as other connections see them in `CLIENT LIST`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use tandem_os::clock;
use tandem_protocol::time::Time;

use super::stats::SidecarStats;
use super::tcp::TcpOptions;
use crate::pubsub::PushQueue;
use crate::resp::reply::RespVersion;

/// The two ends of a connection, as `HOST:PORT` or `PATH:0`, and its file descriptor.
#[derive(Clone, Debug, Default)]
pub struct ClientSocketAddresses {
    pub peer: String,
    pub local: String,
    pub descriptor: i32,
    pub is_unix: bool,
}

/// What a client has declared about itself.
#[derive(Default)]
pub struct ClientLabels {
    pub name: Bytes,
    pub library: Bytes,
    pub library_version: Bytes,
    /// `CLIENT NO-EVICT` and `CLIENT NO-TOUCH`, which are only shown.
    pub no_evict: bool,
    pub no_touch: bool,
}

/// The state of a connection when it last waited for its client.
#[derive(Clone, Copy, Default)]
pub struct ClientActivity {
    pub database: u8,
    pub channels: usize,
    pub patterns: usize,
    pub shard_channels: usize,
    /// The number of queued commands, during `MULTI`.
    pub queued: Option<usize>,
    pub watched_keys: usize,
    pub input_bytes: usize,
    pub output_bytes: usize,
    pub version: RespVersion,
    /// While tracking is on: the connection that gets the invalidations, or 0 for this one.
    pub redirect: Option<u64>,
}

impl ClientActivity {
    pub fn is_subscriber(&self) -> bool {
        self.channels + self.patterns + self.shard_channels > 0
    }
}

#[derive(Default)]
pub struct ClientRecord {
    pub id: u64,
    pub addresses: ClientSocketAddresses,
    pub tcp: TcpOptions,
    pub connected_at: Time,
    pub labels: RefCell<ClientLabels>,
    pub activity: Cell<ClientActivity>,
    /// The name of the latest command, and when it arrived.
    pub last_command: Cell<(&'static str, Time)>,
    pub commands: Cell<u64>,
    pub received_bytes: Cell<u64>,
    pub sent_bytes: Cell<u64>,
    pub pushes: Arc<PushQueue>,
    /// The counters of its current user.
    pub stats: RefCell<Rc<RefCell<SidecarStats>>>,
    pub login: RefCell<Option<super::namespaces::NamespaceLogin>>,
    is_killed: Cell<bool>,
    /// The task that waits to read, and the task that waits to write.
    pub(super) reader: AtomicWaker,
    pub(super) writer: AtomicWaker,
}

impl ClientRecord {
    pub fn is_killed(&self) -> bool {
        self.is_killed.get()
    }

    pub fn age_seconds(&self) -> u64 {
        clock::now().since(self.connected_at).as_millis() / 1_000
    }

    pub fn idle_seconds(&self) -> u64 {
        clock::now().since(self.last_command.get().1).as_millis() / 1_000
    }

    /// The letters of the field `flags`.
    pub fn flags(&self, is_blocked: bool) -> String {
        let labels = self.labels.borrow();
        let activity = self.activity.get();
        let flags = [
            ('P', activity.is_subscriber()),
            ('x', activity.queued.is_some()),
            ('b', is_blocked),
            ('t', activity.redirect.is_some()),
            ('U', self.addresses.is_unix),
            ('e', labels.no_evict),
            ('T', labels.no_touch),
        ];
        let flags: String = flags.iter().filter(|it| it.1).map(|it| it.0).collect();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }

    /// A line of `CLIENT LIST`. It has all fields of Redis 7.2, because libraries require them.
    pub fn describe(&self, user: &str, is_blocked: bool) -> String {
        let labels = self.labels.borrow();
        let activity = self.activity.get();
        let ClientSocketAddresses { peer, local, descriptor, .. } = &self.addresses;
        let ClientActivity { database, channels, patterns, shard_channels, watched_keys, .. } =
            activity;
        let ClientActivity { input_bytes, output_bytes, .. } = activity;
        let [name, library, library_version] =
            [&labels.name, &labels.library, &labels.library_version]
                .map(|it| String::from_utf8_lossy(it));
        let id = self.id;
        let age = self.age_seconds();
        let idle = self.idle_seconds();
        let flags = self.flags(is_blocked);
        let command = self.last_command.get().0;
        let multi = activity.queued.map_or(-1, |it| it as i64);
        let redirect = activity.redirect.map_or(-1, |id| id as i64);
        let memory = input_bytes + output_bytes;
        let resp = if activity.version == RespVersion::Resp2 { 2 } else { 3 };
        let [received, sent, commands] =
            [&self.received_bytes, &self.sent_bytes, &self.commands].map(Cell::get);
        format!(
            "id={id} addr={peer} laddr={local} fd={descriptor} name={name} age={age} idle={idle} \
             flags={flags} db={database} sub={channels} psub={patterns} ssub={shard_channels} \
             multi={multi} watch={watched_keys} qbuf={input_bytes} qbuf-free=0 argv-mem=0 \
             multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem={output_bytes} tot-mem={memory} events=r \
             cmd={command} user={user} redir={redirect} resp={resp} lib-name={library} \
             lib-ver={library_version} tot-net-in={received} tot-net-out={sent} \
             tot-cmds={commands}\n"
        )
    }
}

/// The connections of one user on one thread.
#[derive(Default)]
pub struct ClientRegistry {
    open: RefCell<BTreeMap<u64, Rc<ClientRecord>>>,
}

impl ClientRegistry {
    pub fn register(
        &self,
        id: u64,
        addresses: ClientSocketAddresses,
        tcp: TcpOptions,
    ) -> Rc<ClientRecord> {
        let now = clock::now();
        let record = Rc::new(ClientRecord {
            id,
            addresses,
            tcp,
            connected_at: now,
            last_command: Cell::new(("NULL", now)),
            ..ClientRecord::default()
        });
        self.open.borrow_mut().insert(record.id, record.clone());
        record
    }

    pub fn remove(&self, record: &ClientRecord) {
        self.open.borrow_mut().remove(&record.id);
        record.pushes.close();
    }

    pub fn move_to(&self, other: &ClientRegistry, record: &Rc<ClientRecord>) {
        other.open.borrow_mut().extend(self.open.borrow_mut().remove_entry(&record.id));
    }

    pub fn len(&self) -> usize {
        self.open.borrow().len()
    }

    pub fn pushes_of(&self, id: u64) -> Option<Arc<PushQueue>> {
        self.open.borrow().get(&id).map(|record| record.pushes.clone())
    }

    /// Makes a connection end as if its client had disconnected. A command that is running
    /// completes, so that no transaction is abandoned halfway.
    pub fn kill(&self, record: &ClientRecord) {
        self.remove(record);
        record.is_killed.set(true);
        record.reader.wake();
        record.writer.wake();
    }

    /// The connections in the order of their IDs.
    pub fn all(&self) -> Vec<Rc<ClientRecord>> {
        self.open.borrow().values().cloned().collect()
    }
}
