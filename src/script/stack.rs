//! Library functions that scripts call often, written against Lua's stack.
//!
//! The safe wrappers create a guard for each value, and an error needs a second call ([`shim`](super::shim)).
//! Both take more time than most of these functions. Here a function reads and pushes [`Plain`] values.
//!
//! Invariant: a function owns memory while it uses the stack, so nothing here may raise an error. Errors, also
//! that for the limit of memory, are returned and raised once all memory is freed.

use super::call::{push_string, string_at};
use super::meter::{self, Meter};
use mlua::{Function, LightUserData, Lua, Result, Table, ffi};
use std::ffi::{c_int, c_void};
use std::fmt::Display;

/// The number of results that a function has pushed, or the message to raise.
pub type Outcome<T> = std::result::Result<T, String>;

type Handler = Box<dyn Fn(&mut Stack) -> Outcome<c_int> + Send + Sync>;

/// A value on the stack.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Plain<'a> {
    /// `nil`.
    Nil,
    /// `cjson.null`.
    Null,
    /// A boolean.
    Boolean(bool),
    /// A number.
    Number(f64),
    /// A string.
    Text(&'a [u8]),
    /// A table; when pushed, a new one.
    Table,
    /// Any other value, with the name of its type. Cannot be pushed.
    Other(&'static str),
}

impl Plain<'_> {
    /// Lua's name for the type.
    pub(crate) fn type_name(self) -> &'static str {
        match self {
            Plain::Nil => "nil",
            Plain::Null => "userdata",
            Plain::Boolean(_) => "boolean",
            Plain::Number(_) => "number",
            Plain::Text(_) => "string",
            Plain::Table => "table",
            Plain::Other(name) => name,
        }
    }
}

/// Lua's message for a wrong argument.
pub(crate) fn bad_argument(at: impl Display, function: &str, problem: &str) -> String {
    format!("bad argument #{at} to '{function}' ({problem})")
}

/// The stack of a call: first the arguments, at indexes from 1, then what the function pushes.
pub(crate) struct Stack(*mut ffi::lua_State);

impl Stack {
    /// Number of values.
    pub(crate) fn len(&self) -> c_int {
        // SAFETY: the state is valid during the call.
        unsafe { ffi::lua_gettop(self.0) }
    }

