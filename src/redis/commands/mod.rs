//! The commands: what each is called, how many words it has, and what it asks for.

mod bits;
mod expiry;

use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::HashTable;
use tandem_client::{Action, Lifetime, Only, Update, When};
use tandem_os::clock;
use xxhash_rust::xxh3::xxh3_64;

use super::number::integer;
use super::plan::{Join, Keys, Own, Plan, Together};
use super::reply::Reply;
use super::script::{self, eval};
use super::step::{Deed, Step, Tell, not_an_integer};
use super::subscriptions::Topic;
use bits::{bitcount, bitpos, getbit, setbit};
use expiry::{expire, getex, set, setex, until};

/// A plan, or why the command is refused.
type Planned = Result<Plan, Reply>;

/// A command of the table.
pub struct Command {
    pub name: &'static str,
    /// How many words it has, with its name; a negative number stands for at least so many.
    pub words: i32,
    /// Where its keys are: the first, the last (counted from the end where negative), every how
    /// many words; zeros if it has none.
    pub keys: (i32, i32, i32),
    pub is_write: bool,
    plan: fn(&[Bytes]) -> Planned,
}

const NO_KEYS: (i32, i32, i32) = (0, 0, 0);
const ONE: (i32, i32, i32) = (1, 1, 1);
const TWO: (i32, i32, i32) = (1, 2, 1);
const ALL: (i32, i32, i32) = (1, -1, 1);
const PAIRS: (i32, i32, i32) = (1, -1, 2);

const fn read(
    name: &'static str,
    words: i32,
    keys: (i32, i32, i32),
    plan: fn(&[Bytes]) -> Planned,
) -> Command {
    Command { name, words, keys, is_write: false, plan }
}

const fn write(
    name: &'static str,
    words: i32,
    keys: (i32, i32, i32),
    plan: fn(&[Bytes]) -> Planned,
) -> Command {
    Command { name, words, keys, is_write: true, plan }
}

macro_rules! own {
    ($own:ident $(, $topic:ident)?) => {
        |words| Ok(Plan::Own(Own::$own$((Topic::$topic))?, words.to_vec()))
    };
}

