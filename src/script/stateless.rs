//! Tells whether the functions of a library leave nothing for later calls, so that each worker may run a copy of it.
//!
//! Globals are read-only, so a function can keep something only in an upvalue: by assigning to it, or by changing a table
//! or the like that it refers to. In doubt, a library is taken to have state.

use mlua::{Function, Lua, RegistryKey, Value, ffi};
use std::collections::HashSet;
use std::ffi::c_int;

/// How many functions may wait to be looked at. Each takes one of the machine's 8,000 stack slots.
const MAX_PENDING: usize = 1000;
/// The length of the header of a binary chunk.
const HEADER_BYTES: usize = 12;
/// The operation that assigns to an upvalue, and the bits of an instruction that name its operation.
const SET_UPVALUE: u32 = 8;
const OPERATION: u32 = 0x3f;

/// Whether the `functions` that the library with this `body` has registered have no state.
pub(super) fn holds<'f>(
    lua: &Lua,
    body: &Function,
    mut functions: impl Iterator<Item = &'f RegistryKey>,
) -> bool {
    let mut seen = HashSet::new();
    body.dump(false).get(HEADER_BYTES..).is_some_and(|chunk| Chunk(chunk).pass_function().is_some())
        && functions.all(|key| {
            lua.registry_value(key).is_ok_and(|function| has_only_constants(lua, function, &mut seen))
        })
}

/// Whether the upvalues of `function` are plain values, or functions of which the same is true or that were `seen`.
fn has_only_constants(lua: &Lua, function: Function, seen: &mut HashSet<usize>) -> bool {
    let mut pending = vec![function];
    while let Some(function) = pending.pop() {
        if !seen.insert(function.to_pointer().addr()) {
            continue;
        }
        let info = function.info();
        for number in 1..=c_int::from(info.num_upvalues) {
            match upvalue(lua, &function, number) {
                // An iterator keeps its position there.
                _ if info.what == "C" => return false,
                Ok(
                    Value::Nil | Value::Boolean(_) | Value::Integer(_) | Value::Number(_) | Value::String(_),
                ) => {}
                Ok(Value::Function(other)) if pending.len() < MAX_PENDING => pending.push(other),
                _ => return false,
            }
        }
    }
    true
}

fn upvalue(lua: &Lua, function: &Function, number: c_int) -> mlua::Result<Value> {
    // SAFETY: the function is the only value on the stack, and its upvalue takes its place.
    unsafe {
        lua.exec_raw(function, |state| {
            ffi::lua_getupvalue(state, 1, number);
            ffi::lua_remove(state, 1);
        })
    }
}

/// The rest of a binary chunk of Lua 5.1.
struct Chunk<'a>(&'a [u8]);

impl<'a> Chunk<'a> {
    /// Passes a function and those defined in it; `None` if any assigns to an upvalue.
    fn pass_function(&mut self) -> Option<()> {
        // Its source, its first and last line, and four sizes.
        self.pass_string()?;
        self.take(2 * size_of::<c_int>() + 4)?;
        let code = self.count().and_then(|count| self.take(4 * count))?;
        if code.as_chunks().0.iter().any(|word| u32::from_ne_bytes(*word) & OPERATION == SET_UPVALUE) {
            return None;
        }
        for _ in 0..self.count()? {
            match c_int::from(*self.take(1)?.first()?) {
                ffi::LUA_TNIL => {}
                ffi::LUA_TBOOLEAN => _ = self.take(1)?,
                ffi::LUA_TNUMBER => _ = self.take(size_of::<f64>())?,
                _ => self.pass_string()?,
            }
        }
        for _ in 0..self.count()? {
            self.pass_function()?;
        }
        // For debuggers: the lines of the instructions, the locals with their ranges, and the names of the upvalues.
        self.count().and_then(|count| self.take(count * size_of::<c_int>()))?;
        for _ in 0..self.count()? {
            self.pass_string()?;
            self.take(2 * size_of::<c_int>())?;
        }
        (0..self.count()?).try_for_each(|_| self.pass_string())
    }

    fn pass_string(&mut self) -> Option<()> {
        let len = usize::from_ne_bytes(self.take(size_of::<usize>())?.try_into().ok()?);
        self.take(len).map(drop)
    }

    fn count(&mut self) -> Option<usize> {
        c_int::from_ne_bytes(self.take(size_of::<c_int>())?.try_into().ok()?).try_into().ok()
    }

    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_functions_that_cannot_keep_anything_are_stateless() {
        let lua = Lua::new();
        for (source, is_stateless) in [
            ("return function(keys) local t = {} t.n = #keys + 1.5 return t, nil == true end", true),
            ("local most, name = 10, 'x' return function() return name .. most end", true),
            ("local function f(n) return n > 0 and f(n - 1) end return function() return f(3) end", true),
            ("local n = 0 return function() n = n + 1 return n end", false),
            ("local n = 0 local function f() n = 1 end return function() f() end", false),
            ("local seen = {} return function(key) seen[key] = true end", false),
            ("local t = {} local function f() return t end return function() f().n = 1 end", false),
            ("local word = ('a b'):gmatch('%a') return function() return word() end", false),
        ] {
            let body = lua.load(source).into_function().expect("it compiles");
            let function =
                lua.create_registry_value(body.call::<Function>(()).expect("it runs")).expect("room");
            assert_eq!(holds(&lua, &body, [&function].into_iter()), is_stateless, "{source}");
        }
    }
}
