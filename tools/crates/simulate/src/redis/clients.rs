//! The Redis clients of one round. They share a queue, and each has two lists of its own.
//!
//! A client sends random pipelines of pushes, transactions, scripts, pops and moves. Then it may
//! block on the queue, and disconnect without its reply. With staging, it also renames long lists,
//! contends with the clients of the other sidecar for hot lists, and writes values that need
//! pages.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all, join3, join5};
use redis_protocol::resp2::types::BytesFrame as Frame;
use tandem_os::clock;
use tandem_protocol::limits::INLINE_BYTES_MIN;
use tandem_protocol::placement::key_set;
use tandem_protocol::types::KeySet;
use tandem_sim::clients::workload::key_in;
use tandem_sim::rng::Rng;
use tandem_sim::stats::counts::Count;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::caching;
use super::connection::Connection;
use super::import::{self, SharedSource};
use super::ledger::{Broken, Ledger, Push, WriteOutcome};
use super::listings;
use super::long_scripts;
use super::namespaces;
use super::operator::Operator;
use super::reports::Reports;
use super::restores;
use super::sidecar::Listener;
use super::users;

const CLIENTS: usize = 6;

/// Clients act at multiples of this interval, so that their commands often share a commit.
const PAUSE: Duration = Duration::from_millis(40);

/// The kinds of commands in `Client::command`.
const KINDS: usize = 12;

/// With `Feature::Staging`, the shares of `Client::large_command` and of
/// `Client::contended_command`.
const LARGE_PPM: u64 = 300_000;
const CONTENDED_PPM: u64 = 400_000;

/// The share of `Client::paged_command`, in such a world.
const PAGED_PPM: u64 = 150_000;

/// The share of its rounds with an import.
const IMPORT_PPM: u64 = 500_000;

/// The share of `Client::draining_command`, with `Feature::Draining`.
const DRAINING_PPM: u64 = 400_000;

/// With pages of four elements, a push of this many makes a tree of three levels.
const ELEMENTS_MAX: u64 = 24;

/// Some blocking commands start an outage, which lasts this long after their client has left.
const STALL_PPM: u64 = 50_000;
const STALL: Duration = Duration::from_millis(1_300);

const PIPE_BYTES: usize = 64 << 10;

// A carriage return ends a line of a script, but not of a command. An executor does not wait for
// the calls of a line that uses no result.
const PUSH_BOTH: &str =
    "redis.call('rpush',KEYS[1],ARGV[1])\rreturn(redis.call('rpush',KEYS[2],ARGV[2]))";
const POP: &str = "return(redis.call('lpop',KEYS[1]))";
const OVERSIZED: &str =
    "redis.call('rpush',KEYS[1],ARGV[1])\rredis.pcall('setrange',KEYS[2],2e6,'x')\rreturn(0)";

/// Pushes to a list while it has another name, and replaces a long list under that name.
const PUSH_RENAMED: &str = "redis.call('rpush',KEYS[1],ARGV[1])\r\
    redis.call('rpush',KEYS[2],unpack(ARGV))\r\
    redis.call('rename',KEYS[1],KEYS[2])\rredis.call('rpush',KEYS[2],unpack(ARGV,2))\r\
    return(redis.call('rename',KEYS[2],KEYS[1]))";

const PUSH_UNDECLARED: &str =
    "redis.call('rpush',KEYS[1],ARGV[2])\rreturn(redis.call('rpush',ARGV[1],ARGV[3]))";

/// Conflicts on keys that it only reads, of which the last may expire meanwhile.
const READ_AND_PUSH: &str = "redis.call('lrange',KEYS[2],0,-1)\rredis.call('get',KEYS[3])\r\
    redis.call('publish',KEYS[1],ARGV[1])\rreturn(redis.call('rpush',KEYS[1],unpack(ARGV)))";

/// Appends by writing the whole string.
const REWRITE: &str = "return(redis.call('set',KEYS[1],(redis.call('get',KEYS[1])or'')..ARGV[1]))";

const APPEND_AND_PUSH: &str =
    "redis.call('append',KEYS[1],ARGV[1])\rreturn(redis.call('rpush',KEYS[2],ARGV[2]))";

/// The second push of the first element never runs, because the key is not a counter.
const FAIL_AND_PUSH: &str = "redis.call('rpush',KEYS[1],ARGV[1])\r\
    pcall(function()redis.call('incr',KEYS[1]);redis.call('rpush',KEYS[1],ARGV[1])end)\r\
    return(redis.call('rpush',KEYS[2],ARGV[2]))";