/// Every command.
pub const COMMANDS: &[Command] = &[
    write("append", 3, ONE, append),
    read("auth", -2, NO_KEYS, own!(Auth)),
    read("bitcount", -2, ONE, bitcount),
    read("bitpos", -3, ONE, bitpos),
    read("client", -2, NO_KEYS, own!(Client)),
    read("command", -1, NO_KEYS, own!(Command)),
    read("config", -2, NO_KEYS, own!(Config)),
    write("copy", -3, TWO, copy),
    read("dbsize", 1, NO_KEYS, |_| Ok(Plan::Keys(Keys::Count))),
    write("decr", 2, ONE, |words| add(words, -1)),
    write("decrby", 3, ONE, decrby),
    write("del", -2, ALL, delete),
    write("delex", -2, ONE, delex),
    write("delifeq", 3, ONE, |words| delete_if(&words[1], Only::Value(words[2].clone()))),
    read("discard", 1, NO_KEYS, own!(Discard)),
    read("echo", 2, NO_KEYS, |words| Ok(Plan::Reply(Reply::Text(words[1].clone())))),
    write("eval", -3, NO_KEYS, eval),
    read("eval_ro", -3, NO_KEYS, eval),
    write("evalsha", -3, NO_KEYS, eval),
    read("evalsha_ro", -3, NO_KEYS, eval),
    read("exec", 1, NO_KEYS, own!(Exec)),
    read("exists", -2, ALL, |words| each(words, Deed::Measure, Tell::Exists, Join::Sum)),
    write("expire", -3, ONE, |words| expire(words, 1_000, false)),
    write("expireat", -3, ONE, |words| expire(words, 1_000, true)),
    read("expiretime", 2, ONE, |words| until(words, true)),
    write("flushall", -1, NO_KEYS, flush),
    write("flushdb", -1, NO_KEYS, flush),
    write("function", -2, NO_KEYS, function),
    read("get", 2, ONE, |words| one(words, Deed::Get, Tell::Value)),
    read("getbit", 3, ONE, getbit),
    write("getdel", 2, ONE, |words| read_then(&words[1], Only::Present, Action::Delete)),
    write("getex", -2, ONE, getex),
    read("getrange", 4, ONE, getrange),
    write("getset", 3, ONE, getset),
    read("hello", -1, NO_KEYS, own!(Hello)),
    write("incr", 2, ONE, |words| add(words, 1)),
    write("incrby", 3, ONE, |words| add(words, number(&words[2])?)),
    write("incrbyfloat", 3, ONE, incrbyfloat),
    read("info", -1, NO_KEYS, own!(Info)),
    read("keys", 2, NO_KEYS, |words| Ok(Plan::Keys(Keys::Matching(words[1].clone())))),
    read("mget", -2, ALL, |words| each(words, Deed::Get, Tell::Value, Join::List)),
    write("mset", -3, PAIRS, mset),
    write("msetnx", -3, PAIRS, |words| Ok(Plan::Together(Together::PutNew(pairs(words)?)))),
    read("multi", 1, NO_KEYS, own!(Multi)),
    read("object", -2, (2, 2, 1), object),
    write("persist", 2, ONE, |words| {
        Ok(Plan::One(Step::expire(&words[1], Lifetime::Endless, When::Expiring)))
    }),
    write("pexpire", -3, ONE, |words| expire(words, 1, false)),
    write("pexpireat", -3, ONE, |words| expire(words, 1, true)),
    read("pexpiretime", 2, ONE, |words| until(words, false)),
    read("ping", -1, NO_KEYS, ping),
    write("psetex", 4, ONE, |words| setex(words, 1)),
    read("psubscribe", -2, NO_KEYS, own!(Subscribe, Pattern)),
    read("pttl", 2, ONE, |words| one(words, Deed::Measure, Tell::Left { seconds: false })),
    read("punsubscribe", -1, NO_KEYS, own!(Unsubscribe, Pattern)),
    read("quit", -1, NO_KEYS, own!(Quit)),
    read("randomkey", 1, NO_KEYS, |_| Ok(Plan::Keys(Keys::Random))),
    write("rename", 3, TWO, |words| rename(words, false)),
    write("renamenx", 3, TWO, |words| rename(words, true)),
    read("reset", 1, NO_KEYS, own!(Reset)),
    read("scan", -2, NO_KEYS, scan),
    read("script", -2, NO_KEYS, script::manage),
    read("select", 2, NO_KEYS, select),
    write("set", -3, ONE, set),
    write("setbit", 4, ONE, setbit),
    write("setex", 4, ONE, |words| setex(words, 1_000)),
    write("setnx", 3, ONE, |words| {
        let update = Update { only: Only::Absent, action: Action::Put(Lifetime::Endless) };
        Ok(Plan::One(Step::new(&words[1], Deed::Update(update, words[2].clone()), Tell::Done)))
    }),
    write("setrange", 4, ONE, setrange),
    read("strlen", 2, ONE, |words| one(words, Deed::Measure, Tell::Length)),
    read("subscribe", -2, NO_KEYS, own!(Subscribe, Channel)),
    read("substr", 4, ONE, getrange),
    read("time", 1, NO_KEYS, time),
    read("touch", -2, ALL, |words| each(words, Deed::Measure, Tell::Exists, Join::Sum)),
    read("ttl", 2, ONE, |words| one(words, Deed::Measure, Tell::Left { seconds: true })),
    read("type", 2, ONE, |words| one(words, Deed::Measure, Tell::Type)),
    write("unlink", -2, ALL, delete),
    read("unsubscribe", -1, NO_KEYS, own!(Unsubscribe, Channel)),
    read("unwatch", 1, NO_KEYS, own!(Unwatch)),
    read("wait", 3, NO_KEYS, own!(Wait)),
    read("watch", -2, ALL, own!(Watch)),
];

