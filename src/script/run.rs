//! Calls a script or a function, and compiles one, with Lua's stack API.
//!
//! Whatever allocates needs a protected call around it. mlua would create a function for each, so every machine has one
//! of its own, the [`Runner`].
//!
//! Invariant: where Lua may raise an error, which leaves a frame without running destructors, the frame owns nothing.

use super::call::push_string;
use super::meter::{Meter, Stop};
use super::{Style, convert, host};
use mlua::{Error, Function, Lua, RegistryKey, Result, Table, Value, ffi};
use shoal_protocol::resp::{Args, Output};
use std::ffi::{CStr, c_int};
use std::panic::resume_unwind;

/// The upvalues of a [`Runner`].
const HANDLER: c_int = ffi::lua_upvalueindex(1);
const GLOBALS: c_int = ffi::lua_upvalueindex(2);
const KEYS: c_int = ffi::lua_upvalueindex(3);
const ARGV: c_int = ffi::lua_upvalueindex(4);

/// The result of a call.
pub(crate) enum Ended {
    /// The returned value has been written as a reply.
    Written,
    /// The function returned this table, which represents an error.
    Failed(Value),
    /// The function raised this error, as converted by the error handler.
    Raised(Value),
    /// The function was stopped.
    Stopped(Stop),
}

/// The function of a machine in which all its runs take place.
pub(crate) struct Runner(RegistryKey);

/// What a [`Runner`] is given. It leaves its result on top of the stack.
type Work<'w> = &'w mut dyn FnMut(*mut ffi::lua_State);

unsafe extern "C-unwind" fn do_work(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: only `Runner::run` calls this, with the address of its work. This frame owns nothing.
    unsafe { (*ffi::lua_touserdata(state, 1).cast::<Work>())(state) };
    1
}

impl Runner {
    /// The runner of `lua`. Its `handler` converts errors to tables; `globals` gets KEYS and ARGV.
    pub(crate) fn new(lua: &Lua, handler: &Function, globals: &Table) -> Result<Runner> {
        // SAFETY: the closure takes the four values that were pushed for it, and is the one result.
        let function: Function = unsafe {
            lua.exec_raw((handler, globals, "KEYS", "ARGV"), |state| {
                ffi::lua_pushcclosure(state, do_work, 4)
            })?
        };
        lua.create_registry_value(function).map(Runner)
    }

    /// Calls a function and writes its result to `out` unless it is an error.
    #[inline]
    pub(crate) fn call(
        &self,
        lua: &Lua,
        function: &RegistryKey,
        style: Style,
        (keys, args): (Args<'_>, Args<'_>),
        out: &mut Output,
    ) -> Result<Ended> {
        // SAFETY: the closures run in the runner, and own nothing.
        unsafe {
            let push_args = |state| {
                if style == Style::Function {
                    push_strings(state, keys);
                    push_strings(state, args);
                    return 2;
                }
                for (name, values) in [(KEYS, keys), (ARGV, args)] {
                    ffi::lua_pushvalue(state, name);
                    push_strings(state, values);
                    ffi::lua_rawset(state, GLOBALS);
                }
                0
            };
            let write = |state| {
                let is_reply = !is_error(state);
                if is_reply {
                    let proto = host::with(|host| host.proto()).unwrap_or_default();
                    convert::write_reply(state, proto, out, 0);
                }
                is_reply
            };
            self.run(lua, function, push_args, write)
        }
    }

    /// Calls the body of a library, and ignores its result.
    pub(crate) fn load(&self, lua: &Lua, body: &Function) -> Result<Ended> {
        let key = lua.create_registry_value(body)?;
        // SAFETY: the closures own nothing.
        let ended = unsafe { self.run(lua, &key, |_| 0, |_| true) };
        lua.remove_registry_value(key).and(ended)
    }

