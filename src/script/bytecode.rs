//! Reads the binary chunks of Lua 5.1, as this process's own compiler writes them.

use mlua::ffi;
use std::ffi::c_int;

/// The length of the header of a chunk.
const HEADER_BYTES: usize = 12;

/// The operation of the virtual machine that assigns to an upvalue. It is in the six low bits of an instruction.
const SET_UPVALUE: u32 = 8;

/// Whether the function of a `chunk`, or any that is defined in it, assigns to an upvalue; `None` if the chunk cannot be read.
pub(super) fn sets_upvalue(chunk: &[u8]) -> Option<bool> {
    Reader(chunk.get(HEADER_BYTES..)?).function()
}

/// The rest of a chunk.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Reads a function, and tells whether it [sets an upvalue](sets_upvalue).
    fn function(&mut self) -> Option<bool> {
        // Its source, its first and last line, and four numbers of one byte.
        self.string()?;
        self.take(2 * size_of::<c_int>() + 4)?;
        let (code, _) = self.count().and_then(|count| self.take(4 * count))?.as_chunks();
        let mut is_found =
            code.iter().any(|instruction| u32::from_ne_bytes(*instruction) & 0x3f == SET_UPVALUE);
        // Its constants.
        for _ in 0..self.count()? {
            match c_int::from(*self.take(1)?.first()?) {
                ffi::LUA_TNIL => self.take(0),
                ffi::LUA_TBOOLEAN => self.take(1),
                ffi::LUA_TNUMBER => self.take(size_of::<f64>()),
                _ => self.string(),
            }?;
        }
        for _ in 0..self.count()? {
            is_found |= self.function()?;
        }
        // For debuggers: the lines of the instructions, the locals with their ranges, and the names of the upvalues.
        self.count().and_then(|count| self.take(count * size_of::<c_int>()))?;
        for _ in 0..self.count()? {
            self.string()?;
            self.take(2 * size_of::<c_int>())?;
        }
        (0..self.count()?).try_for_each(|_| self.string().map(drop))?;
        Some(is_found)
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let len = usize::from_ne_bytes(self.take(size_of::<usize>())?.try_into().ok()?);
        self.take(len)
    }

    fn count(&mut self) -> Option<usize> {
        c_int::from_ne_bytes(self.take(size_of::<c_int>())?.try_into().ok()?).try_into().ok()
    }

    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }
}