/// Redis's commands for what Tandem does not store, and what they need.
const OTHERS: &[(&str, &str)] = &[
    (
        "lists",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush \
         lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx",
    ),
    (
        "hashes",
        "hdel hexists hget hgetall hincrby hincrbyfloat hkeys hlen hmget hmset hrandfield hscan \
         hset hsetnx hstrlen hvals",
    ),
    (
        "sets",
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember \
         smove spop srandmember srem sscan sunion sunionstore",
    ),
    (
        "sorted sets",
        "bzmpop bzpopmax bzpopmin geoadd geodist geohash geopos georadius geosearch \
         geosearchstore zadd zcard zcount zdiff zincrby zinter zmscore zpopmax zpopmin zrange \
         zrangebylex zrangebyscore zrank zrem zremrangebyrank zremrangebyscore zrevrange zrevrank \
         zscan zscore zunion",
    ),
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xtrim",
    ),
    ("channels", "publish pubsub spublish ssubscribe"),
    ("HyperLogLogs", "pfadd pfcount pfmerge"),
];

/// The command of this name, in capitals or not.
#[must_use]
pub fn find(name: &[u8]) -> Option<&'static Command> {
    static BY_NAME: LazyLock<HashTable<&Command>> = LazyLock::new(|| {
        let hash = |it: &&Command| xxh3_64(it.name.as_bytes());
        let mut table = HashTable::new();
        for command in COMMANDS {
            table.insert_unique(hash(&command), command, hash);
        }
        table
    });
    let mut lower = [0; 16];
    let lower = lower.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    BY_NAME.find(xxh3_64(lower), |it| it.name.as_bytes() == lower).copied()
}

impl Command {
    /// What these words ask for; the first is the command's name.
    ///
    /// # Errors
    /// The reply to a command that is not well formed.
    pub fn plan(&self, words: &[Bytes]) -> Planned {
        self.check_arity(words)?;
        (self.plan)(words)
    }

    /// # Errors
    /// The number of arguments is wrong.
    pub fn check_arity(&self, words: &[Bytes]) -> Result<(), Reply> {
        let count = words.len() as i32;
        let is_right = if self.words < 0 { count >= -self.words } else { count == self.words };
        if is_right { Ok(()) } else { Err(wrong_count(self.name)) }
    }

    /// The keys among its words.
    pub fn keys_of<'a>(&self, words: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        let (first, last, step) = match self.name.starts_with("eval") {
            true => {
                let count = words.get(2).and_then(|it| integer(it)).unwrap_or(0);
                (3, 2 + count.clamp(0, words.len() as i64) as i32, 1)
            }
            false => self.keys,
        };
        let last = if last < 0 { words.len() as i32 + last } else { last };
        let places = (first..=last).step_by(step.max(1) as usize).filter(move |_| first > 0);
        places.filter_map(|place| words.get(place as usize))
    }
}

/// The reply to a name that is no command.
#[must_use]
pub fn unknown(words: &[Bytes]) -> Reply {
    let is_it = |(_, names): &&(&str, &str)| names.split(' ').any(|it| is(&words[0], it));
    if let Some((what, _)) = OTHERS.iter().find(is_it) {
        let name = String::from_utf8_lossy(&words[0]).to_uppercase();
        let message =
            format!("ERR {name} is not supported: Tandem supports only strings, not {what}");
        return Reply::Error(message);
    }
    let rest: String = words[1..].iter().take(8).map(|it| format!("'{}' ", quoted(it))).collect();
    let name = quoted(&words[0]);
    Reply::Error(format!("ERR unknown command '{name}', with args beginning with: {rest}"))
}

/// An argument as Redis quotes it in an error: up to its first NUL, and at most 128 bytes.
fn quoted(word: &[u8]) -> String {
    let end = word.iter().take(128).take_while(|it| **it != 0).count();
    String::from_utf8_lossy(&word[..end]).into_owned()
}

