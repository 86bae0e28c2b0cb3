//! Tells whether the functions of a library leave nothing for later calls, so that each worker may run a copy of it.
//!
//! Globals are read-only, so a function can keep something only in an upvalue: by assigning to it, or by changing a table
//! or the like that it refers to. In doubt, a library is taken to have state.

use super::bytecode;
use mlua::{Function, Lua, RegistryKey, Value, ffi};
use std::collections::HashSet;
use std::ffi::c_int;

/// How many functions may wait to be looked at. Each takes one of the machine's 8,000 stack slots.
const MAX_PENDING: usize = 1000;

/// Whether the `functions` that the library with this `body` has registered have no state.
pub(super) fn holds<'f>(
    lua: &Lua,
    body: &Function,
    mut functions: impl Iterator<Item = &'f RegistryKey>,
) -> bool {
    let mut seen = HashSet::new();
    bytecode::sets_upvalue(&body.dump(false)) == Some(false)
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