/// Ends each element in a string.
const TERMINATOR: u8 = b',';

pub struct Round {
    pub number: u64,
    pub key_sets: u16,
    pub has_staging: bool,
    pub has_users: bool,
    pub has_draining: bool,
    pub has_namespaces: bool,
    pub operator: Rc<RefCell<Operator>>,
    pub reports: Rc<RefCell<Reports>>,
    pub listeners: Rc<RefCell<Vec<Listener>>>,
    pub ledger: Rc<RefCell<Ledger>>,
    /// The sidecars get no replies from the cluster while this is above zero.
    pub stalls: Rc<Cell<u32>>,
    pub source: SharedSource,
}

/// One or more lines, of which the last has the reply that counts.
struct Command {
    text: String,
    effect: Effect,
}

impl Command {
    /// Whether the sidecar must assume that the command adds to the queue. A script may write any
    /// key that it declares.
    fn writes_queue(&self, queue: &str) -> bool {
        matches!(self.effect, Effect::Push { target: Target::Queue, .. })
            || self.text.starts_with("EVAL ") && self.text.split(' ').any(|word| word == queue)
    }
}

/// The list that gets the first element of a push.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Target {
    Queue,
    OwnList,
}

enum Effect {
    Read,
    /// A write that the final check does not need to know about, such as a move.
    Write,
    Push {
        elements: Vec<Bytes>,
        target: Target,
    },
    /// A push in a script that then exceeds a size limit.
    Oversized(Bytes),
    /// `is_direct` unless it is a script, which may share a commit and find the queue empty.
    Pop {
        is_direct: bool,
    },
}

impl Round {
    pub async fn run(self, mut rng: Rng) {
        let queue = self.key(&mut rng, "queue");
        let (is_serving, mut all_served) = mpsc::channel(1);
        let mut lists = vec![queue.clone()];
        let active = self.has_draining.then(|| self.key_near(&queue, "active"));
        lists.extend(active.clone());
        let mut hot = Vec::new();
        if self.has_staging {
            let left = self.key(&mut rng, "left");
            hot = vec![self.key(&mut rng, "right"), self.key_near(&left, "middle"), left];
        }
        lists.extend_from_slice(&hot);
        let (mut clients, mut journals) = (Vec::new(), Vec::new());
        // Commits are shared if several clients send the same kinds of commands to one sidecar.
        let common_seed = rng.next_u64();
        for id in 0..CLIENTS {
            let [first, second, text] = ["first", "second", "text"].map(|name| {
                let key = self.key(&mut rng, &format!("{id}/{name}"));
                self.ledger.borrow_mut().assign(&key.clone().into(), id);
                key
            });
            let [spare, temporary] = ["spare", "temporary"].map(|name| {
                let key = self.key_near(&second, &format!("{id}/{name}"));
                self.ledger.borrow_mut().assign(&key.clone().into(), id);
                key
            });
            lists.extend([first.clone(), second.clone()]);
            let journal = self.key_near(&text, &format!("{id}/journal"));
            self.ledger.borrow_mut().assign(&journal.clone().into(), id);
            if self.has_staging {
                lists.extend([spare.clone(), temporary.clone()]);
                journals.push(journal.clone());
            }
            let is_typical = rng.chance(600_000);
            let rng = Rng::new(rng.next_u64());
            let queue = queue.clone();
            let client = Client {
                round: &self,
                id,
                rng,
                queue,
                active: active.as_deref(),
                hot: &hot,
                first,
                second,
                spare,
                temporary,
                text,
                journal,
                elements: 0,
            };
            let seed = if is_typical { common_seed } else { !common_seed ^ id as u64 };
            clients.push(client.run(Rng::new(seed), is_serving.clone()));
        }
        drop(is_serving);
        let import = self.import(Rng::new(!common_seed));
        let caching = caching::run(&self, Rng::new(common_seed.rotate_left(32)));
        let users = users::run(&self, Rng::new(common_seed.rotate_left(16)));
        let listings = listings::run(&self, Rng::new(common_seed.rotate_left(8)));
        let namespaces = namespaces::run(&self, Rng::new(common_seed.rotate_left(24)));
        let restores = restores::run(&self, Rng::new(common_seed.rotate_left(40)));
        let long_scripts = long_scripts::run(&self, Rng::new(common_seed.rotate_left(48)));
        let tenants = join3(users, namespaces, restores);
        let (_, imported, (), (users, namespaces, restored), (listed, scripted)) =
            join5(join_all(clients), import, caching, tenants, join(listings, long_scripts)).await;
        // A sidecar may still be pushing an element back for a client that has left.
        all_served.recv().await;
        self.ledger.borrow_mut().on_clients_done();

        let mut reads = Vec::from_iter(lists.iter().map(|list| format!("LRANGE {list} 0 -1")));
        reads.extend(journals.iter().map(|journal| format!("GET {journal}")));
        lists.append(&mut journals);
        let snapshot = self.insist(&mut rng, &format!("MULTI\n{}\nEXEC", reads.join("\n"))).await;
        let Frame::Array(snapshot) = snapshot else { unreachable!("EXEC replied {snapshot:?}") };
        let snapshot = Vec::from_iter(snapshot.iter().map(elements_of));
        let result = self.ledger.borrow().check(&snapshot).and(imported).and(users).and(listed);
        let result = result.and(namespaces).and(restored).and(scripted);
        self.insist(&mut rng, &format!("DEL {}", lists.join(" "))).await;
        self.ledger.borrow_mut().final_check = Some(result);
    }

