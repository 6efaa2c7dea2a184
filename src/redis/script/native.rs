//! Lua functions that are written in Rust: their shared state and their arguments.
//!
//! Arguments are checked as by Lua's auxiliary library, with the same messages.

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;

use mlua::{IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};

use super::budget::{ScriptBudget, ScriptLimit};
use super::cjson::CjsonSettings;
use super::execution::ScriptState;
use super::failure::position;

/// The most results of a function that decodes its input. Lua's stack has 8,000 slots.
pub const RESULTS_MAX: usize = 7_990;

/// The state that the native functions of one interpreter share.
#[derive(Default)]
pub struct LuaHostState {
    pub budget: ScriptBudget,
    pub cjson: Cell<CjsonSettings>,
    /// The hook has been tightened for a large heap.
    pub has_been_large: Cell<bool>,
    execution: RefCell<Option<ScriptState>>,
}

impl LuaHostState {
    /// Lends an execution to the native functions while `work` runs Lua code.
    pub fn during<T>(&self, execution: ScriptState, work: impl FnOnce() -> T) -> (T, ScriptState) {
        self.execution.replace(Some(execution));
        let result = work();
        (result, self.execution.take().expect("native functions only borrow the execution"))
    }

    /// Acts on the signals from the script's connection. Only the hook calls it, between commands.
    pub fn check_signals(&self) -> mlua::Result<()> {
        let mut execution = self.execution.borrow_mut();
        let checked = execution.as_mut().map_or(Ok(()), |it| it.evaluation.keys.check_signals());
        checked.map_err(|abort| self.budget.stop(abort))
    }

    /// Counts the heap as memory of the evaluation. Only the hook calls it, between commands.
    pub fn reserve_heap(&self, bytes: usize) -> mlua::Result<()> {
        let mut execution = self.execution.borrow_mut();
        let reserved = execution.as_mut().map_or(Ok(()), |it| it.evaluation.reserve_heap(bytes));
        reserved.map_err(|abort| self.budget.stop(abort))
    }

    pub fn execution(&self) -> RefMut<'_, ScriptState> {
        RefMut::map(self.execution.borrow_mut(), |it| it.as_mut().expect("a script is running"))
    }
}

/// A table to which native functions are added.
pub struct LuaLibraryBuilder<'a> {
    pub lua: &'a Lua,
    pub table: Table,
    pub host: &'a Rc<LuaHostState>,
}

impl LuaLibraryBuilder<'_> {
    pub fn define<R: IntoLuaMulti>(
        &self,
        name: &str,
        function: impl Fn(&NativeLuaCall) -> mlua::Result<R> + 'static,
    ) -> mlua::Result<()> {
        self.define_boxed(name, Box::new(move |call| function(call)?.into_lua_multi(call.lua)))
    }

    /// Not generic, so that mlua's glue code is compiled once instead of for each function.
    fn define_boxed(&self, name: &str, function: Box<NativeLuaFunction>) -> mlua::Result<()> {
        let host = self.host.clone();
        let function = self.lua.create_function(move |lua, arguments| {
            function(&NativeLuaCall { lua, host: &host, arguments }).map_err(|error| match error {
                mlua::Error::MemoryError(_) => host.budget.exceed(ScriptLimit::Memory),
                other => other,
            })
        })?;
        self.table.raw_set(name, function)
    }
}

type NativeLuaFunction = dyn Fn(&NativeLuaCall) -> mlua::Result<MultiValue>;

/// One call of a native function. Arguments are numbered from 1, as in Lua.
pub struct NativeLuaCall<'a> {
    pub lua: &'a Lua,
    pub host: &'a LuaHostState,
    pub arguments: MultiValue,
}

impl NativeLuaCall<'_> {
    pub fn count(&self) -> usize {
        self.arguments.len()
    }

    /// An argument, or `nil` if there are fewer.
    pub fn value(&self, number: usize) -> &Value {
        self.arguments.get(number - 1).unwrap_or(&Value::Nil)
    }

    pub fn table(&self, number: usize) -> mlua::Result<&Table> {
        self.value(number).as_table().ok_or_else(|| self.wrong_type(number, "table"))
    }

    pub fn string(&self, number: usize) -> mlua::Result<LuaString> {
        let string = self.lua.coerce_string(self.value(number).clone())?;
        string.ok_or_else(|| self.wrong_type(number, "string"))
    }

    pub fn number(&self, number: usize) -> mlua::Result<f64> {
        // Converting a long string to a number takes time.
        if self.value(number).is_string() {
            self.host.budget.check()?;
        }
        let value = self.lua.coerce_number(self.value(number).clone())?;
        value.ok_or_else(|| self.wrong_type(number, "number"))
    }

    /// An argument as a `ptrdiff_t` of C.
    pub fn offset(&self, number: usize) -> mlua::Result<i64> {
        self.number(number).map(truncate)
    }

    /// An argument as an `int` of C, which wraps around.
    pub fn int(&self, number: usize) -> mlua::Result<i64> {
        self.offset(number).map(|it| i64::from(it as i32))
    }

    pub fn int_or(&self, number: usize, default: i64) -> mlua::Result<i64> {
        if self.value(number).is_nil() { Ok(default) } else { self.int(number) }
    }

    /// An error whose message starts with the caller's position.
    pub fn error(&self, message: &str) -> mlua::Error {
        mlua::Error::runtime(position(self.lua) + message)
    }

    pub fn bad_argument(&self, number: usize, cause: &str) -> mlua::Error {
        let names = self.lua.inspect_stack(0, |frame| {
            let names = frame.names();
            (names.name.map(String::from), names.name_what == Some("method"))
        });
        let (name, is_method) = names.unwrap_or_default();
        let name = name.as_deref().unwrap_or("?");
        self.error(&match number - usize::from(is_method) {
            0 => format!("calling '{name}' on bad self ({cause})"),
            number => format!("bad argument #{number} to '{name}' ({cause})"),
        })
    }

    fn wrong_type(&self, number: usize, expected: &str) -> mlua::Error {
        let found = if number > self.count() { "no value" } else { type_name(self.value(number)) };
        self.bad_argument(number, &format!("{expected} expected, got {found}"))
    }
}

/// The result of Lua's `type`.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    }
}

/// The value of a Lua number, which mlua presents as an integer if it has no fraction.
pub fn as_number(value: &Value) -> Option<f64> {
    value.as_number().or_else(|| value.as_integer().map(|it| it as f64))
}

/// Drops the fraction. Numbers out of range become `i64::MIN`, as in Redis on x86-64.
pub fn truncate(number: f64) -> i64 {
    if number.abs() < -(i64::MIN as f64) { number as i64 } else { i64::MIN }
}

/// The bytes before the first NUL, where C strings end.
pub fn until_nul(bytes: &[u8]) -> &[u8] {
    &bytes[..memchr::memchr(0, bytes).unwrap_or(bytes.len())]
}
