//! The functions of `string` that could otherwise overflow the stack or run without end: those that take a
//! [pattern](super::pattern), and `rep`.
//!
//! Invariant: no frame here owns anything, as any of them may be left by an error.

use super::builtins::define_raw;
use super::call::{push_string, string_at};
use super::meter::{self, Meter};
use super::pattern::{Capture, Fault, Matcher};
use mlua::{Lua, Result, Table, ffi};
use std::ffi::c_int;
use std::mem::MaybeUninit;

type State = *mut ffi::lua_State;

/// Replaces the functions in the table `string`.
pub(crate) fn define(lua: &Lua, string: &Table) -> Result<()> {
    define_raw(lua, string, "find", find)?;
    define_raw(lua, string, "match", match_)?;
    define_raw(lua, string, "gmatch", gmatch)?;
    string.raw_set("gfind", string.raw_get::<mlua::Function>("gmatch")?)?;
    define_raw(lua, string, "gsub", gsub)?;
    define_raw(lua, string, "rep", rep)
}

/// `string.rep(text, count)`
unsafe extern "C-unwind" fn rep(state: State) -> c_int {
    // SAFETY: Lua passes the running thread, and nothing else uses the buffer during this call.
    unsafe {
        let text = argument(state, 1);
        let count = (ffi::luaL_checkinteger(state, 2) as c_int).max(0) as usize;
        let (meter, len) = (Meter::of(state), text.len().saturating_mul(count));
        if !meter.has_room(len.saturating_mul(2)) {
            meter::raise_stop(state);
        }
        let scratch = &mut *meter.scratch.get();
        let bytes = &mut scratch.bytes;
        bytes.clear();
        shoal_base::memory::aside(|| bytes.reserve_exact(len));
        bytes.extend_from_slice(&text[..text.len().min(len)]);
        while bytes.len() < len {
            bytes.extend_from_within(..bytes.len().min(len - bytes.len()));
        }
        push_string(state, bytes);
        scratch.release();
        meter::step(state, len);
        1
    }
}

/// `string.find(text, pattern, from, plain)`
unsafe extern "C-unwind" fn find(state: State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        let (text, pattern, from) = search_arguments(state);
        let is_special = |byte: &u8| b"^$*+?.([%-".contains(byte);
        let push_span = |start: usize, end: usize| {
            ffi::lua_pushnumber(state, (start + 1) as f64);
            ffi::lua_pushnumber(state, end as f64);
        };
        if ffi::lua_toboolean(state, 4) != 0 || !before_zero(pattern).iter().any(is_special) {
            let found = memchr::memmem::find(&text[from..], pattern);
            meter::step(state, pattern.len() + found.unwrap_or(text.len() - from));
            let Some(at) = found else { return push_nil(state) };
            push_span(from + at, from + at + pattern.len());
            return 2;
        }
        let (pattern, is_anchored) = without_anchor(pattern);
        let mut matcher = matcher(state, text, pattern);
        let Some((start, end)) = or_raise(state, matcher.find(from, is_anchored)) else {
            return push_nil(state);
        };
        push_span(start, end);
        2 + push_captures(state, &matcher, None)
    }
}

/// `string.match(text, pattern, from)`
unsafe extern "C-unwind" fn match_(state: State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        let (text, pattern, from) = search_arguments(state);
        let (pattern, is_anchored) = without_anchor(pattern);
        let mut matcher = matcher(state, text, pattern);
        match or_raise(state, matcher.find(from, is_anchored)) {
            Some((start, end)) => push_captures(state, &matcher, Some(&text[start..end])),
            None => push_nil(state),
        }
    }
}

/// `string.gmatch(text, pattern)`
unsafe extern "C-unwind" fn gmatch(state: State) -> c_int {
    // SAFETY: Lua passes the running thread.
    unsafe {
        argument(state, 1);
        argument(state, 2);
        ffi::lua_settop(state, 2);
        ffi::lua_pushnumber(state, 0.0);
        ffi::lua_pushcclosure(state, next_match, 3);
        1
    }
}

