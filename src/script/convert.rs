//! Converts Lua values to replies.
//!
//! A status or an error is a table with the field `ok` or `err`. Types that exist only in RESP3 are tables
//! with a field named after the type, the format in which [`stack`](super::stack) passes replies to scripts.
//! A null is false in RESP2 and nil in RESP3.

use super::call::{ROOM, push_string, string_at};
use super::host;
use super::meter::Meter;
use mlua::{Lua, Result, Table, Value, ffi};
use shoal_protocol::resp::{Output, Proto};
use std::ffi::c_int;

/// Maximum nesting depth of a table that is converted to a reply.
const MAX_DEPTH: usize = 1990;

/// Creates an error in the form that scripts expect: a table whose field `err` is the text, beginning with
/// the code.
pub(crate) fn error_table(lua: &Lua, text: &[u8]) -> Result<Table> {
    let text = text.strip_prefix(b"-").unwrap_or(text);
    let table = lua.create_table_with_capacity(0, 4)?;
    let text = if text.contains(&b' ') { text.to_vec() } else { [b"ERR ", text].concat() };
    table.raw_set("err", lua.create_string(text)?)?;
    Ok(table)
}

/// Converts a number to an integer reply by truncation.
pub(crate) fn truncate(number: f64) -> i64 {
    if (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&number) {
        number as i64
    } else {
        i64::MIN
    }
}

/// Writes the value on top of the stack as a reply; `proto` is the protocol version selected by the script.
/// `depth` is the number of tables that contain the value.
///
/// # Safety
/// `state` must be valid and have a value on its stack.
pub(crate) unsafe fn write_reply(state: *mut ffi::lua_State, proto: Proto, out: &mut Output, depth: usize) {
    // SAFETY: guaranteed by the caller; tables are written only if there is stack space.
    unsafe {
        match ffi::lua_type(state, -1) {
            ffi::LUA_TSTRING => out.bulk(string_at(state, -1)),
            ffi::LUA_TNUMBER => out.int(truncate(ffi::lua_tonumber(state, -1))),
            ffi::LUA_TBOOLEAN => match (proto, ffi::lua_toboolean(state, -1) != 0) {
                (Proto::Resp3, yes) => out.bool(yes),
                (Proto::Resp2, true) => out.int(1),
                (Proto::Resp2, false) => out.null(),
            },
            // A table that contains itself twice would take for ever. The caller discards the reply.
            ffi::LUA_TTABLE if out.is_cut() || !Meter::of(state).spend(state, 1) => {}
            ffi::LUA_TTABLE if depth >= MAX_DEPTH || ffi::lua_checkstack(state, ROOM) == 0 => {
                out.error("ERR reached lua stack limit");
            }
            ffi::LUA_TTABLE => write_table(state, proto, out, depth + 1),
            _ => out.null(),
        }
    }
}

/// # Safety
/// `state` must be valid, have a table on its stack and space for [`ROOM`] values.
unsafe fn write_table(state: *mut ffi::lua_State, proto: Proto, out: &mut Output, depth: usize) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let top = ffi::lua_gettop(state);
        let is_special = write_special(state, proto, out, depth);
        ffi::lua_settop(state, top);
        if is_special {
            return;
        }
        // The elements are counted first: a deferred length would move all nested data once per enclosing
        // table.
        let mut len = 0;
        while push_element(state, len + 1) != ffi::LUA_TNIL {
            ffi::lua_settop(state, top);
            len += 1;
        }
        out.array(len as usize);
        for at in 1..=len {
            ffi::lua_settop(state, top);
            push_element(state, at);
            write_reply(state, proto, out, depth);
        }
        ffi::lua_settop(state, top);
    }
}

