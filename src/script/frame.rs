//! Tells whether a script uses the result of the function that it is calling. Lua knows that, but its API does not say.
//!
//! A script on keys of other nodes need not wait for a command whose reply it drops. That saves a round trip for each,
//! which is most of the time of a script that writes.
//!
//! Invariant: the structure here begins like that of Lua 5.1.5, the last release of 5.1.

use super::intern::Thread;
use mlua::ffi;
use std::ffi::{c_int, c_void};

/// The call of a function.
#[repr(C)]
pub(super) struct Frame {
    base: *mut c_void,
    function: *mut c_void,
    top: *mut c_void,
    next_instruction: *const c_void,
    /// How many results the caller takes; negative for all.
    wanted_results: c_int,
}

/// Whether the caller of the running function takes none of its results.
///
/// # Safety
/// `state` must be a thread that is running a function.
#[inline]
pub(super) unsafe fn discards_results(state: *mut ffi::lua_State) -> bool {
    // SAFETY: guaranteed by the caller; a running thread has a frame.
    unsafe { (*(*state.cast::<Thread>()).frame).wanted_results == 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mlua::Lua;

    unsafe extern "C-unwind" fn probe(state: *mut ffi::lua_State) -> c_int {
        // SAFETY: Lua passes the running thread, with stack space.
        unsafe {
            ffi::lua_pushboolean(state, discards_results(state).into());
            ffi::lua_setfield(state, ffi::LUA_GLOBALSINDEX, c"discards".as_ptr());
        }
        0
    }

    #[test]
    fn only_a_call_that_is_a_statement_discards_its_results() {
        let lua = Lua::new();
        // SAFETY: the function keeps to Lua's rules.
        lua.globals()
            .set("f", unsafe { lua.create_c_function(probe) }.expect("a function"))
            .expect("a global");
        for (source, discards) in [
            ("f()", true),
            ("for i = 1, 2 do f(i) end", true),
            ("coroutine.wrap(function() f() end)()", true),
            ("local a = f()", false),
            ("local t = {f()}", false),
            ("if f() then end", false),
            ("local function g() return f() end g()", false),
            ("pcall(f)", false),
        ] {
            lua.load(source).exec().expect("valid");
            assert_eq!(lua.globals().get::<bool>("discards").expect("set"), discards, "{source}");
        }
    }
}
