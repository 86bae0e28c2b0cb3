//! Interns Lua's strings by a hash of all their bytes.
//!
//! Lua 5.1 keeps one copy of each string and finds it by a hash of at most 32 bytes. Long strings that differ
//! elsewhere, as JSON documents do, all collide, and reading them takes quadratic time. Lua has no option for
//! this, so `build.rs` has the linker send the calls of its `luaS_newlstr` here. A program that embeds Shoal is
//! linked without that flag unless it adds it, and gets Lua's own function.
//!
//! Invariant: the structures here begin like those of Lua 5.1.5, the last release of 5.1.

use super::frame::Frame;
use std::ffi::{c_int, c_void};
use xxhash_rust::xxh3::xxh3_64;

/// Strings up to this length get the hash that Redis gives them, so that `pairs` and `cjson.encode` visit the
/// fields of a table in the same order. Longer ones get a faster hash.
const MAX_FIELD_BYTES: usize = 128;
/// The two bits by which the collector tells unreached objects of this cycle from those of the last.
const WHITES: u8 = 0b11;

/// The fields that all of Lua's objects begin with are repeated, as others fill their padding.
#[repr(C)]
pub(super) struct Thread {
    next: *mut c_void,
    kind: u8,
    marks: u8,
    status: u8,
    top: *mut c_void,
    base: *mut c_void,
    shared: *mut Shared,
    pub(super) frame: *const Frame,
}

/// What the threads of a machine share.
#[repr(C)]
struct Shared {
    buckets: *mut *mut Text,
    strings: u32,
    /// A power of two.
    bucket_count: c_int,
    allocator: *mut c_void,
    allocator_data: *mut c_void,
    white: u8,
}

/// The header of a string. Its bytes and a zero follow.
#[repr(C)]
struct Text {
    next: *mut Text,
    kind: u8,
    marks: u8,
    keyword: u8,
    hash: u32,
    len: usize,
}

unsafe extern "C-unwind" {
    /// Raises an error if there is no memory.
    fn luaM_realloc_(thread: *mut Thread, block: *mut c_void, old: usize, new: usize) -> *mut c_void;
    fn luaS_resize(thread: *mut Thread, bucket_count: c_int);
}

fn hash(bytes: &[u8]) -> u32 {
    if bytes.len() > MAX_FIELD_BYTES {
        return xxh3_64(bytes) as u32;
    }
    let (mut hash, mut rest) = (bytes.len() as u32, bytes);
    while let [before @ .., last] = rest {
        hash ^= (hash << 5).wrapping_add(hash >> 2).wrapping_add(*last as u32);
        rest = before;
    }
    hash
}

/// Finds or creates the string of `len` bytes at `start`.
#[unsafe(export_name = "__wrap_luaS_newlstr")]
unsafe extern "C-unwind" fn intern(thread: *mut Thread, start: *const u8, len: usize) -> *mut Text {
    // SAFETY: Lua passes a valid thread and `len` readable bytes; see the invariant for the layouts. Allocating
    // never runs the collector, so the buckets stay as they are. This frame owns nothing.
    unsafe {
        let bytes = if len == 0 { &[] } else { std::slice::from_raw_parts(start, len) };
        let (shared, hash) = ((*thread).shared, hash(bytes));
        let bucket = (*shared).buckets.add(hash as usize & ((*shared).bucket_count as usize - 1));
        let white = (*shared).white & WHITES;
        let mut text = *bucket;
        while !text.is_null() {
            if (*text).hash == hash
                && std::slice::from_raw_parts(text.add(1).cast::<u8>(), (*text).len) == bytes
            {
                // The collector may have found it unused and not freed it yet.
                if (*text).marks & (white ^ WHITES) != 0 {
                    (*text).marks ^= WHITES;
                }
                return text;
            }
            text = (*text).next;
        }
        let text = luaM_realloc_(thread, std::ptr::null_mut(), 0, size_of::<Text>() + len + 1).cast::<Text>();
        let kind = mlua::ffi::LUA_TSTRING as u8;
        text.write(Text { next: *bucket, kind, marks: white, keyword: 0, hash, len });
        let own = text.add(1).cast::<u8>();
        own.copy_from_nonoverlapping(bytes.as_ptr(), len);
        own.add(len).write(0);
        *bucket = text;
        (*shared).strings += 1;
        if (*shared).strings > (*shared).bucket_count as u32
            && let Some(doubled) = (*shared).bucket_count.checked_mul(2)
        {
            luaS_resize(thread, doubled);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mlua::{Lua, ffi};

    /// Fails if the linker has not replaced the function, or if Lua's structures differ from these.
    #[test]
    fn strings_that_differ_in_one_byte_are_spread_over_the_buckets() {
        let lua = Lua::new();
        let make = "local all = {} for n = 1, 4000 do all[n] = ('%06d'):format(n) .. ('x'):rep(n % 2 * 900 + 99) end \
                    return all";
        let _all: mlua::Table = lua.load(make).eval().expect("it runs");
        let (mut is_alike, mut uncounted, mut longest) = (false, 0, 0);
        // SAFETY: only reads the table of strings.
        let read = unsafe {
            lua.exec_raw::<()>((), |state| {
                let shared = &*(*state.cast::<Thread>()).shared;
                let mut data = std::ptr::null_mut();
                ffi::lua_getallocf(state, &mut data);
                (is_alike, uncounted) = (data == shared.allocator_data, shared.strings as usize);
                for first in std::slice::from_raw_parts(shared.buckets, shared.bucket_count as usize) {
                    let len = std::iter::successors(first.as_ref(), |text| text.next.as_ref()).count();
                    (uncounted, longest) = (uncounted - len, longest.max(len));
                }
            })
        };
        assert!(read.is_ok() && is_alike && uncounted == 0);
        assert!(longest < 16, "{longest} strings share a bucket");
    }
}