/// Writes the table on top of the stack if it represents a special type of reply; returns whether it does.
/// Leaves further values on the stack.
///
/// # Safety
/// As for [`write_table`].
unsafe fn write_special(state: *mut ffi::lua_State, proto: Proto, out: &mut Output, depth: usize) -> bool {
    // SAFETY: guaranteed by the caller. The texts stay on the stack while they are used.
    unsafe {
        let table = ffi::lua_gettop(state);
        let has = |name: &[u8], kind| {
            ffi::lua_settop(state, table);
            push_field(state, name) == kind
        };
        if has(b"err", ffi::LUA_TSTRING) {
            let text = string_at(state, -1);
            ffi::lua_pushvalue(state, table);
            if push_field(state, b"ignore_error_stats_update") == ffi::LUA_TNIL {
                host::with_script(|host| host.count_error(text));
            }
            out.error(text);
        } else if has(b"ok", ffi::LUA_TSTRING) {
            out.simple(string_at(state, -1));
        } else if has(b"double", ffi::LUA_TNUMBER) {
            out.double(ffi::lua_tonumber(state, -1));
        } else if has(b"map", ffi::LUA_TTABLE) {
            out.map(count_pairs(state));
            ffi::lua_pushnil(state);
            while ffi::lua_next(state, table + 1) != 0 {
                ffi::lua_pushvalue(state, -2);
                write_reply(state, proto, out, depth);
                ffi::lua_pop(state, 1);
                write_reply(state, proto, out, depth);
                ffi::lua_pop(state, 1);
            }
        } else if has(b"set", ffi::LUA_TTABLE) {
            out.set(count_pairs(state));
            ffi::lua_pushnil(state);
            while ffi::lua_next(state, table + 1) != 0 {
                ffi::lua_pop(state, 1);
                write_reply(state, proto, out, depth);
            }
        } else if has(b"big_number", ffi::LUA_TSTRING) {
            let digits = string_at(state, -1).iter();
            let digits: Vec<u8> =
                digits.map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect();
            out.big_number(&digits);
        } else if has(b"verbatim_string", ffi::LUA_TTABLE) {
            if push_field(state, b"format") != ffi::LUA_TSTRING {
                return false;
            }
            let mut kind = *b"txt";
            kind.iter_mut().zip(string_at(state, -1)).for_each(|(to, from)| *to = *from);
            ffi::lua_pushvalue(state, table + 1);
            if push_field(state, b"string") != ffi::LUA_TSTRING {
                return false;
            }
            out.verbatim(kind, string_at(state, -1));
        } else {
            return false;
        }
    }
    true
}

/// Pushes a field of the table on top of the stack; returns its type.
///
/// # Safety
/// `state` must be valid, have a table on its stack and space for a value.
pub(crate) unsafe fn push_field(state: *mut ffi::lua_State, name: &[u8]) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe {
        push_string(state, name);
        ffi::lua_rawget(state, -2);
        ffi::lua_type(state, -1)
    }
}

/// [`push_field`] for an element of a sequence.
///
/// # Safety
/// As for [`push_field`].
unsafe fn push_element(state: *mut ffi::lua_State, at: ffi::lua_Integer) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::lua_rawgeti(state, -1, at);
        ffi::lua_type(state, -1)
    }
}

/// Number of fields of the table on top of the stack.
///
/// # Safety
/// `state` must be valid, have a table on its stack and space for two values.
unsafe fn count_pairs(state: *mut ffi::lua_State) -> usize {
    let mut count = 0;
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::lua_pushnil(state);
        while ffi::lua_next(state, -2) != 0 {
            ffi::lua_pop(state, 1);
            count += 1;
        }
    }
    count
}

/// The text of a string or a number, as Lua formats it.
pub fn text(value: &Value) -> Option<Vec<u8>> {
    if let Value::String(text) = value {
        return Some(text.as_bytes().to_vec());
    }
    let mut out = Vec::new();
    shoal_base::text::number::format_general(number(value)?, 14, &mut out);
    Some(out)
}

/// The value of a number; `None` for any other type, even if convertible.
pub fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// The value of a number or of a string that represents one, as in Lua functions.
pub(crate) fn to_number(value: &Value) -> Option<f64> {
    match value {
        Value::String(text) => {
            let text = text.as_bytes();
            let text = text.trim_ascii();
            let (number, len) = super::number::parse_prefix(text);
            (len > 0 && len == text.len()).then_some(number)
        }
        other => number(other),
    }
}

/// Lua's name for the type of `value`.
pub(crate) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) | Value::Number(_) => "number",
        Value::LightUserData(_) | Value::UserData(_) | Value::Error(_) => "userdata",
        other => other.type_name(),
    }
}