    /// Some rounds also import the lists of a Redis server.
    async fn import(&self, mut rng: Rng) -> Result<(), Broken> {
        if !self.has_staging || !rng.chance(IMPORT_PPM) {
            return Ok(());
        }
        let keys = ["a", "b", "c"].map(|name| self.key(&mut rng, &format!("import/{name}")));
        let source =
            import::serve(&self.source, self.number, &keys, Rng::new(rng.next_u64())).await;
        self.ledger.borrow_mut().counts.add(Count::RedisImportRepairs, source.repairs);
        let mut result = Ok(());
        for key in &keys {
            let found = elements_of(&self.insist(&mut rng, &format!("LRANGE {key} 0 -1")).await);
            let expected = source.elements(key);
            if found != expected {
                result =
                    Err(("redis-import", format!("{key} is {found:?} instead of {expected:?}")));
            }
        }
        self.insist(&mut rng, &format!("DEL {}", keys.join(" "))).await;
        result
    }

    /// A key of this round, in a random key set.
    pub fn key(&self, rng: &mut Rng, name: &str) -> String {
        self.key_in(KeySet(rng.below(self.key_sets.into()) as u16), name)
    }

    /// A restricted user's key of this round, in a random key set.
    pub fn key_of(&self, rng: &mut Rng, user: &str) -> String {
        let set = KeySet(rng.below(self.key_sets.into()) as u16);
        let key = key_in(set, self.key_sets, &format!("{user}/{}", self.number));
        String::from_utf8(key.into()).expect("the names are text")
    }

    /// A key in the key set of `other`, so that a rename between them is a move.
    fn key_near(&self, other: &str, name: &str) -> String {
        self.key_in(key_set(other.as_bytes(), self.key_sets), name)
    }

    fn key_in(&self, set: KeySet, name: &str) -> String {
        let key = key_in(set, self.key_sets, &format!("redis/{}/{name}", self.number));
        String::from_utf8(key.into()).expect("the names are text")
    }

    pub fn connect(&self, rng: &mut Rng, is_serving: mpsc::Sender<()>) -> Connection {
        let (stream, peer) = tokio::io::duplex(PIPE_BYTES);
        let listeners = self.listeners.borrow();
        drop(rng.pick(&listeners).expect("a sidecar runs").send((peer, is_serving)));
        Connection::new(stream)
    }

    pub fn connect_to(&self, sidecar: usize) -> Connection {
        let (stream, peer) = tokio::io::duplex(PIPE_BYTES);
        drop(self.listeners.borrow()[sidecar].send((peer, mpsc::channel(1).0)));
        Connection::new(stream)
    }

    /// Repeats an idempotent command until it succeeds.
    pub async fn insist(&self, rng: &mut Rng, text: &str) -> Frame {
        loop {
            match self.connect(rng, mpsc::channel(1).0).ask(text).await {
                Some(Frame::Error(_)) | None => sleep(PAUSE).await,
                Some(reply) => return reply,
            }
        }
    }
}

