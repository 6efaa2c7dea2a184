//! A Lua 5.1 interpreter with a budget and read-only globals.
//!
//! A thread reuses its interpreter for most scripts. A script cannot leave anything behind in it:
//! all tables that outlive a script are read-only (see `prelude.lua`), and the script's function,
//! which the interpreter keeps, has no upvalues.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, RegistryKey, StdLib, Table, Value, VmState};
use tandem_protocol::keyspace::Keyspace;

use super::budget::{SMALL_HEAP_BYTES_MAX, ScriptBudget, ScriptLimit};
use super::execution::ScriptState;
use super::native::{LuaHostState, LuaLibraryBuilder};
use super::{api, bit, cjson, cmsgpack, convert, failure, math, strings, structs, tables};
use crate::commands::scripts::ScriptInvocation;
use crate::commands::scripts::compile::{CHUNK_NAME, CompiledScript};
use crate::commands::scripts::limits::ScriptLimits;
use crate::commands::transactional::{Abort, Evaluation};
use crate::resp::reply::RespReply;

/// The hook enforces the heap limit. The allocator only refuses this much above it, so
/// that the interpreter has room to unwind.
const HEAP_RESERVE_BYTES: usize = 8 << 20;

/// Every interpreter may have a heap of the first size without a reservation, and a few may have a
/// medium heap. An interpreter whose heap needs a reservation is not reused.
const BASE_HEAP_BYTES_MAX: usize = 512 << 10;
const MEDIUM_HEAP_BYTES_MAX: usize = 2 << 20;

/// The scripts that an interpreter keeps loaded. Loading one of BullMQ's takes longer than running
/// it.
const LOADED_SCRIPTS_MAX: usize = 32;

thread_local! {
    static IDLE: Cell<Option<LuaSandbox>> = const { Cell::new(None) };
}

struct LuaSandbox {
    /// The table that `prelude.lua` returns. A `Table` would occupy one of the 8,000 slots for
    /// values that Rust holds, which the arguments of a call need.
    prelude: RegistryKey,
    /// The functions of recent scripts, oldest first.
    loaded: RefCell<Vec<(Arc<CompiledScript>, RegistryKey)>>,
    host: Rc<LuaHostState>,
    lua: Lua,
}

/// Runs a script on a transaction. As in Redis, writes that precede an error are kept, so the
/// caller commits after an error reply too.
pub fn run(
    script: &ScriptInvocation,
    evaluation: Evaluation,
) -> (Result<RespReply, Abort>, Evaluation) {
    let failed = |error| {
        Abort::Failed(RespReply::error(format!("ERR the script could not be run: {error}")))
    };
    let limits = evaluation.limits.script;
    let sandbox = IDLE.take().map_or_else(LuaSandbox::new, Ok);
    let sandbox = match sandbox.and_then(|sandbox| sandbox.limited_to(limits)) {
        Ok(sandbox) => sandbox,
        Err(error) => return (Err(failed(error)), evaluation),
    };
    let budget = &sandbox.host.budget;
    let _running = script.scope.user.scripts.running.start(&script.kill_flag);
    let user = &script.scope.user;
    let share = (user.keyspace() != Keyspace::Shared).then(|| user.scripts.share.clone());
    budget.start(limits, script.kill_flag.clone(), share);
    let (result, state) =
        sandbox.host.during(ScriptState::new(script, evaluation), || sandbox.run(script));
    if let Err(mlua::Error::MemoryError(_)) = result {
        budget.exceed(ScriptLimit::Memory);
    }
    let outcome = budget.finish().map_or_else(|| result.map_err(failed), Err);
    if outcome.is_ok()
        && !sandbox.host.has_been_large.get()
        && heap_reservation(budget, sandbox.lua.used_memory()).is_none()
    {
        IDLE.set(Some(sandbox));
    }
    (outcome, state.evaluation)
}

/// The working memory that a heap must reserve. The budget limits the sum of what heaps have beyond
/// `SMALL_HEAP_BYTES_MAX`.
fn heap_reservation(budget: &ScriptBudget, heap_bytes: usize) -> Option<usize> {
    if heap_bytes > MEDIUM_HEAP_BYTES_MAX {
        return Some(SMALL_HEAP_BYTES_MAX);
    }
    let is_free = heap_bytes <= BASE_HEAP_BYTES_MAX || budget.allows_medium_heap();
    (!is_free).then_some(MEDIUM_HEAP_BYTES_MAX)
}

