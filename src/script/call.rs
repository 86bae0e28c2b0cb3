//! The hot path of every script, implemented with Lua's stack API: `redis.call` and `redis.pcall`.
//!
//! The safe wrappers create a guard for each value, which would take most of the time of a short script. They
//! are used where scripts spend little time.
//!
//! Invariant: where Lua may raise an error, which leaves a frame without running destructors, the frame owns
//! nothing. Any allocation may raise one, so buffers belong to the machine.

use super::meter::{self, Meter};
use super::{frame, host};
use mlua::{Function, Lua, Result, Table, ffi};
use shoal_protocol::resp::{Output, OwnedArgs};
use std::ffi::{c_char, c_int};

/// Stack space per level of a nested reply, with a small reserve.
pub(super) const ROOM: c_int = 6;

/// Maximum size of a buffer that is kept for reuse.
const MAX_IDLE_BUFFER_BYTES: usize = 64 * 1024;

/// Buffers that are reused for the next call.
#[derive(Default)]
pub(super) struct Scratch {
    /// A command's arguments and its reply.
    args: OwnedArgs,
    out: Output,
    /// Bytes that are about to become Lua values.
    pub(crate) bytes: Vec<u8>,
}

impl Scratch {
    /// Frees the buffers that are large.
    pub(crate) fn release(&mut self) {
        self.out.clear();
        self.out.free_above(MAX_IDLE_BUFFER_BYTES);
        if self.args.memory() > MAX_IDLE_BUFFER_BYTES {
            self.args = OwnedArgs::new();
        }
        if self.bytes.capacity() > MAX_IDLE_BUFFER_BYTES {
            self.bytes = Vec::new();
        }
    }
}

/// Adds `call` and `pcall` to the table of `redis.*`.
pub(crate) fn define_calls(lua: &Lua, api: &Table) -> Result<()> {
    for (name, raises) in [("call", 1), ("pcall", 0)] {
        // SAFETY: the closure takes the one value that was pushed for it, and is the one result.
        let function: Function = unsafe {
            lua.exec_raw((), |state| {
                ffi::lua_pushboolean(state, raises);
                ffi::lua_pushcclosure(state, redis_call, 1);
            })?
        };
        api.raw_set(name, function)?;
    }
    Ok(())
}

/// The result that a command left on the stack.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    Reply,
    Error,
    /// An error that `pcall` must raise too.
    Raised,
}

/// `redis.call(command, ...)` and `redis.pcall(command, ...)`
unsafe extern "C-unwind" fn redis_call(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes a valid state; the upvalue is the one set by `define_calls`. This frame owns
    // nothing.
    unsafe {
        let meter = Meter::of(state);
        // A coroutine may run a few instructions after its run was stopped, but no command.
        meter::step(state, 1);
        let answer = answer(state, meter);
        meter.check_growth();
        if host::with_script(|host| host.is_due()) == Some(true) {
            meter.ask(state);
        }
        meter::step(state, 0);
        match answer {
            Answer::Reply => 1,
            Answer::Error if ffi::lua_toboolean(state, ffi::lua_upvalueindex(1)) == 0 => 1,
            Answer::Error | Answer::Raised => ffi::lua_error(state),
        }
    }
}

/// Runs the command whose arguments are on the stack and pushes its reply.
///
/// # Safety
/// `state` must be valid and at the start of a call, and `meter` its meter.
unsafe fn answer(state: *mut ffi::lua_State, meter: &Meter) -> Answer {
    // SAFETY: guaranteed by the caller; a call has stack space for 20 values.
    unsafe {
        if ffi::lua_gettop(state) == 0 {
            push_error(state, b"ERR Please specify at least one argument for this call", false);
            return Answer::Error;
        }
        if !meter.has_room(string_bytes(state)) {
            meter::raise_stop(state);
        }
        let scratch = &mut *meter.scratch.get();
        let Scratch { args, out, bytes } = scratch;
        args.clear();
        if !read_args(state, args) {
            let text = b"ERR Command arguments must be strings or integers";
            push_error(state, text, false);
            return Answer::Error;
        }
        // The arguments may occupy all of the stack space.
        ffi::lua_settop(state, 0);
        out.clear();
        let raises = || ffi::lua_toboolean(state, ffi::lua_upvalueindex(1)) != 0;
        let unread = frame::discards_results(state).then(raises);
        let ran = meter.contain(|| {
            host::with_script(|host| {
                out.proto = host.proto();
                match unread {
                    Some(raises) => host.call_unread(args.as_args(), raises, out),
                    None => host.call(args.as_args(), out),
                }
            })
        });
        let ran = ran.unwrap_or_else(|| Some(Err("ERR The command failed".to_string())));
        match ran {
            Some(Ok(())) => {}
            Some(Err(text)) => {
                push_error(state, text.as_bytes(), true);
                return Answer::Error;
            }
            None => {
                let text = b"ERR redis.call/pcall can only be called inside a script invocation";
                push_error(state, text, false);
                return Answer::Raised;
            }
        }
        let answer = match out.contiguous() {
            Some(mut bytes) => push_answer(state, &mut bytes),
            None => {
                *bytes = out.take_bytes();
                push_answer(state, &mut &bytes[..])
            }
        };
        scratch.release();
        answer
    }
}