struct Client<'a> {
    round: &'a Round,
    id: usize,
    rng: Rng,
    queue: String,
    /// A list for taken jobs in the queue's key set, with `Feature::Draining`.
    active: Option<&'a str>,
    /// Lists that all clients push to, with `Feature::Staging`. Two share a key set.
    hot: &'a [String],
    /// Nobody pops from the client's own lists. Moves go to `second`.
    first: String,
    second: String,
    /// Other names for `second`. `temporary` exists only within a transaction.
    spare: String,
    temporary: String,
    /// A key for strings.
    text: String,
    /// A string to which the client appends elements.
    journal: String,
    elements: u64,
}

impl Client<'_> {
    /// `habits` chooses the sidecar and the kinds of commands. Most clients use few kinds, and so
    /// only some key sets.
    async fn run(mut self, mut habits: Rng, is_serving: mpsc::Sender<()>) {
        let mut connection = self.round.connect(&mut habits, is_serving);
        let mut shares = [0; KINDS];
        for _ in 0..1 << habits.below(4) {
            shares[habits.below(KINDS as u64) as usize] += 1;
        }
        let mut has_written_queue = false;
        for _ in 0..self.rng.between(1, 4) {
            let pause = PAUSE.as_nanos() as u64;
            sleep(Duration::from_nanos(pause - clock::now().0 % pause)).await;
            let length = self.rng.between(1, 4);
            let pipeline = Vec::from_iter((0..length).map(|_| self.command(&shares)));
            has_written_queue |= pipeline.iter().any(|it| it.writes_queue(&self.queue));
            if !self.run_pipeline(&mut connection, pipeline).await {
                return;
            }
        }
        self.block(connection, has_written_queue).await;
    }

    fn element(&mut self) -> String {
        self.elements += 1;
        format!("{}.{}.{}", self.round.number, self.id, self.elements)
    }

    fn command(&mut self, shares: &[u64]) -> Command {
        use Target::{OwnList, Queue};

        if let Some(active) = self.active.filter(|_| self.rng.chance(DRAINING_PPM)) {
            return self.draining_command(active);
        }
        if self.round.has_staging && self.rng.chance(LARGE_PPM) {
            return self.large_command();
        }
        if self.round.has_staging && self.rng.chance(CONTENDED_PPM) {
            return self.contended_command();
        }
        if self.round.has_staging && self.rng.chance(PAGED_PPM) {
            return self.paged_command();
        }
        let [a, b] = [self.element(), self.element()];
        let push = |elements: &[&String], target| Effect::Push {
            elements: elements.iter().map(|&element| element.clone().into()).collect(),
            target,
        };
        let Client { queue, first, second, text, rng, .. } = self;
        let both = format!("MULTI\nRPUSH {first} {a}\nRPUSH {second} {b}\nEXEC");
        let (text, effect) = match rng.weighted(shares) {
            0 => (format!("RPUSH {first} {a}"), push(&[&a], OwnList)),
            1 => (format!("RPUSH {second} {a}"), push(&[&a], OwnList)),
            2 | 3 => (format!("RPUSH {queue} {a}"), push(&[&a], Queue)),
            4 => (both, push(&[&a, &b], OwnList)),
            5 => (format!("WATCH {first}\n{both}"), push(&[&a, &b], OwnList)),
            6 => {
                let script = if rng.chance(300_000) { FAIL_AND_PUSH } else { PUSH_BOTH };
                (format!("EVAL {script} 2 {first} {second} {a} {b}"), push(&[&a, &b], OwnList))
            }
            7 => (format!("LMOVE {queue} {second} LEFT RIGHT"), Effect::Write),
            8 => (format!("EVAL {PUSH_BOTH} 2 {queue} {first} {a} {b}"), push(&[&a, &b], Queue)),
            9 => match rng.below(3) {
                0 => (format!("RPOP {queue}"), Effect::Pop { is_direct: true }),
                1 => (format!("MULTI\nLPOP {queue}\nEXEC"), Effect::Pop { is_direct: true }),
                _ => (format!("EVAL {POP} 1 {queue}"), Effect::Pop { is_direct: false }),
            },
            10 => match rng.below(3) {
                0 => (format!("SET {text} {a} PX 500"), Effect::Write),
                1 => (format!("GET {text}"), Effect::Read),
                _ => (format!("LLEN {first}"), Effect::Read),
            },
            _ => (format!("EVAL {OVERSIZED} 2 {first} {text} {a}"), Effect::Oversized(a.into())),
        };
        Command { text, effect }
    }

    /// Adds a job, or takes one by a move that a full server allows (rule 16).
    fn draining_command(&mut self, active: &str) -> Command {
        if self.rng.chance(700_000) {
            let text = format!("LMOVE {} {active} LEFT RIGHT", self.queue);
            return Command { text, effect: Effect::Write };
        }
        let element = self.element();
        let text = format!("RPUSH {} {element}", self.queue);
        Command {
            text,
            effect: Effect::Push { elements: vec![element.into()], target: Target::Queue },
        }
    }

    /// A script on two hot lists. It names only the first, so that it reserves or latches them one
    /// at a time, and in either order.
    fn contended_command(&mut self) -> Command {
        let [a, b] = [self.element(), self.element()];
        let index = self.rng.below(3) as usize;
        let other = (index + 1 + self.rng.below(2) as usize) % 3;
        let (one, other) = (&self.hot[index], &self.hot[other]);
        let text = format!("EVAL {PUSH_UNDECLARED} 1 {one} {other} {a} {b}");
        Command {
            text,
            effect: Effect::Push { elements: vec![a.into(), b.into()], target: Target::OwnList },
        }
    }

    /// A command with an element of up to four rows.
    fn paged_command(&mut self) -> Command {
        let padding = "x".repeat(self.rng.below(4 * u64::from(INLINE_BYTES_MIN)) as usize);
        let [a, b] = [(); 2].map(|()| self.element() + &padding);
        let Client { queue, second, journal, rng, .. } = self;
        let end = char::from(TERMINATOR);
        let (text, count, target) = match rng.below(6) {
            0 => (format!("RPUSH {queue} {a}"), 1, Target::Queue),
            1 => (format!("RPUSH {second} {a} {b}"), 2, Target::OwnList),
            2 => (format!("APPEND {journal} {a}{end}{b}{end}"), 2, Target::OwnList),
            3 => (format!("EVAL {REWRITE} 1 {journal} {a}{end}"), 1, Target::OwnList),
            4 => {
                let both = format!("APPEND {journal} {a}{end}\nRPUSH {second} {b}");
                (format!("MULTI\n{both}\nEXEC"), 2, Target::OwnList)
            }
            _ => {
                let arguments = format!("{journal} {second} {a}{end} {b}");
                (format!("EVAL {APPEND_AND_PUSH} 2 {arguments}"), 2, Target::OwnList)
            }
        };
        let elements = [a, b].into_iter().take(count).map(Bytes::from).collect();
        Command { text, effect: Effect::Push { elements, target } }
    }

    /// A command on lists with several pages.
    fn large_command(&mut self) -> Command {
        let count = self.rng.between(2, ELEMENTS_MAX);
        let elements = Vec::from_iter((0..count).map(|_| self.element()));
        let all = elements.join(" ");
        let elements = elements.into_iter().map(Bytes::from).collect();
        let push = Effect::Push { elements, target: Target::OwnList };
        let Client { queue, first, second, spare, temporary, text, rng, .. } = self;
        let (text, effect) = match rng.below(7) {
            0 => (format!("RPUSH {second} {all}"), push),
            1 => (format!("RENAMENX {second} {spare}"), Effect::Write),
            2 => (format!("RENAMENX {spare} {second}"), Effect::Write),
            3 => {
                let renamed = format!("RENAME {second} {temporary}\nRPUSH {temporary} {all}");
                (format!("MULTI\n{renamed}\nRENAME {temporary} {second}\nEXEC"), push)
            }
            4 => (format!("EVAL {PUSH_RENAMED} 2 {second} {temporary} {all}"), push),
            5 => (format!("EVAL {PUSH_RENAMED} 2 {first} {temporary} {all}"), push),
            _ => (format!("EVAL {READ_AND_PUSH} 3 {first} {queue} {text} {all}"), push),
        };
        Command { text, effect }
    }

    /// Returns false if the sidecar has crashed.
    async fn run_pipeline(&self, connection: &mut Connection, pipeline: Vec<Command>) -> bool {
        let text = Vec::from_iter(pipeline.iter().map(|command| command.text.as_str())).join("\n");
        self.send(connection, &text).await;
        let mut has_failed = false;
        let mut is_connected = true;
        for command in pipeline {
            let reply = connection.receive(&command.text).await;
            is_connected = reply.is_some();
            let ledger = &mut *self.round.ledger.borrow_mut();
            if has_failed && reply.as_ref().is_some_and(|it| !matches!(it, Frame::Error(_))) {
                let message =
                    format!("{:?} got {reply:?} after a failure in {text:?}", command.text);
                ledger.report("redis-order", message);
            }
            has_failed |= !matches!(command.effect, Effect::Read) && is_unavailable(reply.as_ref());
            record(ledger, command.effect, reply);
        }
        is_connected
    }

    /// Blocks on the queue until a reply arrives, or for a random time.
    async fn block(mut self, mut connection: Connection, has_written_queue: bool) {
        let Client { queue, second, rng, .. } = &mut self;
        let seconds = ["0", "0.2"][rng.below(2) as usize];
        let (text, effect) = match rng.below(3) {
            0 => return,
            1 => (format!("BLPOP {queue} {seconds}"), Effect::Pop { is_direct: true }),
            _ => (format!("BLMOVE {queue} {second} LEFT RIGHT {seconds}"), Effect::Write),
        };
        let has_stall = self.rng.chance(STALL_PPM);
        self.round.stalls.update(|stalls| stalls + u32::from(has_stall));
        self.send(&mut connection, &text).await;
        let wait = Duration::from_millis(1 << self.rng.below(10));
        let reply = timeout(wait, connection.receive(&text)).await;
        match reply {
            Ok(reply) => record(&mut self.round.ledger.borrow_mut(), effect, reply),
            Err(_) => self.round.ledger.borrow_mut().on_disconnect(self.id, has_written_queue),
        }
        drop(connection);
        if has_stall {
            sleep(STALL).await;
            self.round.stalls.update(|stalls| stalls - 1);
        }
    }

    async fn send(&self, connection: &mut Connection, text: &str) {
        for key in text.split_whitespace().filter(|word| word.starts_with("redis/")) {
            self.round.ledger.borrow_mut().on_use(&key.to_owned().into(), self.id);
        }
        connection.send(text).await;
    }
}

