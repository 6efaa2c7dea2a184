//! A workload for a virtual world, with a ledger that checks every read.
//!
//! A writer stores increasing numbers in its own keys and increments a counter; a reader reads the
//! keys of all writers. Some calls are cancelled in flight by dropping their futures. A cancelled
//! write has an unknown outcome, so the writer abandons its key. A call that neither completes nor
//! fails by its deadline indicates a lost wake-up.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tandem::client::{Client, Error, Session};
use tandem_local::RequestTally;
use tandem_local::ledger::Ledger;
use tandem_os::clock;
use tandem_protocol::time::Span;
use tandem_sim::rng::Rng;
use tokio::task::{JoinHandle, spawn_local};

use super::wait;
use super::world::World;

/// The timeout of one operation.
const TIMEOUT: Span = Span::from_millis(10_000);

/// How long after its deadline an operation may still complete.
const LATE_MAX: Span = Span::from_millis(1_000);

/// Keys of one writer, spread over as many key sets.
const KEYS_PER_WRITER: usize = 8;

/// The longest time after which a call is dropped.
const CANCEL_AFTER_MAX: Span = Span::from_millis(4);

/// Settings of a load.
#[derive(Clone, Copy, Debug)]
pub struct LoadSettings {
    /// The longest pause between two operations of a writer or reader.
    pub think_time_max: Span,
    /// Share of calls that are dropped in flight.
    pub drop_ppm: u64,
    /// Upper limit of a value's padding.
    pub value_bytes_max: u64,
}

impl Default for LoadSettings {
    fn default() -> LoadSettings {
        LoadSettings { think_time_max: Span::from_millis(20), drop_ppm: 0, value_bytes_max: 64 }
    }
}

/// Running writers and readers.
pub struct Load {
    shared: Rc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

/// State that all writers and readers share.
struct Shared {
    ledger: Ledger,
    load_settings: Cell<LoadSettings>,
    stop: Cell<bool>,
    tally: Cell<RequestTally>,
    /// The first request that failed, as text.
    failure: RefCell<Option<String>>,
}

impl Load {
    /// A load without writers and readers.
    pub fn new(load_settings: LoadSettings) -> Load {
        let shared = Shared {
            ledger: Ledger::default(),
            load_settings: Cell::new(load_settings),
            stop: Cell::new(false),
            tally: Cell::default(),
            failure: RefCell::default(),
        };
        Load { shared: Rc::new(shared), tasks: Vec::new() }
    }

    /// A load with `pairs` of a writer and a reader that use `client`.
    pub fn start(world: &World, client: &Client, settings: LoadSettings, pairs: usize) -> Load {
        let mut load = Load::new(settings);
        load.join(world, client, "a", pairs);
        load
    }

    /// Adds `pairs` of a writer and a reader that use `client`; `name` is in their keys.
    pub fn join(&mut self, world: &World, client: &Client, name: &str, pairs: usize) {
        for pair in 0..pairs {
            let writer = Writer {
                actor: self.actor(world, client),
                name: format!("{name}-{pair}"),
                keys: [(0, 0); KEYS_PER_WRITER],
                counter: (0, 0, 0),
                turn: 0,
            };
            self.tasks.push(spawn_local(writer.run()));
            self.tasks.push(spawn_local(self.actor(world, client).read_until_stopped()));
        }
    }

    fn actor(&self, world: &World, client: &Client) -> Actor {
        let rng = Rng::new(world.draw(Rng::next_u64));
        let session = client.session().with_timeout(TIMEOUT.into());
        Actor { shared: self.shared.clone(), session, rng }
    }

    pub fn configure(&self, load_settings: LoadSettings) {
        self.shared.load_settings.set(load_settings);
    }

    pub fn tally(&self) -> RequestTally {
        self.shared.tally.get()
    }

