//! `Feature::Namespaces`: an operator saves a namespace and restores it in place, then deletes it,
//! and restores it into a new namespace while the servers purge the old one.
//!
//! `redis-restore` requires a Redis client to read exactly the saved keys after each restore.

mod saved;

use std::time::Duration;

use redis_protocol::resp2::types::BytesFrame as Frame;
use tandem_client::Session;
use tandem_protocol::keyspace::{Keyspace, NamespacePrefix};
use tandem_sim::rng::Rng;
use tandem_sim::stats::counts::Count;
use tokio::time::sleep;

use super::clients::Round;
use super::ledger::Broken;
use super::operator;
use saved::SavedKeys;

/// The share of the rounds with a restore.
const ROUND_PPM: u64 = 400_000;

/// The choices for `--timeout`: shorter than a failover, and longer than most outages.
const TIMEOUTS_MS: [u64; 3] = [100, 400, 3_000];

/// The operator and the reader give up after this many attempts.
const ATTEMPTS_MAX: u32 = 8;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// With pages of four elements, the list is a tree.
const FILL: &str = "MULTI\nSET kept 1\nSET changed 1\nSET deleted 1\nSET session 1 EX 1000000\n\
    SELECT 1\nRPUSH list a b c d e f g h i j k\nRPUSH short a\nSELECT 0\nEXEC";
const CHANGE: &str = "MULTI\nSET changed 2\nDEL deleted\nSET added 2\nPERSIST session\n\
    SELECT 1\nLPOP list\nRPUSH list l\nSET short 2\nSELECT 0\nEXEC";

/// The script replies whether the key has a TTL.
const READ: &str = "MULTI\nDBSIZE\nMGET kept changed deleted added session\n\
    EVAL return(redis.call('ttl',KEYS[1])>0) 1 session\n\
    SELECT 1\nDBSIZE\nLRANGE list 0 -1\nLRANGE short 0 -1\nEXEC";

/// An error counts only if no key set has lost data.
pub async fn run(round: &Round, mut rng: Rng) -> Result<(), Broken> {
    if !round.has_namespaces || !rng.chance(ROUND_PPM) {
        return Ok(());
    }
    let mut operator = RestoreOperator { round, rng, broken: None };
    operator.restore_twice().await;
    operator.broken.map_or(Ok(()), Err)
}

/// Its methods return `None` if it gives up, or a check fails. It gives up after a write of the
/// application has failed, because that write could still change the keys.
struct RestoreOperator<'a> {
    round: &'a Round,
    rng: Rng,
    broken: Option<Broken>,
}

impl RestoreOperator<'_> {
    async fn restore_twice(&mut self) -> Option<()> {
        let round = self.round;
        let name = format!("blog{}", round.number);
        let [first, second] = [1, 2].map(|it| format!("tandem_{name}_{it}"));
        let (source, _) = operator::create(round, &mut self.rng, &name, &first).await?;
        self.ask(&first, FILL).await?;
        let saved = self.save(source).await?;
        let expected = self.read(&first).await?;
        self.ask(&first, CHANGE).await?;
        self.restore(&saved, source).await?;
        self.check(&first, &expected).await?;
        self.count(Count::RedisRestoresInPlace);

        operator::delete(round, source).await?;
        let (target, _) = operator::create(round, &mut self.rng, &name, &second).await?;
        self.restore(&saved, target).await?;
        self.check(&second, &expected).await?;
        self.count(Count::RedisRestoresOfDeleted);
        operator::delete(round, target).await
    }

    async fn save(&mut self, source: NamespacePrefix) -> Option<SavedKeys> {
        let keyspace = Keyspace::Namespace(source);
        for _ in 0..ATTEMPTS_MAX {
            match self.command(async |session| SavedKeys::read(session, keyspace).await).await {
                Some(saved) => return Some(saved),
                None => sleep(RETRY_INTERVAL).await,
            }
        }
        None
    }

    /// Repeats `admin restore --replace` until it succeeds.
    async fn restore(&mut self, saved: &SavedKeys, target: NamespacePrefix) -> Option<()> {
        let keyspace = Keyspace::Namespace(target);
        for _ in 0..ATTEMPTS_MAX {
            match self.command(async |session| saved.replace(session, keyspace).await).await {
                Some(()) => return Some(()),
                None => self.count(Count::RedisRestoresInterrupted),
            }
            sleep(RETRY_INTERVAL).await;
        }
        None
    }

    async fn check(&mut self, password: &str, expected: &Frame) -> Option<()> {
        let found = self.read(password).await?;
        let message = format!("a restored namespace has {found:?} instead of {expected:?}");
        self.broken = (found != *expected).then_some(("redis-restore", message));
        self.broken.is_none().then_some(())
    }

    async fn read(&mut self, password: &str) -> Option<Frame> {
        for _ in 0..ATTEMPTS_MAX {
            match self.ask(password, READ).await {
                Some(reply) => return Some(reply),
                None => sleep(RETRY_INTERVAL).await,
            }
        }
        None
    }

    /// Sends a transaction through a random sidecar.
    async fn ask(&mut self, password: &str, transaction: &str) -> Option<Frame> {
        let mut connection = self.round.connect_to(self.rng.below(2) as usize);
        connection.succeed(&format!("AUTH {password}")).await?;
        connection.succeed(transaction).await
    }

    /// Each command runs in the process of a random sidecar, and crashes with it.
    async fn command<T>(&mut self, run: impl AsyncFnOnce(&Session) -> Option<T>) -> Option<T> {
        let timeout = Duration::from_millis(*self.rng.pick(&TIMEOUTS_MS)?);
        let sidecar = self.rng.below(2) as usize;
        let session = self.round.operator.borrow().clients[sidecar].session().with_timeout(timeout);
        let listener = self.round.listeners.borrow()[sidecar].clone();
        tokio::select! {
            biased;
            () = listener.closed() => None,
            result = run(&session) => result,
        }
    }

    fn count(&self, count: Count) {
        self.round.ledger.borrow_mut().counts.add(count, 1);
    }
}