/// Installs the hook for the running coroutine, and for those that it creates.
///
/// One instruction takes time in proportion to its operands, for example a comparison of two long
/// strings. So a script with a large heap is checked after every instruction.
fn install_hook(lua: &Lua, host: Rc<LuaHostState>, is_large: bool) -> mlua::Result<()> {
    // Without `on_calls`, a C function could call another one in a loop unchecked, as in
    // `table.sort(list, rawequal)`.
    let triggers =
        HookTriggers::new().on_calls().every_nth_instruction(if is_large { 1 } else { 8 });
    let tightened = is_large.then(|| lua.current_thread().to_pointer());
    lua.set_global_hook(triggers, move |lua, _| {
        let heap_bytes = lua.used_memory();
        host.budget.check_heap(heap_bytes)?;
        host.check_signals()?;
        if let Some(bytes) = heap_reservation(&host.budget, heap_bytes) {
            host.reserve_heap(bytes)?;
        }
        if heap_bytes > SMALL_HEAP_BYTES_MAX && tightened != Some(lua.current_thread().to_pointer())
        {
            host.has_been_large.set(true);
            install_hook(lua, host.clone(), true)?;
        }
        Ok(VmState::Continue)
    })
}

impl LuaSandbox {
    fn new() -> mlua::Result<LuaSandbox> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let host = Rc::new(LuaHostState::default());
        let library = |table| LuaLibraryBuilder { lua: &lua, host: &host, table };
        let globals = lua.globals();
        // Functions that only the prelude may call.
        let private = library(lua.create_table()?);
        strings::define(&library(globals.get("string")?), &private)?;
        tables::define(&library(globals.get("table")?), &private)?;
        math::define(&library(globals.get("math")?))?;
        failure::define(&private)?;
        let added = |name: &str| {
            let table = lua.create_table()?;
            private.table.raw_set(name, &table).map(|()| library(table))
        };
        bit::define(&added("bit")?)?;
        cjson::define(&added("cjson")?)?;
        cmsgpack::define(&added("cmsgpack")?)?;
        structs::define(&added("struct")?)?;
        let redis = library(lua.create_table()?);
        api::define(&redis, &private)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name(failure::PRELUDE_NAME);
        let libraries = lua.load(include_str!("library.lua")).set_name(failure::PRELUDE_NAME);
        let prelude: Table =
            prelude.call((private.table, redis.table, libraries.into_function()?))?;
        let prelude = lua.create_registry_value(prelude)?;
        install_hook(&lua, host.clone(), false)?;
        Ok(LuaSandbox { prelude, loaded: RefCell::default(), host, lua })
    }

    fn limited_to(self, limits: ScriptLimits) -> mlua::Result<LuaSandbox> {
        self.lua.set_memory_limit(limits.bytes_max.saturating_add(HEAP_RESERVE_BYTES))?;
        Ok(self)
    }

    fn run(&self, script: &ScriptInvocation) -> mlua::Result<RespReply> {
        match self.enter(script)? {
            (true, value) => convert::reply(&self.host, &value),
            (false, value) => failure::reply(&self.host, &value),
        }
    }

    /// Calls the prelude's `run` with the script's function, `KEYS` and `ARGV`.
    fn enter(&self, script: &ScriptInvocation) -> mlua::Result<(bool, Value)> {
        let lua = &self.lua;
        // The settings of the previous script end here.
        self.host.cjson.take();
        let prelude: Table = lua.registry_value(&self.prelude)?;
        let function = self.load(&script.program, &prelude)?;
        let list = |args: &[Bytes]| {
            let list = lua.create_table_with_capacity(args.len(), 0)?;
            for (index, arg) in args.iter().enumerate() {
                list.raw_set(index + 1, Value::String(lua.create_string(arg)?))?;
            }
            mlua::Result::Ok(list)
        };
        let name = script.function.as_ref().map(|name| lua.create_string(name)).transpose()?;
        let arguments = (function, list(&script.keys)?, list(&script.arguments)?, name);
        let run = if script.program.is_library { "run_library" } else { "run" };
        prelude.raw_get::<Function>(run)?.call(arguments)
    }

    fn load(&self, program: &Arc<CompiledScript>, prelude: &Table) -> mlua::Result<Function> {
        let lua = &self.lua;
        let mut loaded = self.loaded.borrow_mut();
        if let Some((_, function)) = loaded.iter().find(|it| Arc::ptr_eq(&it.0, program)) {
            return lua.registry_value(function);
        }
        let chunk = lua.load(&program.bytecode[..]).set_mode(ChunkMode::Binary);
        let globals = if program.is_library { "library_globals" } else { "globals" };
        let chunk = chunk.set_name(CHUNK_NAME).set_environment(prelude.raw_get(globals)?);
        let function = chunk.into_function()?;
        if loaded.len() == LOADED_SCRIPTS_MAX {
            lua.remove_registry_value(loaded.remove(0).1)?;
        }
        loaded.push((program.clone(), lua.create_registry_value(&function)?));
        Ok(function)
    }
}