    /// Waits until at least `more` further writes are acknowledged.
    pub async fn until_progress(&self, more: u64) {
        let before = self.tally().writes;
        wait::until("acknowledged writes", Span::from_millis(60_000), async || {
            let count = self.tally().writes - before;
            if count >= more { Ok(()) } else { Err(format!("{count} of {more}")) }
        })
        .await;
    }

    /// Stops the load, and reads every key once more through `client`.
    ///
    /// # Panics
    /// If a guarantee is violated, or a call never returns.
    pub async fn finish(self, world: &World, client: &Client) -> RequestTally {
        self.shared.stop.set(true);
        let mut last = self.actor(world, client);
        for task in self.tasks {
            let ended = tokio::time::timeout((TIMEOUT + TIMEOUT).into(), task).await;
            ended.expect("a call never returned").expect("a guarantee was violated, see above");
        }
        for key in last.shared.ledger.keys() {
            if let Err(error) = last.read(&key).await {
                panic!("at the end '{key}' cannot be read: {error}");
            }
        }
        self.shared.tally.get()
    }

    /// Like `finish`, and also checks that no request failed.
    pub async fn finish_without_failures(self, world: &World, client: &Client) -> RequestTally {
        let failure = self.shared.failure.borrow().clone();
        let tally = self.finish(world, client).await;
        assert_eq!((tally.not_done, tally.unknown), (0, 0), "{tally:?}; the first: {failure:?}");
        tally
    }
}

impl Shared {
    fn count(&self, count: impl FnOnce(&mut RequestTally)) {
        let mut tally = self.tally.get();
        count(&mut tally);
        self.tally.set(tally);
    }

    fn on_failed(&self, what: &str, error: &Error) {
        let message = format!("{what} at {:?}: {error}", clock::now());
        self.failure.borrow_mut().get_or_insert(message);
    }
}

/// The outcome of a call.
enum CallOutcome<T> {
    Done(T),
    /// The call may or may not have taken effect.
    Unknown,
    /// Failed with no effect.
    NotDone,
}

/// The state of one writer or reader.
struct Actor {
    shared: Rc<Shared>,
    session: Session,
    rng: Rng,
}

impl Actor {
    async fn rest(&mut self) {
        let think_time_max = self.shared.load_settings.get().think_time_max;
        wait::pause(self.rng.span(Span::ZERO, think_time_max)).await;
    }

    /// Awaits `call`, or drops it in flight.
    async fn call<T>(&mut self, call: impl Future<Output = Result<T, Error>>) -> CallOutcome<T> {
        let begun = clock::now();
        let dropped = self.rng.chance(self.shared.load_settings.get().drop_ppm);
        let cancel_after = self.rng.span(Span::ZERO, CANCEL_AFTER_MAX);
        let limit = if dropped { cancel_after } else { TIMEOUT + LATE_MAX };
        let ended = match tokio::time::timeout(limit.into(), call).await {
            Ok(ended) => ended,
            Err(_) if dropped => {
                self.shared.count(|tally| tally.dropped += 1);
                return CallOutcome::Unknown;
            }
            Err(_) => panic!("a call from {begun:?} has no outcome at {:?}", clock::now()),
        };
        match ended {
            Ok(answer) => CallOutcome::Done(answer),
            Err(error) if error.is_surely_not_done() => {
                self.shared.on_failed("surely not done", &error);
                self.shared.count(|tally| tally.not_done += 1);
                CallOutcome::NotDone
            }
            Err(error) => {
                self.shared.on_failed("unknown", &error);
                self.shared.count(|tally| tally.unknown += 1);
                CallOutcome::Unknown
            }
        }
    }

    /// Reads the keys of all writers until the load ends.
    async fn read_until_stopped(mut self) {
        while !self.shared.stop.get() {
            self.rest().await;
            let turn = self.rng.next_u64() as usize;
            let Some(key) = self.shared.ledger.pick(turn) else { continue };
            let session = self.session.clone();
            let before = self.shared.ledger.bounds(&key);
            if let CallOutcome::Done(read) = self.call(session.get(key.clone())).await {
                let found = number(read.item.as_ref().map(|item| &item.value[..]));
                self.judge(&key, before, found);
                self.shared.count(|tally| tally.reads += 1);
            }
        }
    }