/// Records the reply to a command. There is none if the sidecar has crashed.
fn record(ledger: &mut Ledger, effect: Effect, reply: Option<Frame>) {
    ledger.counts.add(Count::RedisReplies, reply.is_some().into());
    ledger.counts.add(Count::RedisFailures, is_unavailable(reply.as_ref()).into());
    let outcome = match &reply {
        None => WriteOutcome::Unknown,
        Some(Frame::Error(text)) if text.starts_with("UNCERTAIN") => WriteOutcome::Unknown,
        Some(Frame::Error(_) | Frame::Null) => WriteOutcome::NotApplied,
        Some(_) => WriteOutcome::Applied,
    };
    match (effect, reply) {
        (Effect::Push { elements, target }, reply) => {
            let is_first_queued = target == Target::Queue;
            let length = match reply {
                Some(Frame::Integer(length)) if !is_first_queued && elements.len() == 1 => {
                    Some(length as usize)
                }
                _ => None,
            };
            let is_long = elements[0].len() > 2 * INLINE_BYTES_MIN as usize;
            ledger
                .counts
                .add(Count::LongElements, (is_long && outcome == WriteOutcome::Applied).into());
            ledger.pushes.push(Push { elements, is_first_queued, outcome, length });
        }
        (Effect::Oversized(element), reply) => {
            if outcome == WriteOutcome::Applied {
                ledger.report("redis-atomic", format!("an oversized script replied {reply:?}"));
            }
            let outcome = WriteOutcome::NotApplied;
            ledger.pushes.push(Push {
                elements: vec![element],
                is_first_queued: false,
                outcome,
                length: None,
            });
        }
        (Effect::Pop { is_direct: true }, Some(_)) if outcome == WriteOutcome::Unknown => {
            ledger.on_uncertain_pop();
        }
        // `BLPOP` names the key before the element.
        (Effect::Pop { .. }, Some(reply)) => ledger.delivered.extend(elements_of(&reply).pop()),
        _ => {}
    }
}

fn is_unavailable(reply: Option<&Frame>) -> bool {
    matches!(reply, Some(Frame::Error(text))
        if text.starts_with("TRYAGAIN") || text.starts_with("UNCERTAIN"))
}

fn elements_of(reply: &Frame) -> Vec<Bytes> {
    match reply {
        Frame::BulkString(text) => {
            let elements = text.strip_suffix(&[TERMINATOR]).unwrap_or(text);
            elements.split(|&byte| byte == TERMINATOR).map(|it| text.slice_ref(it)).collect()
        }
        Frame::Array(replies) => replies.iter().flat_map(elements_of).collect(),
        _ => Vec::new(),
    }
}
