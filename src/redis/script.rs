//! Scripts in Lua, as `EVAL` sends them: they read and write keys of one transaction.
//!
//! A script runs on the side-car, on the transaction's draft, and its writes are committed
//! together. If others got ahead it runs again, so it changes either all or nothing. Keys that it
//! does not name in `KEYS` are read when it asks for them, and then it begins again.
//!
//! Each run has a Lua of its own, without files, processes and precompiled code, and with limits
//! for time and memory: all clients wait while it runs.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use futures_util::FutureExt;
use mlua::chunk::ChunkMode;
use mlua::{HookTriggers, Lua, LuaOptions, MultiValue, StdLib, Table, Value, Variadic, VmState};

use super::commands::{find, is, unknown, wrong_count};
use super::number::integer;
use super::plan::{Plan, draft};
use super::reply::Reply;
use super::step::not_an_integer;
use crate::client::{Error, Transaction};

/// The longest script, and how many are known by their digest.
const SCRIPT_BYTES_MAX: usize = 1 << 20;
const KNOWN_MAX: usize = 1_024;

/// Steps of Lua that a script may take, and between two looks at their number.
const STEPS_MAX: u32 = 20_000_000;
const STEPS_AT_ONCE: u32 = 10_000;

const MEMORY_BYTES_MAX: usize = 64 << 20;

/// How often a script may ask for a key that it has not named.
const RUNS_MAX: usize = 1_024;

/// A script with what it is given.
#[derive(Clone, Debug, PartialEq)]
pub struct Script {
    source: Bytes,
    keys: Vec<Bytes>,
    arguments: Vec<Bytes>,
    is_read_only: bool,
}

/// The scripts that clients may name by their digest.
#[derive(Default)]
struct Known {
    scripts: HashMap<String, Bytes>,
    oldest_first: VecDeque<String>,
}

thread_local! {
    /// All connections are on one thread.
    static KNOWN: RefCell<Known> = RefCell::default();
}

fn digest(source: &[u8]) -> String {
    sha1_smol::Sha1::from(source).digest().to_string()
}

/// Remembers a script, and returns its digest.
fn remember(source: &Bytes) -> Result<String, Reply> {
    if source.len() > SCRIPT_BYTES_MAX {
        return Err(Reply::Error(format!("ERR a script has at most {SCRIPT_BYTES_MAX} bytes")));
    }
    let digest = digest(source);
    KNOWN.with_borrow_mut(|known| {
        if known.scripts.contains_key(&digest) {
            return;
        }
        if known.oldest_first.len() >= KNOWN_MAX
            && let Some(oldest) = known.oldest_first.pop_front()
        {
            known.scripts.remove(&oldest);
        }
        // The word may be a slice of a large command.
        known.scripts.insert(digest.clone(), Bytes::copy_from_slice(source));
        known.oldest_first.push_back(digest.clone());
    });
    Ok(digest)
}

/// `EVAL` and `EVALSHA`.
pub fn eval(words: &[Bytes]) -> Result<Plan, Reply> {
    let source = if is(&words[0], "eval") || is(&words[0], "eval_ro") {
        remember(&words[1])?;
        words[1].clone()
    } else {
        let digest = String::from_utf8_lossy(&words[1]).to_lowercase();
        let known = KNOWN.with_borrow(|known| known.scripts.get(&digest).cloned());
        known.ok_or_else(|| Reply::error("NOSCRIPT No matching script. Please use EVAL."))?
    };
    let count = integer(&words[2]).ok_or_else(not_an_integer)?;
    let count =
        usize::try_from(count).map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
    let Some((keys, arguments)) = words[3..].split_at_checked(count) else {
        return Err(Reply::error("ERR Number of keys can't be greater than number of args"));
    };
    let (keys, arguments) = (keys.to_vec(), arguments.to_vec());
    let is_read_only = is(&words[0], "eval_ro") || is(&words[0], "evalsha_ro");
    Ok(Plan::Eval(Script { source, keys, arguments, is_read_only }))
}

/// `SCRIPT`.
pub fn manage(words: &[Bytes]) -> Result<Plan, Reply> {
    let reply = match &words[1..] {
        [word, source] if is(word, "load") => {
            compiled(&Lua::new(), source)?;
            Reply::text(remember(source)?)
        }
        [word, digests @ ..] if is(word, "exists") && !digests.is_empty() => {
            let is_known = |it: &Bytes| {
                let digest = String::from_utf8_lossy(it).to_lowercase();
                KNOWN.with_borrow(|known| known.scripts.contains_key(&digest))
            };
            Reply::List(digests.iter().map(|it| Reply::Number(is_known(it).into())).collect())
        }
        [word, ..] if is(word, "flush") => {
            KNOWN.take();
            Reply::OK
        }
        [word] if is(word, "kill") => {
            return Err(Reply::error("NOTBUSY No scripts in execution right now."));
        }
        _ => return Err(wrong_count("script")),
    };
    Ok(Plan::Reply(reply))
}

