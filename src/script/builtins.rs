//! Functions of Lua's standard library that are replaced or wrapped, because they could change a read-only table,
//! overflow, or run for long without an instruction that the [meter](super::meter) would count.
//!
//! Invariant: no frame here owns anything, as any of them may be left by an error.

use super::meter::{self, Meter};
use mlua::{Function, Lua, Result, Table, ffi};
use std::ffi::c_int;

/// Lists up to this length are sorted without counting the comparisons.
const MAX_QUICKLY_SORTED: usize = 1000;

/// Replaces the functions in the `globals` and the libraries there.
pub(crate) fn define(lua: &Lua, globals: &Table) -> Result<()> {
    let (table, coroutine): (Table, Table) = (globals.raw_get("table")?, globals.raw_get("coroutine")?);
    define_raw(lua, globals, "unpack", unpack)?;
    define_raw(lua, &table, "insert", insert)?;
    define_raw(lua, &table, "remove", remove)?;
    wrap(lua, &table, "sort", sort)?;
    wrap(lua, &table, "foreach", visit)?;
    wrap(lua, &table, "foreachi", visit)?;
    wrap(lua, &coroutine, "create", begin_coroutine)?;
    wrap(lua, &coroutine, "wrap", begin_coroutine)?;
    wrap(lua, globals, "collectgarbage", collectgarbage)
}

/// Adds a function that is written against Lua's C API to `table`.
pub(crate) fn define_raw(lua: &Lua, table: &Table, name: &str, function: ffi::lua_CFunction) -> Result<()> {
    // SAFETY: the closure takes nothing, and is the one result.
    let function: Function = unsafe { lua.exec_raw((), |state| ffi::lua_pushcclosure(state, function, 0))? };
    table.raw_set(name, function)
}

/// Replaces a function of Lua's that has no upvalues by a `wrapper`, which ends with [`call_wrapped`].
fn wrap(lua: &Lua, table: &Table, name: &str, wrapper: ffi::lua_CFunction) -> Result<()> {
    let wrapped: Function = table.raw_get(name)?;
    // SAFETY: the only argument is on the stack; the closure consumes it and is the only result.
    let wrapper: Function =
        unsafe { lua.exec_raw(wrapped, |state| ffi::lua_pushcclosure(state, wrapper, 1))? };
    table.raw_set(name, wrapper)
}

/// Runs the wrapped function in the frame of its wrapper, so that its errors name the function and the line.
///
/// # Safety
/// `state` must be in a call of a wrapper.
unsafe fn call_wrapped(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { ffi::lua_tocfunction(state, ffi::lua_upvalueindex(1)).expect("Lua's functions are in C")(state) }
}

/// `unpack(list, first, last)`
unsafe extern "C-unwind" fn unpack(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes a valid state; stack space for the results is reserved before they are pushed. This
    // frame owns nothing.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        let first = ffi::luaL_optinteger(state, 2, 1) as i64;
        let last = match ffi::lua_type(state, 3) {
            ffi::LUA_TNONE | ffi::LUA_TNIL => ffi::lua_objlen(state, 1) as i64,
            _ => ffi::luaL_checkinteger(state, 3) as i64,
        };
        if first > last {
            return 0;
        }
        let count = last.saturating_sub(first).saturating_add(1);
        let fits = i32::try_from(first).is_ok() && i32::try_from(last).is_ok();
        let count = i32::try_from(count).ok().filter(|count| fits && ffi::lua_checkstack(state, *count) != 0);
        let Some(count) = count else {
            return ffi::luaL_error(state, c"too many results to unpack".as_ptr());
        };
        for at in first..=last {
            ffi::lua_rawgeti(state, 1, at as ffi::lua_Integer);
        }
        count
    }
}

/// `table.insert(list, position, value)` and `table.insert(list, value)`
unsafe extern "C-unwind" fn insert(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        let end = list_len(state).saturating_add(1);
        if ffi::luaL_getmetafield(state, 1, c"__readonly".as_ptr()) != ffi::LUA_TNIL {
            // The field holds the message.
            ffi::lua_error(state);
        }
        let position = match ffi::lua_gettop(state) {
            2 => end,
            3 => ffi::luaL_checkinteger(state, 2) as c_int,
            _ => return ffi::luaL_error(state, c"wrong number of arguments to 'insert'".as_ptr()),
        };
        (position..end).rev().for_each(|at| move_element(state, at, at + 1));
        ffi::lua_rawseti(state, 1, position.into());
        0
    }
}

/// `table.remove(list, position)`
unsafe extern "C-unwind" fn remove(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        let last = list_len(state);
        let position = ffi::luaL_optinteger(state, 2, last.into()) as c_int;
        if !(1..=last).contains(&position) {
            return 0;
        }
        ffi::lua_rawgeti(state, 1, position.into());
        (position..last).for_each(|at| move_element(state, at + 1, at));
        ffi::lua_pushnil(state);
        ffi::lua_rawseti(state, 1, last.into());
        1
    }
}

/// The length of the first argument, which must be a table. One with a few elements may have a length of billions.
///
/// # Safety
/// `state` must be in a call.
unsafe fn list_len(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        ffi::lua_objlen(state, 1) as c_int
    }
}

/// # Safety
/// `state` must be in a call whose first argument is a table.
#[inline]
unsafe fn move_element(state: *mut ffi::lua_State, from: c_int, to: c_int) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if to % 256 == 0 {
            meter::step(state, 256);
        }
        ffi::lua_rawgeti(state, 1, from.into());
        ffi::lua_rawseti(state, 1, to.into());
    }
}

/// `table.sort(list, is_before)`, which takes quadratic time on some lists.
unsafe extern "C-unwind" fn sort(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        let len = list_len(state).max(0) as usize;
        meter::step(state, len);
        if len > MAX_QUICKLY_SORTED && ffi::lua_isnoneornil(state, 2) != 0 {
            ffi::lua_settop(state, 1);
            ffi::lua_pushcclosure(state, is_less, 0);
            return call_wrapped(state);
        }
        visit(state)
    }
}

unsafe extern "C-unwind" fn is_less(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes the running thread, and `table.sort` two arguments.
    unsafe {
        meter::step(state, 1);
        ffi::lua_pushboolean(state, ffi::lua_lessthan(state, 1, 2));
        1
    }
}

/// Wraps a function that calls its second argument for the elements of a table. If that is a library's function,
/// it runs no instructions.
unsafe extern "C-unwind" fn visit(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        if ffi::lua_iscfunction(state, 2) != 0 {
            ffi::lua_settop(state, 2);
            ffi::lua_pushcclosure(state, call_counted, 1);
        }
        call_wrapped(state)
    }
}

/// Calls the function in its upvalue, and returns its first result.
unsafe extern "C-unwind" fn call_counted(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        meter::step(state, 1);
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        ffi::lua_call(state, ffi::lua_gettop(state) - 1, 1);
        1
    }
}

/// `coroutine.create(body)` and `coroutine.wrap(body)`. Each coroutine counts its instructions from zero, so
/// short ones never reach the hook.
unsafe extern "C-unwind" fn begin_coroutine(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        meter::look(state);
        call_wrapped(state)
    }
}

/// `collectgarbage(option, argument)`
unsafe extern "C-unwind" fn collectgarbage(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        Meter::of(state).has_steered_collector.set(true);
        meter::look(state);
        call_wrapped(state)
    }
}