#[must_use]
pub fn wrong_count(name: &str) -> Reply {
    Reply::Error(format!("ERR wrong number of arguments for '{name}' command"))
}

#[must_use]
pub fn syntax() -> Reply {
    Reply::error("ERR syntax error")
}

fn number(word: &[u8]) -> Result<i64, Reply> {
    integer(word).ok_or_else(not_an_integer)
}

/// Whether a word is this one, in capitals or not.
#[must_use]
pub fn is(word: &[u8], wanted: &str) -> bool {
    word.eq_ignore_ascii_case(wanted.as_bytes())
}

fn one(words: &[Bytes], deed: Deed, tell: Tell) -> Planned {
    Ok(Plan::One(Step::new(&words[1], deed, tell)))
}

fn each(words: &[Bytes], deed: Deed, tell: Tell, join: Join) -> Planned {
    let steps = words[1..].iter().map(|key| Step::new(key, deed.clone(), tell));
    Ok(Plan::Each(steps.collect(), join))
}

fn delete(words: &[Bytes]) -> Planned {
    if words.len() == 2 {
        return one(words, Deed::Delete, Tell::Done);
    }
    each(words, Deed::Delete, Tell::Done, Join::Sum)
}

fn delete_if(key: &Bytes, only: Only) -> Planned {
    let update = Update { only, action: Action::Delete };
    Ok(Plan::One(Step::new(key, Deed::Update(update, Bytes::new()), Tell::Done)))
}

fn delex(words: &[Bytes]) -> Planned {
    match words {
        [_, key] => delete_if(key, Only::Always),
        [_, key, condition, value] if is(condition, "ifeq") => {
            delete_if(key, Only::Value(value.clone()))
        }
        _ => Err(syntax()),
    }
}

fn add(words: &[Bytes], by: i64) -> Planned {
    one(words, Deed::Add(by), Tell::Number)
}

fn decrby(words: &[Bytes]) -> Planned {
    let by = number(&words[2])?.checked_neg();
    add(words, by.ok_or_else(|| Reply::error("ERR decrement would overflow"))?)
}

fn incrbyfloat(words: &[Bytes]) -> Planned {
    let (key, by) = (words[1].clone(), words[2].clone());
    Ok(Plan::Together(Together::AddFloat { key, by }))
}

fn append(words: &[Bytes]) -> Planned {
    Ok(Plan::One(Step::change(&words[1], Action::Append, &words[2], Tell::Number)))
}

fn setrange(words: &[Bytes]) -> Planned {
    let offset = number(&words[2])?;
    if offset < 0 {
        return Err(Reply::error("ERR offset is out of range"));
    }
    if words[3].is_empty() {
        return one(words, Deed::Measure, Tell::Length);
    }
    let offset = u32::try_from(offset)
        .map_err(|_| Reply::error("ERR string exceeds maximum allowed size"))?;
    Ok(Plan::One(Step::change(&words[1], Action::Overwrite(offset), &words[3], Tell::Number)))
}

fn getrange(words: &[Bytes]) -> Planned {
    one(words, Deed::Get, Tell::Part(number(&words[2])?, number(&words[3])?))
}

fn pairs(words: &[Bytes]) -> Result<Vec<(Bytes, Bytes)>, Reply> {
    if words.len().is_multiple_of(2) {
        let name = String::from_utf8_lossy(&words[0]).to_lowercase();
        return Err(wrong_count(&name));
    }
    Ok(words[1..].chunks(2).map(|it| (it[0].clone(), it[1].clone())).collect())
}

fn mset(words: &[Bytes]) -> Planned {
    let step =
        |(key, value): (Bytes, Bytes)| Step { key, deed: Deed::Put(value, None), tell: Tell::Ok };
    Ok(Plan::Each(pairs(words)?.into_iter().map(step).collect(), Join::Ok))
}

fn rename(words: &[Bytes], only_new: bool) -> Planned {
    let (from, to) = (words[1].clone(), words[2].clone());
    Ok(Plan::Together(Together::Rename { from, to, only_new }))
}