/// The reply to what Lua says is wrong, in one line.
fn wrong(error: &mlua::Error) -> Reply {
    let words = error.to_string();
    let words = words.lines().next().unwrap_or_default();
    let words = words.trim_start_matches("runtime error: ").trim_start_matches("syntax error: ");
    with_kind(words)
}

/// An error of a script; `ERR` stands before it unless its kind does.
fn with_kind(words: &str) -> Reply {
    let kind = words.split(' ').next().unwrap_or_default();
    if kind.len() > 2 && kind.bytes().all(|it| it.is_ascii_uppercase()) {
        return Reply::error(words);
    }
    Reply::Error(format!("ERR {words}"))
}

fn compiled(lua: &Lua, source: &Bytes) -> Result<mlua::Function, Reply> {
    let chunk = lua.load(&source[..]).set_name("=user_script").set_mode(ChunkMode::Text);
    let compiled = chunk.into_function();
    compiled.map_err(|error| match wrong(&error) {
        Reply::Error(words) => {
            let words = words.trim_start_matches("ERR ");
            Reply::Error(format!("ERR Error compiling script (new function): {words}"))
        }
        other => other,
    })
}

/// How a run ended.
enum Ended {
    Done(Reply),
    /// It asked for keys that the draft does not have yet.
    Lacks(BTreeSet<Bytes>),
}

impl Script {
    /// The keys that the caller declared.
    #[must_use]
    pub fn keys(&self) -> &[Bytes] {
        &self.keys
    }

    /// Whether the script is forbidden to write.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// Runs it on a transaction's draft. After an error nothing is changed.
    ///
    /// # Errors
    /// A key could not be read.
    pub async fn run(&self, transaction: &mut Transaction) -> Result<Reply, Error> {
        for key in self.keys.iter().filter(|it| !it.is_empty()) {
            transaction.get(key.clone()).await?;
        }
        for _ in 0..RUNS_MAX {
            let mut drafted = transaction.clone();
            match self.run_once(&mut drafted) {
                Ended::Done(reply) => {
                    if !matches!(reply, Reply::Error(_)) {
                        *transaction = drafted;
                    }
                    return Ok(reply);
                }
                Ended::Lacks(keys) => {
                    for key in keys {
                        transaction.get(key).await?;
                    }
                }
            }
        }
        Ok(Reply::error("ERR the script reads too many keys that are not in KEYS"))
    }

    fn run_once(&self, transaction: &mut Transaction) -> Ended {
        let mut lacks = BTreeSet::new();
        match self.run_in_lua(transaction, &mut lacks) {
            _ if !lacks.is_empty() => Ended::Lacks(lacks),
            Ok(reply) => Ended::Done(reply),
            Err(error) => Ended::Done(wrong(&error)),
        }
    }

    fn run_in_lua(
        &self,
        transaction: &mut Transaction,
        lacks: &mut BTreeSet<Bytes>,
    ) -> mlua::Result<Reply> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        let steps = Cell::new(0);
        lua.set_hook(HookTriggers::new().every_nth_instruction(STEPS_AT_ONCE), move |_, _| {
            steps.set(steps.get() + STEPS_AT_ONCE);
            if steps.get() > STEPS_MAX {
                return Err(mlua::Error::runtime("the script runs for too long"));
            }
            Ok(VmState::Continue)
        })?;
        let globals = lua.globals();
        // Precompiled code could do anything to this process.
        for name in ["load", "loadstring", "loadfile", "dofile", "collectgarbage", "print"] {
            globals.set(name, Value::Nil)?;
        }
        globals.get::<Table>("string")?.set("dump", Value::Nil)?;
        let strings = |words: &[Bytes]| {
            let strings: mlua::Result<Vec<_>> =
                words.iter().map(|it| lua.create_string(it)).collect();
            lua.create_sequence_from(strings?)
        };
        globals.set("KEYS", strings(&self.keys)?)?;
        globals.set("ARGV", strings(&self.arguments)?)?;
        let function = match compiled(&lua, &self.source) {
            Ok(function) => function,
            Err(reply) => return Ok(reply),
        };
        let state = RefCell::new((transaction, lacks));
        let call = |lua: &Lua, words: MultiValue, raises: bool| -> mlua::Result<Value> {
            let (transaction, lacks) = &mut *state.borrow_mut();
            let reply = command(words, transaction, lacks)?;
            match reply {
                Reply::Error(words) if raises => Err(mlua::Error::runtime(words)),
                reply => to_lua(lua, reply),
            }
        };
        lua.scope(|scope| {
            let redis = library(&lua)?;
            redis.set("call", scope.create_function(|lua, words| call(lua, words, true))?)?;
            redis.set("pcall", scope.create_function(|lua, words| call(lua, words, false))?)?;
            globals.set("redis", &redis)?;
            globals.set("server", redis)?;
            from_lua(function.call(())?)
        })
    }
}