    /// The value at an index; negative indexes count from the top.
    pub(crate) fn get(&self, at: c_int) -> Plain<'_> {
        // SAFETY: the state is valid, and a text stays where it is while `self` is borrowed.
        unsafe {
            match ffi::lua_type(self.0, at) {
                ffi::LUA_TNONE | ffi::LUA_TNIL => Plain::Nil,
                ffi::LUA_TBOOLEAN => Plain::Boolean(ffi::lua_toboolean(self.0, at) != 0),
                ffi::LUA_TNUMBER => Plain::Number(ffi::lua_tonumber(self.0, at)),
                ffi::LUA_TSTRING => Plain::Text(string_at(self.0, at)),
                ffi::LUA_TTABLE => Plain::Table,
                ffi::LUA_TLIGHTUSERDATA if ffi::lua_touserdata(self.0, at).is_null() => Plain::Null,
                ffi::LUA_TFUNCTION => Plain::Other("function"),
                ffi::LUA_TTHREAD => Plain::Other("thread"),
                _ => Plain::Other("userdata"),
            }
        }
    }

    /// The argument at an index as a number, if it is one or a string that represents one.
    pub(crate) fn number(&self, at: c_int, function: &str) -> Outcome<f64> {
        // SAFETY: the state is valid.
        let number = unsafe { ffi::lua_tonumber(self.0, at) };
        // SAFETY: as above.
        if number == 0.0 && unsafe { ffi::lua_isnumber(self.0, at) } == 0 {
            return Err(self.unexpected(at, function, "number"));
        }
        Ok(number)
    }

    /// The argument at an index as a string, if it is one or a number.
    pub(crate) fn text(&self, at: c_int, function: &str) -> Outcome<&[u8]> {
        match self.get(at) {
            // SAFETY: the state is valid; a number becomes a string in its place, which is not a table's key.
            Plain::Text(_) | Plain::Number(_) => Ok(unsafe { string_at(self.0, at) }),
            _ => Err(self.unexpected(at, function, "string")),
        }
    }

    /// A copy of [`Stack::text`], to read while values are pushed.
    pub(crate) fn copy_text(&self, at: c_int, function: &str) -> Outcome<Vec<u8>> {
        let text = self.text(at, function)?;
        Ok(shoal_base::memory::aside(|| text.to_vec()))
    }

    /// The message for an argument of the wrong type.
    fn unexpected(&self, at: c_int, function: &str, expected: &str) -> String {
        let got = if at > self.len() { "no value" } else { self.get(at).type_name() };
        bad_argument(at, function, &format!("{expected} expected, got {got}"))
    }

    /// Makes space for `count` more values.
    fn reserve(&mut self, count: c_int) -> Outcome<()> {
        // SAFETY: the state is valid.
        match unsafe { ffi::lua_checkstack(self.0, count) } {
            0 => Err("stack overflow".to_string()),
            _ => Ok(()),
        }
    }

    /// Counts a step of work, and fails if the run is stopped or may not take `bytes` more.
    fn step(&self, bytes: usize) -> Outcome<()> {
        // SAFETY: the state is the running thread.
        let goes_on = unsafe {
            let meter = Meter::of(self.0);
            meter.has_room(bytes) && meter.spend(self.0, 1)
        };
        // The reason is in the meter.
        if goes_on { Ok(()) } else { Err(String::new()) }
    }

    /// Makes room for `more` bytes in a buffer that is to become a string; fails if the run may not take that much.
    #[inline]
    pub(crate) fn grow(&self, buffer: &mut Vec<u8>, more: usize) -> Outcome<()> {
        // Enough for a number, or for what encloses a string.
        const SPARE: usize = 64;
        if buffer.capacity() - buffer.len() < more + SPARE {
            let capacity = (buffer.len() + more + 2 * SPARE).max(buffer.capacity() * 3 / 2);
            self.step(capacity + buffer.len() + more)?;
            shoal_base::memory::aside(|| buffer.reserve_exact(capacity - buffer.len()));
        }
        Ok(())
    }

    /// Pushes a value.
    pub(crate) fn push(&mut self, value: Plain<'_>) -> Outcome<()> {
        self.step(if let Plain::Text(text) = value { text.len() } else { 0 })?;
        self.reserve(1)?;
        // SAFETY: the state is valid, and there is space for the value.
        unsafe {
            match value {
                Plain::Nil | Plain::Other(_) => ffi::lua_pushnil(self.0),
                Plain::Null => ffi::lua_pushlightuserdata(self.0, std::ptr::null_mut()),
                Plain::Boolean(yes) => ffi::lua_pushboolean(self.0, yes.into()),
                Plain::Number(number) => ffi::lua_pushnumber(self.0, number),
                Plain::Text(text) => push_string(self.0, text),
                Plain::Table => ffi::lua_createtable(self.0, 0, 0),
            }
        }
        Ok(())
    }

    /// Removes values from the top.
    pub(crate) fn pop(&mut self, count: c_int) {
        assert!(count <= self.len());
        // SAFETY: the state is valid and has as many values.
        unsafe { ffi::lua_pop(self.0, count) }
    }

    /// Pushes a copy of the value at `at`.
    pub(crate) fn copy(&mut self, at: c_int) -> Outcome<()> {
        self.reserve(1)?;
        // SAFETY: the state is valid, and there is space for the value.
        unsafe { ffi::lua_pushvalue(self.0, at) };
        Ok(())
    }

    /// Moves the value on top to the index `at` and drops the value that was there.
    pub(crate) fn replace(&mut self, at: c_int) {
        assert!((1..=self.len()).contains(&at));
        // SAFETY: the state is valid, and there is a value at the index.
        unsafe { ffi::lua_replace(self.0, at) }
    }

    /// Pushes element `index` of the table on top.
    pub(crate) fn push_element(&mut self, index: usize) -> Outcome<()> {
        assert_eq!(self.get(-1), Plain::Table);
        self.push(Plain::Number(index as f64))?;
        // SAFETY: the key is on top of the table and is replaced by the element.
        unsafe { ffi::lua_rawget(self.0, -2) };
        Ok(())
    }

    /// The length of the table on top, as `#` gives it.
    pub(crate) fn table_len(&self) -> usize {
        // SAFETY: the state is valid, and no metamethod is called.
        unsafe { ffi::lua_objlen(self.0, -1) }
    }

    /// Gives the table on top the metatable that the registry has under this `name`.
    pub(crate) fn mark(&mut self, name: &str) -> Outcome<()> {
        assert_eq!(self.get(-1), Plain::Table);
        self.push(Plain::Text(name.as_bytes()))?;
        // SAFETY: the name is replaced by a table or nil, which is then taken off as the metatable of the table below.
        unsafe {
            ffi::lua_rawget(self.0, ffi::LUA_REGISTRYINDEX);
            ffi::lua_setmetatable(self.0, -2);
        }
        Ok(())
    }

    /// Whether the table on top is [marked](Stack::mark), or has a metatable of the script's own whose field of this `name` is true.
    pub(crate) fn has_mark(&mut self, name: &str) -> Outcome<bool> {
        self.reserve(1)?;
        // SAFETY: the state is valid, and there is space for the metatable.
        if unsafe { ffi::lua_getmetatable(self.0, -1) } == 0 {
            return Ok(false);
        }
        self.push(Plain::Text(name.as_bytes()))?;
        self.copy(-1)?;
        // SAFETY: the name is twice on top of the metatable, and each lookup replaces one. All three are then taken off.
        unsafe {
            ffi::lua_rawget(self.0, ffi::LUA_REGISTRYINDEX);
            ffi::lua_insert(self.0, -2);
            ffi::lua_rawget(self.0, -3);
            let has_mark = ffi::lua_toboolean(self.0, -1) != 0 || ffi::lua_rawequal(self.0, -2, -3) != 0;
            ffi::lua_pop(self.0, 3);
            Ok(has_mark)
        }
    }

    /// Visits the fields of the table on top: `visit` finds the key at -2 and the value at -1, and leaves them
    /// there.
    pub(crate) fn each_field(&mut self, mut visit: impl FnMut(&mut Stack) -> Outcome<()>) -> Outcome<()> {
        assert_eq!(self.get(-1), Plain::Table);
        let table = self.len();
        self.reserve(2)?;
        self.push(Plain::Nil)?;
        // SAFETY: the table is at its index, and the last key on top, with space for the value.
        while unsafe { ffi::lua_next(self.0, table) } != 0 {
            self.step(0)?;
            visit(self)?;
            assert_eq!(self.len(), table + 2);
            self.pop(1);
        }
        Ok(())
    }

    /// Removes a key and its value from the top and stores them in the table below; fails for nil and NaN.
    pub(crate) fn set_field(&mut self) -> Outcome<()> {
        assert_eq!(self.get(-3), Plain::Table);
        match self.get(-2) {
            Plain::Nil => return Err("table index is nil".to_string()),
            Plain::Number(number) if number.is_nan() => return Err("table index is NaN".to_string()),
            _ => {}
        }
        // SAFETY: key and value are on top of a table, and the key is valid.
        unsafe { ffi::lua_rawset(self.0, -3) };
        Ok(())
    }
}