    /// Makes one run of `function`. `push_args` pushes its arguments and returns their number. `write` finds the result
    /// on top, and returns false if that is an error.
    ///
    /// # Safety
    /// The closures must own nothing.
    #[inline]
    unsafe fn run(
        &self,
        lua: &Lua,
        function: &RegistryKey,
        push_args: impl Fn(*mut ffi::lua_State) -> c_int,
        mut write: impl FnMut(*mut ffi::lua_State) -> bool,
    ) -> Result<Ended> {
        let (mut status, mut written, mut stop, mut panic) = (0, false, None, None);
        // SAFETY: the runner's frame has space for 20 values, and its argument at 1.
        let mut work: Work = &mut |state| unsafe {
            ffi::lua_pushvalue(state, HANDLER);
            ffi::lua_rawgeti_(state, ffi::LUA_REGISTRYINDEX, function.id());
            let (meter, count) = (Meter::of(state), push_args(state));
            status = meter.begin(|| ffi::lua_pcall(state, count, 1, 2));
            written = status == ffi::LUA_OK && write(state);
            if written {
                // The result is garbage when the run ends.
                ffi::lua_settop(state, 1);
            }
            (stop, panic) = (meter.end(state), meter.panic.take());
        };
        // SAFETY: between runs the stack has space, and it is left as it was. Nothing outside the protected call raises
        // an error.
        let (own_status, value) = lua.exec_raw_lua(|lua| unsafe {
            let state = lua.state();
            ffi::lua_rawgeti_(state, ffi::LUA_REGISTRYINDEX, self.0.id());
            ffi::lua_pushlightuserdata(state, (&raw mut work).cast());
            (ffi::lua_pcall(state, 1, 1, 0), lua.pop_value())
        });
        if let Some(panic) = panic {
            resume_unwind(panic);
        }
        if own_status != ffi::LUA_OK {
            let text = convert::text(&value).unwrap_or_default();
            return Err(Error::runtime(String::from_utf8_lossy(&text)));
        }
        Ok(match (stop, status, written) {
            (Some(stop), ..) => Ended::Stopped(stop),
            (None, ffi::LUA_OK, true) => Ended::Written,
            (None, ffi::LUA_OK, false) => Ended::Failed(value),
            _ => Ended::Raised(value),
        })
    }
}

/// Compiles `source` under the limit of memory; an error is the compiler's message.
pub(crate) fn compile(
    lua: &Lua,
    source: &[u8],
    name: &CStr,
) -> Result<std::result::Result<Function, String>> {
    let mut stop = None;
    // SAFETY: the compiler catches its errors, and pushes the one result. The closure owns nothing.
    let compiled: Value = unsafe {
        lua.exec_raw((), |state| {
            let meter = Meter::of(state);
            meter.begin(|| ffi::luaL_loadbuffer(state, source.as_ptr().cast(), source.len(), name.as_ptr()));
            stop = meter.end(state);
        })?
    };
    Ok(match (stop, compiled) {
        (Some(stop), _) => Err(stop.text),
        (None, Value::Function(function)) => Ok(function),
        (None, message) => Err(String::from_utf8_lossy(&convert::text(&message).unwrap_or_default()).into()),
    })
}

/// Whether the value on top of the stack is a table that represents an error.
///
/// # Safety
/// `state` must be valid and have a value on its stack and space for another.
unsafe fn is_error(state: *mut ffi::lua_State) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::lua_type(state, -1) == ffi::LUA_TTABLE && {
            let kind = convert::push_field(state, b"err");
            ffi::lua_pop(state, 1);
            kind == ffi::LUA_TSTRING
        }
    }
}

/// # Safety
/// `state` must be valid and have stack space for two values.
unsafe fn push_strings(state: *mut ffi::lua_State, values: Args) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::lua_createtable(state, values.len() as c_int, 0);
        for (at, value) in values.iter().enumerate() {
            push_string(state, value);
            ffi::lua_rawseti_(state, -2, at as c_int + 1);
        }
    }
}