/// The length of all strings on the stack together. One string may be there thousands of times.
///
/// # Safety
/// `state` must be valid.
pub(super) unsafe fn string_bytes(state: *mut ffi::lua_State) -> usize {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let strings = (1..=ffi::lua_gettop(state)).filter(|at| ffi::lua_type(state, *at) == ffi::LUA_TSTRING);
        strings.map(|at| ffi::lua_objlen(state, at)).sum()
    }
}

/// Reads a command's arguments from the stack; returns false if one is neither a string nor a number.
///
/// # Safety
/// `state` must be valid.
unsafe fn read_args(state: *mut ffi::lua_State, args: &mut OwnedArgs) -> bool {
    // SAFETY: Lua does not move strings that are on the stack.
    unsafe {
        for at in 1..=ffi::lua_gettop(state) {
            match ffi::lua_type(state, at) {
                ffi::LUA_TSTRING => args.push(string_at(state, at)),
                ffi::LUA_TNUMBER => args.push_with(|out| write_number(ffi::lua_tonumber(state, at), out)),
                _ => return false,
            }
        }
    }
    true
}

/// Appends a number as commands receive it: with as few digits as identify it, unlike in Lua's own texts.
pub(super) fn write_number(number: f64, out: &mut Vec<u8>) {
    // Adding zero removes the sign of a negative zero.
    shoal_base::text::number::format_f64(number + 0.0, out);
}

/// The string at index `at` of the stack.
///
/// # Safety
/// There must be a string at `at`, which must stay there while the bytes are used.
pub(super) unsafe fn string_at<'a>(state: *mut ffi::lua_State, at: c_int) -> &'a [u8] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut len = 0;
        let start = ffi::lua_tolstring(state, at, &mut len);
        std::slice::from_raw_parts(start.cast(), len)
    }
}

/// # Safety
/// `state` must be valid and have stack space for a value.
pub(super) unsafe fn push_string(state: *mut ffi::lua_State, bytes: &[u8]) {
    // SAFETY: guaranteed by the caller; Lua copies the bytes.
    unsafe {
        ffi::lua_pushlstring_(state, bytes.as_ptr().cast::<c_char>(), bytes.len());
    }
}

/// Pushes an error in the form that scripts expect: a table whose field `err` is the text, beginning with the
/// code. `counted`: whether the error was the reply of a command and has been counted.
///
/// # Safety
/// `state` must be valid and have stack space for four values.
unsafe fn push_error(state: *mut ffi::lua_State, text: &[u8], counted: bool) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::lua_createtable(state, 0, 4);
        push_string(state, b"err");
        let text = text.strip_prefix(b"-").unwrap_or(text);
        if text.contains(&b' ') {
            push_string(state, text);
        } else {
            push_string(state, b"ERR ");
            push_string(state, text);
            ffi::lua_concat(state, 2);
        }
        ffi::lua_rawset(state, -3);
        if counted {
            push_string(state, b"ignore_error_stats_update");
            ffi::lua_pushboolean(state, 1);
            ffi::lua_rawset(state, -3);
        }
    }
}

/// Pushes a reply written by this node.
///
/// # Safety
/// `state` must be valid.
unsafe fn push_answer(state: *mut ffi::lua_State, bytes: &mut &[u8]) -> Answer {
    let is_error = bytes.first() == Some(&b'-');
    // SAFETY: guaranteed by the caller.
    unsafe { push_reply(state, bytes) };
    if is_error { Answer::Error } else { Answer::Reply }
}