    /// Reads `key` once and checks the result against the ledger.
    async fn read(&mut self, key: &str) -> Result<(), Error> {
        let before = self.shared.ledger.bounds(key);
        let read = self.session.get(key.to_owned()).await?;
        self.judge(key, before, number(read.item.as_ref().map(|item| &item.value[..])));
        Ok(())
    }

    fn judge(&self, key: &str, before: tandem_local::ledger::Bounds, found: u64) {
        if let Err(violation) = self.shared.ledger.on_read(key, before, found) {
            panic!("at {:?}: {violation}", clock::now());
        }
    }
}

/// The number at the start of a value; 0 for an absent value.
fn number(value: Option<&[u8]>) -> u64 {
    let Some(value) = value else { return 0 };
    let digits = value.split(|byte| !byte.is_ascii_digit()).next().unwrap_or_default();
    let digits = std::str::from_utf8(digits).expect("digits are text");
    digits.parse().unwrap_or_else(|_| panic!("{} begins with no number", value.escape_ascii()))
}

/// A writer with its keys.
struct Writer {
    actor: Actor,
    name: String,
    /// For each slot: the generation of its key, and the last number attempted.
    keys: [(u64, u64); KEYS_PER_WRITER],
    /// The counter's generation, its attempted increments, and its last acknowledged value.
    counter: (u64, u64, u64),
    turn: usize,
}

impl Writer {
    async fn run(mut self) {
        while !self.actor.shared.stop.get() {
            self.actor.rest().await;
            self.turn += 1;
            if self.turn.is_multiple_of(4) { self.count_up().await } else { self.store().await }
        }
    }

    /// Writes the next number to the next key.
    async fn store(&mut self) {
        let place = self.turn % KEYS_PER_WRITER;
        let (generation, number) = &mut self.keys[place];
        *number += 1;
        let (key, number) = (format!("{}-{place}-{generation}", self.name), *number);
        let bytes_max = self.actor.shared.load_settings.get().value_bytes_max;
        let padding = self.actor.rng.below(bytes_max) as usize;
        let value = format!("{number} {}", ".".repeat(padding));
        let shared = self.actor.shared.clone();
        shared.ledger.on_attempt(&key, number);
        let session = self.actor.session.clone();
        match self.actor.call(session.put(key.clone(), value)).await {
            CallOutcome::Done(_) => {
                shared.ledger.on_acknowledged(&key, number);
                shared.count(|tally| tally.writes += 1);
            }
            CallOutcome::NotDone => {}
            CallOutcome::Unknown => self.keys[place].0 += 1,
        }
    }

    /// Increments the counter once: a retry that is applied twice shows in the sum.
    async fn count_up(&mut self) {
        let (generation, attempted, last) = &mut self.counter;
        *attempted += 1;
        let key = format!("{}-counter-{generation}", self.name);
        let (attempted, last) = (*attempted, *last);
        let shared = self.actor.shared.clone();
        shared.ledger.on_attempt(&key, attempted);
        let session = self.actor.session.clone();
        match self.actor.call(session.incr(key.clone(), 1)).await {
            CallOutcome::Done(count) => {
                let value = u64::try_from(count.value).expect("counters only grow");
                assert_eq!(value, last + 1, "'{key}' was counted up once");
                self.counter.2 = value;
                shared.ledger.on_acknowledged(&key, value);
                shared.count(|tally| tally.writes += 1);
            }
            // The attempt had no effect, so the next attempt reuses its number.
            CallOutcome::NotDone => self.counter.1 -= 1,
            CallOutcome::Unknown => self.counter = (self.counter.0 + 1, 0, 0),
        }
    }
}