/// Adds a function to `table`.
pub(crate) fn define_plain(
    lua: &Lua,
    table: &Table,
    name: &str,
    function: impl Fn(&mut Stack) -> Outcome<c_int> + Send + Sync + 'static,
) -> Result<()> {
    let handler: Box<Handler> = Box::new(Box::new(function));
    let pointer = LightUserData((&raw const *handler).cast_mut().cast::<c_void>());
    let owner = lua.create_any_userdata(handler)?;
    // SAFETY: both arguments are on the stack; the closure consumes them and is the only result.
    let function: Function =
        unsafe { lua.exec_raw((pointer, owner), |state| ffi::lua_pushcclosure(state, call, 2))? };
    table.raw_set(name, function)
}

/// Calls the function in its upvalues and raises the error it returns, if any.
unsafe extern "C-unwind" fn call(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua passes a valid state. The first upvalue points to a handler, which the second keeps alive.
    // The message is freed before the error is raised.
    unsafe {
        let handler = ffi::lua_touserdata(state, ffi::lua_upvalueindex(1)).cast::<Handler>();
        let meter = Meter::of(state);
        let outcome = meter.leniently(|| meter.contain(|| (*handler)(&mut Stack(state))));
        match outcome.unwrap_or_else(|| Err("The function failed".to_string())) {
            Ok(results) => return results,
            Err(message) => {
                ffi::lua_settop(state, 0);
                meter.leniently(|| {
                    ffi::luaL_where(state, 1);
                    push_string(state, message.as_bytes());
                });
            }
        }
        meter::step(state, 0);
        ffi::lua_concat(state, 2);
        ffi::lua_error(state)
    }
}