/// The iterator of [`gmatch`]. Its upvalues are the text, the pattern and the offset at which to go on.
unsafe extern "C-unwind" fn next_match(state: State) -> c_int {
    // SAFETY: Lua passes the running thread; the upvalues are those set by `gmatch`.
    unsafe {
        let [text, pattern, from] = [1, 2, 3].map(ffi::lua_upvalueindex);
        let text = string_at(state, text);
        let mut matcher = matcher(state, text, before_zero(string_at(state, pattern)));
        let found = matcher.find(ffi::lua_tonumber(state, from) as usize, false);
        let Some((start, end)) = or_raise(state, found) else { return 0 };
        ffi::lua_pushnumber(state, end.max(start + 1) as f64);
        ffi::lua_replace(state, from);
        push_captures(state, &matcher, Some(&text[start..end]))
    }
}

/// `string.gsub(text, pattern, replacement, most)`
unsafe extern "C-unwind" fn gsub(state: State) -> c_int {
    // SAFETY: Lua passes the running thread. The buffer stays in place, and finds the stack as it left it.
    unsafe {
        let text = argument(state, 1);
        let (pattern, is_anchored) = without_anchor(argument(state, 2));
        let most = ffi::luaL_optinteger(state, 4, text.len() as ffi::lua_Integer + 1) as c_int;
        let kind = ffi::lua_type(state, 3);
        if !matches!(kind, ffi::LUA_TNUMBER | ffi::LUA_TSTRING | ffi::LUA_TFUNCTION | ffi::LUA_TTABLE) {
            return ffi::luaL_argerror(state, 3, c"string/function/table expected".as_ptr());
        }
        let mut buffer = MaybeUninit::<ffi::luaL_Buffer>::uninit();
        let out = buffer.as_mut_ptr();
        ffi::luaL_buffinit(state, out);
        let mut matcher = matcher(state, text, pattern);
        let (mut count, mut copied, mut from) = (0, 0, 0);
        while count < most
            && let Some((start, end)) = or_raise(state, matcher.find(from, is_anchored))
        {
            append(out, &text[copied..start]);
            match kind {
                ffi::LUA_TFUNCTION | ffi::LUA_TTABLE => {
                    append_looked_up(state, out, &matcher, &text[start..end])
                }
                _ => append_expanded(state, out, &matcher, &text[start..end]),
            }
            (count, copied, from) = (count + 1, end, end.max(start + 1));
            if is_anchored {
                break;
            }
        }
        append(out, &text[copied..]);
        ffi::luaL_pushresult(out);
        ffi::lua_pushnumber(state, count.into());
        2
    }
}

/// Appends the replacement of [`gsub`] that is a string, in which `%` refers to captures.
///
/// # Safety
/// `state` must be in a call of `gsub`, whose buffer is `out`.
unsafe fn append_expanded(
    state: State,
    out: *mut ffi::luaL_Buffer,
    matcher: &Matcher<impl Fn(usize) -> bool>,
    whole: &[u8],
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut rest = string_at(state, 3);
        meter::step(state, rest.len());
        while let Some(at) = rest.iter().position(|byte| *byte == b'%') {
            append(out, &rest[..at]);
            match rest.get(at + 1).copied().unwrap_or(0) {
                b'0' => append(out, whole),
                digit @ b'1'..=b'9' => {
                    push_capture(state, matcher, usize::from(digit - b'1'), whole);
                    ffi::luaL_addvalue(out);
                }
                other => append(out, &[other]),
            }
            rest = rest.get(at + 2..).unwrap_or_default();
        }
        append(out, rest);
    }
}