fn copy(words: &[Bytes]) -> Planned {
    let (from, to) = (words[1].clone(), words[2].clone());
    let mut replace = false;
    let mut rest = words[3..].iter();
    while let Some(word) = rest.next() {
        match rest.as_slice().first() {
            _ if is(word, "replace") => replace = true,
            Some(base) if is(word, "db") => {
                base_zero(base)?;
                rest.next();
            }
            _ => return Err(syntax()),
        }
    }
    if from == to {
        return Err(Reply::error("ERR source and destination objects are the same"));
    }
    Ok(Plan::Together(Together::Copy { from, to, replace }))
}

fn base_zero(word: &[u8]) -> Result<(), Reply> {
    match number(word)? {
        0 => Ok(()),
        index if i32::try_from(index).is_err() => Err(Reply::error(
            "ERR value is out of range, value must between -2147483648 and 2147483647",
        )),
        _ => Err(Reply::error("ERR DB index is out of range")),
    }
}

fn select(words: &[Bytes]) -> Planned {
    base_zero(&words[1]).map(|()| Plan::Reply(Reply::OK))
}

fn read_then(key: &Bytes, only: Only, action: Action) -> Planned {
    let (key, operand) = (key.clone(), Bytes::new());
    let update = Update { only, action };
    Ok(Plan::Together(Together::ReadThen { key, update, operand }))
}

fn getset(words: &[Bytes]) -> Planned {
    let (key, operand) = (words[1].clone(), words[2].clone());
    let update = Update { only: Only::Always, action: Action::Put(Lifetime::Endless) };
    Ok(Plan::Together(Together::ReadThen { key, update, operand }))
}

fn time(_: &[Bytes]) -> Planned {
    let micros = clock::wall_clock().unix_timestamp_nanos() / 1_000;
    let parts = [micros / 1_000_000, micros % 1_000_000];
    Ok(Plan::Reply(Reply::List(parts.map(|it| Reply::text(it.to_string())).into())))
}

fn ping(words: &[Bytes]) -> Planned {
    match words {
        [_] => Ok(Plan::Reply(Reply::Word("PONG"))),
        [_, text] => Ok(Plan::Reply(Reply::Text(text.clone()))),
        _ => Err(wrong_count("ping")),
    }
}

fn object(words: &[Bytes]) -> Planned {
    let Some(key) = words.get(2) else {
        return Err(Reply::error(
            "ERR syntax error; use OBJECT ENCODING|REFCOUNT|IDLETIME|FREQ key",
        ));
    };
    let step = |deed, tell| Ok(Plan::One(Step::new(key, deed, tell)));
    match &words[1] {
        word if is(word, "encoding") => step(Deed::Get, Tell::Encoding),
        word if is(word, "refcount") => step(Deed::Measure, Tell::Exists),
        word if is(word, "idletime") || is(word, "freq") => step(Deed::Measure, Tell::Idle),
        _ => Err(syntax()),
    }
}

fn flush(words: &[Bytes]) -> Planned {
    match &words[1..] {
        [] => Ok(Plan::Keys(Keys::DeleteAll)),
        [how] if is(how, "async") || is(how, "sync") => Ok(Plan::Keys(Keys::DeleteAll)),
        _ => Err(syntax()),
    }
}

fn function(words: &[Bytes]) -> Planned {
    if is(&words[1], "flush") {
        return Ok(Plan::Reply(Reply::OK));
    }
    if is(&words[1], "list") {
        return Ok(Plan::Reply(Reply::List(Vec::new())));
    }
    Err(Reply::error("ERR functions are not supported"))
}