/// The functions of `redis` that need no keys.
fn library(lua: &Lua) -> mlua::Result<Table> {
    let redis = lua.create_table()?;
    let word = |kind: &'static str| {
        lua.create_function(move |lua, words: mlua::LuaString| {
            let table = lua.create_table()?;
            table.set(kind, words)?;
            Ok(table)
        })
    };
    redis.set("status_reply", word("ok")?)?;
    redis.set("error_reply", word("err")?)?;
    let hex = |_: &Lua, text: mlua::LuaString| Ok(digest(&text.as_bytes()));
    redis.set("sha1hex", lua.create_function(hex)?)?;
    // What scripts log has no reader here; replication is not theirs to choose.
    for name in ["log", "replicate_commands", "set_repl", "breakpoint", "debug"] {
        redis.set(name, lua.create_function(|_, _: Variadic<Value>| Ok(true))?)?;
    }
    for (level, name) in
        ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"].iter().enumerate()
    {
        redis.set(*name, level)?;
    }
    Ok(redis)
}

/// A command of a script, done on the draft.
fn command(
    words: MultiValue,
    transaction: &mut Transaction,
    lacks: &mut BTreeSet<Bytes>,
) -> mlua::Result<Reply> {
    let mut command = Vec::with_capacity(words.len());
    for word in words {
        command.push(match word {
            Value::String(text) => Bytes::copy_from_slice(&text.as_bytes()),
            Value::Integer(number) => Bytes::from(number.to_string()),
            Value::Number(number) => Bytes::from(number.to_string()),
            _ => {
                let words = "ERR Lua redis lib command arguments must be strings or integers";
                return Ok(Reply::error(words));
            }
        });
    }
    if command.is_empty() {
        return Ok(Reply::error("ERR Please specify at least one argument for this redis.call()"));
    }
    let Some(known) = find(&command[0]) else { return Ok(unknown(&command)) };
    let plan = match known.plan(&command) {
        Ok(Plan::Eval(_)) => return Ok(Reply::error("ERR a script cannot run another one")),
        Ok(plan) => plan,
        Err(reply) => return Ok(reply),
    };
    let new = known.keys_of(&command).filter(|it| !transaction.has(it)).cloned();
    lacks.extend(new);
    if !lacks.is_empty() {
        return Err(mlua::Error::runtime("ERR a key is not read yet"));
    }
    // All keys are there, so that nothing waits.
    match Box::pin(draft(&plan, transaction)).now_or_never() {
        Some(Ok(reply)) => Ok(reply),
        Some(Err(error)) => Ok(Reply::Error(format!("ERR {error}"))),
        None => Ok(Reply::error("ERR a script cannot do this")),
    }
}

fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    let named = |name: &str, words: &str| {
        let table = lua.create_table()?;
        table.set(name, words)?;
        Ok(Value::Table(table))
    };
    match reply {
        Reply::Word(word) => named("ok", word),
        Reply::Error(words) => named("err", &words),
        Reply::Number(number) => Ok(Value::Number(number as f64)),
        Reply::Text(text) => Ok(Value::String(lua.create_string(&text)?)),
        Reply::Null | Reply::NullList => Ok(Value::Boolean(false)),
        Reply::List(replies) | Reply::Push(replies) => {
            let values: mlua::Result<Vec<Value>> =
                replies.into_iter().map(|it| to_lua(lua, it)).collect();
            Ok(Value::Table(lua.create_sequence_from(values?)?))
        }
        Reply::Map(pairs) => {
            let flat = pairs.into_iter().flat_map(|(key, value)| [key, value]).collect();
            to_lua(lua, Reply::List(flat))
        }
    }
}

/// The reply that a script returns. Fractions are cut off, and a list ends at its first `nil`.
fn from_lua(value: Value) -> mlua::Result<Reply> {
    fn reply(value: Value, depth: usize) -> mlua::Result<Reply> {
        Ok(match value {
            Value::String(text) => Reply::Text(Bytes::copy_from_slice(&text.as_bytes())),
            Value::Integer(number) => Reply::Number(number),
            Value::Number(number) => Reply::Number(number as i64),
            Value::Boolean(true) => Reply::Number(1),
            Value::Table(table) => {
                if let Ok(words) = table.raw_get::<String>("err") {
                    return Ok(with_kind(&words));
                }
                if let Ok(words) = table.raw_get::<mlua::LuaString>("ok") {
                    return Ok(match &*words.as_bytes() {
                        b"OK" => Reply::OK,
                        text => Reply::Text(Bytes::copy_from_slice(text)),
                    });
                }
                if depth > 32 {
                    return Err(mlua::Error::runtime("the reply is nested too deeply"));
                }
                let mut list = Vec::new();
                for index in 1.. {
                    match table.raw_get::<Value>(index)? {
                        Value::Nil => break,
                        item => list.push(reply(item, depth + 1)?),
                    }
                }
                Reply::List(list)
            }
            _ => Reply::Null,
        })
    }
    reply(value, 0)
}