/// Appends the replacement of [`gsub`] that a function returns or a table holds.
///
/// # Safety
/// As for [`append_expanded`].
unsafe fn append_looked_up(
    state: State,
    out: *mut ffi::luaL_Buffer,
    matcher: &Matcher<impl Fn(usize) -> bool>,
    whole: &[u8],
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if ffi::lua_type(state, 3) == ffi::LUA_TFUNCTION {
            ffi::lua_pushvalue(state, 3);
            ffi::lua_call(state, push_captures(state, matcher, Some(whole)), 1);
        } else {
            push_capture(state, matcher, 0, whole);
            ffi::lua_gettable(state, 3);
        }
        if ffi::lua_toboolean(state, -1) == 0 {
            ffi::lua_pop(state, 1);
            return append(out, whole);
        }
        if ffi::lua_isstring(state, -1) == 0 {
            ffi::luaL_error(
                state,
                c"invalid replacement value (a %s)".as_ptr(),
                ffi::luaL_typename(state, -1),
            );
        }
        ffi::luaL_addvalue(out);
    }
}

/// # Safety
/// `out` must be a buffer in use.
unsafe fn append(out: *mut ffi::luaL_Buffer, bytes: &[u8]) {
    // SAFETY: guaranteed by the caller.
    unsafe { ffi::luaL_addlstring(out, bytes.as_ptr().cast(), bytes.len()) }
}

/// The argument at an index, which must be a string or a number.
///
/// # Safety
/// `state` must be in a call, and the argument must stay while the bytes are used.
unsafe fn argument<'a>(state: State, at: c_int) -> &'a [u8] {
    let mut len = 0;
    // SAFETY: guaranteed by the caller.
    unsafe {
        let start = ffi::luaL_checklstring(state, at, &mut len);
        std::slice::from_raw_parts(start.cast(), len)
    }
}

/// The text, the pattern and the offset at which to begin.
///
/// # Safety
/// As for [`argument`].
unsafe fn search_arguments<'a>(state: State) -> (&'a [u8], &'a [u8], usize) {
    // SAFETY: guaranteed by the caller.
    let (text, pattern, from) =
        unsafe { (argument(state, 1), argument(state, 2), ffi::luaL_optinteger(state, 3, 1) as isize) };
    let from = match usize::try_from(from) {
        Ok(from) => from.saturating_sub(1).min(text.len()),
        Err(_) => text.len().saturating_sub(from.unsigned_abs()),
    };
    (text, pattern, from)
}

/// In Lua 5.1 a zero byte ends a pattern.
fn before_zero(pattern: &[u8]) -> &[u8] {
    memchr::memchr(0, pattern).map_or(pattern, |end| &pattern[..end])
}

/// A pattern after its anchor, and whether it has one.
fn without_anchor(pattern: &[u8]) -> (&[u8], bool) {
    match before_zero(pattern) {
        [b'^', rest @ ..] => (rest, true),
        all => (all, false),
    }
}

/// # Safety
/// `state` must be the running thread while the matcher is used.
unsafe fn matcher<'a>(
    state: State,
    text: &'a [u8],
    pattern: &'a [u8],
) -> Matcher<'a, impl Fn(usize) -> bool> {
    // SAFETY: guaranteed by the caller.
    let meter = unsafe { Meter::of(state) };
    // SAFETY: as above.
    Matcher::new(text, pattern, move |steps| unsafe { meter.spend(state, steps) })
}

/// # Safety
/// `state` must be in a call.
unsafe fn or_raise<T>(state: State, result: std::result::Result<T, Fault>) -> T {
    // SAFETY: guaranteed by the caller.
    result.unwrap_or_else(|fault| unsafe {
        let Fault::Pattern(message) = fault else { meter::raise_stop(state) };
        ffi::luaL_error(state, c"%s".as_ptr(), message.as_ptr());
        unreachable!("Lua has raised the error")
    })
}

/// # Safety
/// `state` must be in a call.
unsafe fn push_nil(state: State) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { ffi::lua_pushnil(state) };
    1
}