fn scan(words: &[Bytes]) -> Planned {
    let cursor = std::str::from_utf8(&words[1]).ok().and_then(|it| it.parse().ok());
    let cursor = cursor.ok_or_else(|| Reply::error("ERR invalid cursor"))?;
    let (mut pattern, mut count, mut is_other_type) = (Bytes::from_static(b"*"), 10, false);
    for pair in words[2..].chunks(2) {
        let [name, value] = pair else { return Err(syntax()) };
        if is(name, "match") {
            pattern = value.clone();
        } else if is(name, "count") {
            let asked = number(value)?;
            if asked < 1 {
                return Err(syntax());
            }
            count = u32::try_from(asked).unwrap_or(u32::MAX);
        } else if is(name, "type") {
            is_other_type = !is(value, "string");
            let others = ["hash", "list", "set", "stream", "zset"];
            if is_other_type && !others.iter().any(|it| is(value, it)) {
                return Err(Reply::Error(format!("ERR unknown type name '{}'", quoted(value))));
            }
        } else {
            return Err(syntax());
        }
    }
    Ok(Plan::Keys(Keys::Scan { cursor, pattern, count, is_other_type }))
}

#[cfg(test)]
mod tests {
    //! Goal: words become the plan that they mean, and what is wrong has Redis's words for it.
    //! Method: typed lines.

    use super::*;

    fn planned(line: &str) -> Planned {
        let words = crate::request::words(line.as_bytes()).expect("its quotes end");
        find(&words[0]).ok_or_else(|| unknown(&words))?.plan(&words)
    }

    fn refused(line: &str) -> String {
        match planned(line) {
            Err(Reply::Error(words)) => words,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn the_table_is_in_order() {
        assert!(COMMANDS.is_sorted_by_key(|it| it.name));
    }

    #[test]
    fn a_set_means_what_its_options_say() {
        let deed = |line| match planned(line) {
            Ok(Plan::One(step)) => step.deed,
            other => panic!("{other:?}"),
        };
        let value = Bytes::from_static(b"v");
        assert_eq!(deed("SET k v"), Deed::Put(value.clone(), None));
        assert_eq!(deed("set k v EX 10"), Deed::Put(value.clone(), Some(10_000)));
        let update = |only, lifetime| {
            Deed::Update(Update { only, action: Action::Put(lifetime) }, value.clone())
        };
        let second = Lifetime::Milliseconds(1_000);
        assert_eq!(deed("SET k v nx px 1000"), update(Only::Absent, second));
        assert_eq!(deed("SET k v XX KEEPTTL"), update(Only::Present, Lifetime::Unchanged));
        let old = Only::Value(Bytes::from_static(b"old"));
        assert_eq!(deed("SET k v IFEQ old"), update(old, Lifetime::Endless));
        assert_eq!(deed("SET k v EXAT 1"), update(Only::Always, Lifetime::Milliseconds(0)));
        for wrong in ["SET k v NX XX", "SET k v EX", "SET k v EX 1 PX 1", "SET k v KEEPTTL EX 1"] {
            assert_eq!(refused(wrong), "ERR syntax error", "{wrong}");
        }
        assert_eq!(refused("SET k v EX 0"), "ERR invalid expire time in 'set' command");
        assert_eq!(refused("SET k v EX 9223372036854775807"), refused("SET k v PX -1"));
    }

    #[test]
    fn wrong_commands_are_told_why() {
        for (line, words) in [
            ("GET", "ERR wrong number of arguments for 'get' command"),
            ("MSET a 1 b", "ERR wrong number of arguments for 'mset' command"),
            ("INCRBY k 1.5", "ERR value is not an integer or out of range"),
            ("SELECT 1", "ERR DB index is out of range"),
            ("LPUSH k v", "ERR LPUSH is not supported: Tandem supports only strings, not lists"),
            (
                "PUBLISH c m",
                "ERR PUBLISH is not supported: Tandem supports only strings, not \
                             channels",
            ),
            ("FROB a b", "ERR unknown command 'FROB', with args beginning with: 'a' 'b' "),
            (
                "EXPIRE k 1 NX GT",
                "ERR NX and XX, GT or LT options at the same time are not compatible",
            ),
            ("SETRANGE k -1 x", "ERR offset is out of range"),
        ] {
            assert_eq!(refused(line), words);
        }
    }
}
