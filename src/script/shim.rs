//! Defines Lua functions that raise errors in the same way as Lua's own.
//!
//! An error returned by a Rust callback reaches Lua as an opaque object, but scripts expect a table, or a
//! string with the position of the caller. Callbacks therefore return a flag and either their results or the
//! error to raise, and a small function written against Lua's C API raises it. This function also appears as
//! a C function in the call stack, so the reported line is that of the caller.

use super::call::string_bytes;
use super::meter::{self, Meter};
use mlua::{Function, IntoLua, IntoLuaMulti, Lua, MultiValue, Result, Table, Value, ffi};
use std::ffi::c_int;

/// An error to raise.
pub(crate) enum Raise {
    /// A message, to which the position of the caller is prepended.
    Message(String),
    /// Any value, unchanged.
    Value(Value),
}

impl From<mlua::Error> for Raise {
    fn from(error: mlua::Error) -> Raise {
        let mut text = match error {
            mlua::Error::RuntimeError(text) => text,
            other => other.to_string(),
        };
        // Clients are not interested in where in the library the error arose.
        if let Some(end) = text.find("\nstack traceback:") {
            text.truncate(end);
        }
        Raise::Message(text)
    }
}

impl From<String> for Raise {
    fn from(text: String) -> Raise {
        Raise::Message(text)
    }
}

impl From<&str> for Raise {
    fn from(text: &str) -> Raise {
        Raise::Message(text.to_string())
    }
}

/// Adds a function to `table`.
pub(crate) fn define<R: IntoLuaMulti>(
    lua: &Lua,
    table: &Table,
    name: &str,
    function: impl Fn(&Lua, MultiValue) -> std::result::Result<R, Raise> + Send + Sync + 'static,
) -> Result<()> {
    table.raw_set(name, create(lua, function)?)
}

/// Creates a function.
pub(crate) fn create<R: IntoLuaMulti>(
    lua: &Lua,
    function: impl Fn(&Lua, MultiValue) -> std::result::Result<R, Raise> + Send + Sync + 'static,
) -> Result<Function> {
    let inner = lua.create_function(move |lua, args: MultiValue| match function(lua, args) {
        Ok(results) => {
            let mut results = results.into_lua_multi(lua)?;
            results.push_front(Value::Boolean(true));
            Ok(results)
        }
        Err(raise) => {
            let raised = match raise {
                Raise::Message(text) => text.into_lua(lua)?,
                Raise::Value(value) => value,
            };
            Ok(MultiValue::from_iter([Value::Boolean(false), raised]))
        }
    })?;
    // SAFETY: the only argument is on the stack; the closure consumes it and is the only result.
    unsafe { lua.exec_raw(inner, |state| ffi::lua_pushcclosure(state, call, 1)) }
}

/// Calls the function in its upvalue and raises the error it returns, if any.
unsafe extern "C-unwind" fn call(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes a valid state with stack space for 20 values beyond the arguments. Nothing here owns
    // memory, so a raised error may leave this frame in any way.
    unsafe {
        // These functions copy their arguments.
        let (meter, bytes) = (Meter::of(state), string_bytes(state));
        if !meter.has_room(bytes) || !meter.spend(state, 1 + bytes / 64) {
            meter::raise_stop(state);
        }
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        meter.leniently(|| ffi::lua_call(state, ffi::lua_gettop(state) - 1, ffi::LUA_MULTRET));
        if ffi::lua_toboolean(state, 1) != 0 {
            return ffi::lua_gettop(state) - 1;
        }
        ffi::lua_settop(state, 2);
        if ffi::lua_type(state, 2) == ffi::LUA_TSTRING {
            ffi::luaL_where(state, 1);
            ffi::lua_insert(state, 2);
            ffi::lua_concat(state, 2);
        }
        ffi::lua_error(state)
    }
}