/// Pushes a capture. A pattern without any captures the `whole` match.
///
/// # Safety
/// `state` must be in a call and have stack space for a value.
unsafe fn push_capture(state: State, matcher: &Matcher<impl Fn(usize) -> bool>, index: usize, whole: &[u8]) {
    let capture = match (index, matcher.captures()) {
        (0, 0) => Ok(Capture::Text(whole)),
        _ => matcher.capture(index),
    };
    // SAFETY: guaranteed by the caller.
    unsafe {
        match or_raise(state, capture) {
            Capture::Text(text) => push_string(state, text),
            Capture::Position(at) => ffi::lua_pushnumber(state, (at + 1) as f64),
        }
    }
}

/// Pushes all captures, or the `whole` match if it is given and there are none; returns how many values.
///
/// # Safety
/// `state` must be in a call.
unsafe fn push_captures(
    state: State,
    matcher: &Matcher<impl Fn(usize) -> bool>,
    whole: Option<&[u8]>,
) -> c_int {
    let count = matcher.captures().max(whole.is_some().into());
    // SAFETY: guaranteed by the caller; the stack space is reserved first.
    unsafe {
        ffi::luaL_checkstack(state, count as c_int, c"too many captures".as_ptr());
        (0..count).for_each(|index| push_capture(state, matcher, index, whole.unwrap_or_default()));
    }
    count as c_int
}

#[cfg(test)]
mod tests {
    use crate::script::Vm;
    use mlua::{Function, Lua};

    /// Returns all that the functions make of a text and a pattern.
    const TRY_ALL: &str = r#"
        local function show(...)
          local all = {...}
          for at = 1, select('#', ...) do all[at] = type(all[at]) .. ':' .. tostring(all[at]) end
          return table.concat(all, ',') .. ';'
        end
        local function each(text, pattern)
          local all = ''
          for a, b in text:gmatch(pattern) do all = all .. show(a, b) end
          return all
        end
        return function(text, pattern, by, number)
          return show(pcall(string.find, text, pattern)) .. show(pcall(string.find, text, pattern, number))
            .. show(pcall(string.find, text, pattern, number, true)) .. show(pcall(string.match, text, pattern, number))
            .. show(pcall(each, text, pattern)) .. show(pcall(string.gsub, text, pattern, by))
            .. show(pcall(string.gsub, text, pattern, show, number)) .. show(pcall(string.rep, text, number))
            .. show(pcall(string.gsub, text, pattern, {a = 1, b = false, ab = {}, 'first'}))
        end"#;

    #[test]
    fn results_and_errors_are_those_of_luas_own_functions() {
        const ITEMS: &str = "a a b b . . %a %d %W %s %p %z %. %% [ab] [^a] [a-c] []] [%d-] [a-] * * + - ? ? ( ( ) ) () \
                             (a*) (.-) %1 %2 %0 %b() %baa %f[%w] %f[%z] ^ $ [ ] % %b %f \0";
        let items: Vec<&str> = ITEMS.split(' ').collect();
        let (own, stock) = (Vm::new(|_, _| Ok(())), Lua::new());
        let tries: [Function; 2] =
            [&own.lua, &stock].map(|lua| lua.load(TRY_ALL).set_name("=test").eval().expect("it compiles"));
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..10_000 {
            let mut draw = |parts: &[&str], most: usize| -> String {
                (0..rng.usize(..=most)).map(|_| parts[rng.usize(..parts.len())]).collect()
            };
            let text =
                draw(&["a", "a", "a", "b", "b", "c", "1", " ", "(", ")", "]", "-", ".", "\0", "\x0b"], 9);
            let (pattern, by) = (draw(&items, 6), draw(&["x", "%0", "%1", "%2", "%%", "%"], 3));
            let args = (&*text, &*pattern, &*by, rng.i32(-4..12));
            let [own, stock] =
                tries.each_ref().map(|all| all.call::<String>(args).expect("errors are caught"));
            assert_eq!(own, stock, "{args:?}");
        }
    }
}