/// Pushes the reply at the start of `bytes` and removes it from `bytes`. A null becomes false in RESP2 and
/// nil in RESP3.
///
/// # Safety
/// `state` must be valid.
unsafe fn push_reply(state: *mut ffi::lua_State, bytes: &mut &[u8]) {
    // SAFETY: guaranteed by the caller; there is stack space for everything pushed here.
    unsafe {
        if ffi::lua_checkstack(state, ROOM) == 0 {
            // Only an excessively nested reply gets here. There is always space for one or two values.
            *bytes = &[];
            return ffi::lua_pushnil(state);
        }
        let (kind, line) = take_line(bytes);
        let number = || shoal_base::text::number::parse_i64(line).unwrap_or(0);
        match kind {
            b':' => ffi::lua_pushnumber(state, number() as f64),
            b'$' | b'*' if number() < 0 => ffi::lua_pushboolean(state, 0),
            b'$' => push_string(state, take_bytes(bytes, number() as usize)),
            b'+' => push_named(state, b"ok", || push_string(state, line)),
            b'-' => push_error(state, line, true),
            b'*' | b'>' => {
                let len = number() as usize;
                // Replies of this node contain as many elements as announced; the limit is a safeguard
                // against bugs.
                ffi::lua_createtable(state, len.min(bytes.len()) as c_int, 0);
                for at in 1..=len.min(bytes.len()) {
                    push_reply(state, bytes);
                    ffi::lua_rawseti(state, -2, at as ffi::lua_Integer);
                }
            }
            b'#' => ffi::lua_pushboolean(state, (line == b"t").into()),
            b',' => push_named(state, b"double", || {
                ffi::lua_pushnumber(state, shoal_base::text::number::parse_f64(line).unwrap_or(f64::NAN));
            }),
            b'(' => push_named(state, b"big_number", || push_string(state, line)),
            b'=' => push_named(state, b"verbatim_string", || {
                let text = take_bytes(bytes, number() as usize);
                let (format, text) = text.split_at(text.len().min(4));
                ffi::lua_createtable(state, 0, 2);
                push_string(state, b"format");
                push_string(state, &format[..format.len().min(3)]);
                ffi::lua_rawset(state, -3);
                push_string(state, b"string");
                push_string(state, text);
                ffi::lua_rawset(state, -3);
            }),
            b'%' | b'~' => push_named(state, if kind == b'%' { b"map" } else { b"set" }, || {
                ffi::lua_createtable(state, 0, number().clamp(0, 1 << 16) as c_int);
                for _ in 0..number() {
                    push_reply(state, bytes);
                    if kind == b'%' {
                        push_reply(state, bytes);
                    } else {
                        ffi::lua_pushboolean(state, 1);
                    }
                    ffi::lua_rawset(state, -3);
                }
            }),
            b'|' => {
                for _ in 0..number() * 2 {
                    push_reply(state, bytes);
                    ffi::lua_pop(state, 1);
                }
                push_reply(state, bytes);
            }
            _ => ffi::lua_pushnil(state),
        }
    }
}

/// Pushes a table with one field, whose value `push_value` pushes.
///
/// # Safety
/// `state` must be valid.
unsafe fn push_named(state: *mut ffi::lua_State, name: &[u8], push_value: impl FnOnce()) {
    // SAFETY: guaranteed by the caller, who has also made sure of the stack space.
    unsafe {
        ffi::lua_createtable(state, 0, 1);
        push_string(state, name);
        push_value();
        ffi::lua_rawset(state, -3);
    }
}

fn take_line<'a>(bytes: &mut &'a [u8]) -> (u8, &'a [u8]) {
    // Most lines have a few bytes.
    let end = bytes.iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |at| at + 1);
    let (line, rest) = bytes.split_at(end);
    *bytes = rest;
    match line {
        [kind, line @ .., b'\r', b'\n'] => (*kind, line),
        _ => (0, &[]),
    }
}

fn take_bytes<'a>(bytes: &mut &'a [u8], len: usize) -> &'a [u8] {
    let (text, rest) = bytes.split_at(len.min(bytes.len()));
    *bytes = rest.get(2..).unwrap_or(&[]);
    text
}
