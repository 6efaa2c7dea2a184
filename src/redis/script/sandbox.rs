//! A Lua 5.1 interpreter with a budget and read-only globals.
//!
//! One interpreter is reused for most scripts. A script cannot leave anything behind in it: all
//! tables that outlive an attempt are read-only (see `prelude.lua`), and the script's function,
//! which the interpreter keeps, has no upvalues.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{
    Function, HookTriggers, Lua, LuaOptions, RegistryKey, StdLib, Table, Thread, Value, VmState,
};

use super::budget::{ScriptHeapTier, ScriptLimit, ScriptStopReason};
use super::execution::ScriptAttemptState;
use super::native::{LuaHostState, LuaLibraryBuilder};
use super::{api, bit, cjson, cmsgpack, convert, failure, math, strings, structs, tables};
use crate::commands::scripts::ScriptInvocation;
use crate::commands::scripts::compile::{CHUNK_NAME, CompiledScript};
use crate::resp::reply::RespReply;

/// The hook enforces the tier's heap limit. The allocator only refuses this much above it, so
/// that the interpreter has room to unwind.
const HEAP_RESERVE_BYTES: usize = 8 << 20;

/// An interpreter whose heap has grown beyond this is not reused.
const REUSED_HEAP_BYTES_MAX: usize = 2 << 20;

/// The scripts that an interpreter keeps loaded. Loading one of BullMQ's takes longer than running
/// it.
const LOADED_SCRIPTS_MAX: usize = 32;

thread_local! {
    static IDLE: Cell<Option<LuaSandbox>> = const { Cell::new(None) };
}

pub struct LuaSandbox {
    /// The table that `prelude.lua` returns. A `Table` would occupy one of the 8,000 slots for
    /// values that Rust holds, which the arguments of a call need.
    prelude: RegistryKey,
    /// The functions of recent scripts, oldest first.
    loaded: RefCell<Vec<(Arc<CompiledScript>, RegistryKey)>>,
    host: Rc<LuaHostState>,
    lua: Lua,
}

/// A script that is suspended whenever it needs a key.
pub struct ScriptDryRun {
    thread: Thread,
    sandbox: LuaSandbox,
}

impl LuaSandbox {
    /// Runs a script once, until `deadline` on the thread's processor clock at most.
    pub fn attempt(
        tier: ScriptHeapTier,
        script: &ScriptInvocation,
        execution: ScriptAttemptState,
        deadline: Duration,
    ) -> mlua::Result<(Result<RespReply, ScriptStopReason>, ScriptAttemptState)> {
        let idle = if tier == ScriptHeapTier::SMALL { IDLE.take() } else { None };
        let sandbox = idle.map_or_else(|| LuaSandbox::new(tier), Ok)?;
        let (result, execution) = sandbox.host.during(execution, deadline, || sandbox.run(script));
        let outcome = match (sandbox.host.budget.stopped(), result) {
            (Some(stop), _) => Err(stop),
            (None, Ok(reply)) => Ok(reply),
            (None, Err(mlua::Error::MemoryError(_))) => {
                Err(ScriptStopReason::Exceeded(ScriptLimit::Memory))
            }
            (None, Err(error)) => return Err(error),
        };
        if tier == ScriptHeapTier::SMALL
            && !matches!(outcome, Err(ScriptStopReason::Exceeded(_)))
            && sandbox.lua.used_memory() <= REUSED_HEAP_BYTES_MAX
        {
            IDLE.set(Some(sandbox));
        }
        Ok((outcome, execution))
    }

    /// Prepares a dry run in an interpreter of its own.
    pub fn dry_run(script: &ScriptInvocation, deadline: Duration) -> mlua::Result<ScriptDryRun> {
        let sandbox = LuaSandbox::new(ScriptHeapTier::SMALL)?;
        sandbox.host.budget.start(deadline);
        let thread = sandbox.enter("dry_run", script)?;
        Ok(ScriptDryRun { thread, sandbox })
    }

    fn new(tier: ScriptHeapTier) -> mlua::Result<LuaSandbox> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let host = Rc::new(LuaHostState::new(tier));
        let library = |table| LuaLibraryBuilder::new(&lua, &host, table);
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
        let prelude: Table = prelude.call((private.table, redis.table))?;
        let prelude = lua.create_registry_value(prelude)?;

        lua.set_memory_limit(tier.heap_bytes + HEAP_RESERVE_BYTES)?;
        // Without `on_calls`, a C function could call another one in a loop unchecked, as in
        // `table.sort(list, rawequal)`. Coroutines inherit a global hook.
        let triggers =
            HookTriggers::new().on_calls().every_nth_instruction(tier.instructions_per_check);
        let hooked = host.clone();
        lua.set_global_hook(triggers, move |lua, _| {
            hooked.budget.check_bytes(lua.used_memory()).map(|()| VmState::Continue)
        })?;
        Ok(LuaSandbox { prelude, loaded: RefCell::default(), host, lua })
    }

    fn run(&self, script: &ScriptInvocation) -> mlua::Result<RespReply> {
        match self.enter("run", script)? {
            (true, value) => convert::reply(&self.host, &value),
            (false, value) => failure::reply(&self.host, &value),
        }
    }

    /// Calls a function of the prelude with the script's function, `KEYS` and `ARGV`.
    fn enter<R: mlua::FromLuaMulti>(
        &self,
        name: &str,
        script: &ScriptInvocation,
    ) -> mlua::Result<R> {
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
        let arguments = (function, list(&script.keys)?, list(&script.arguments)?);
        prelude.raw_get::<Function>(name)?.call(arguments)
    }

    fn load(&self, program: &Arc<CompiledScript>, prelude: &Table) -> mlua::Result<Function> {
        let (lua, mut loaded) = (&self.lua, self.loaded.borrow_mut());
        if let Some((_, function)) = loaded.iter().find(|it| Arc::ptr_eq(&it.0, program)) {
            return lua.registry_value(function);
        }
        let chunk = lua.load(&program.bytecode[..]).set_mode(ChunkMode::Binary);
        let chunk = chunk.set_name(CHUNK_NAME).set_environment(prelude.raw_get("globals")?);
        let function = chunk.into_function()?;
        if loaded.len() == LOADED_SCRIPTS_MAX {
            lua.remove_registry_value(loaded.remove(0).1)?;
        }
        loaded.push((program.clone(), lua.create_registry_value(&function)?));
        Ok(function)
    }
}

impl ScriptDryRun {
    /// Continues the script. Returns whether it is suspended again.
    pub fn resume(
        &self,
        execution: ScriptAttemptState,
        deadline: Duration,
    ) -> (bool, ScriptAttemptState) {
        let resume = || self.thread.resume::<()>(()).is_ok() && self.thread.is_resumable();
        self.sandbox.host.during(execution, deadline, resume)
    }
}
