//! Reads the binary chunks of Lua 5.1, as this process's own compiler writes them.

use mlua::ffi;
use std::ffi::c_int;

/// The length of the header of a chunk.
const HEADER_BYTES: usize = 12;

/// The operations of the virtual machine.
pub(super) mod op {
    pub(crate) const MOVE: u32 = 0;
    pub(crate) const LOAD_CONSTANT: u32 = 1;
    pub(crate) const LOAD_BOOLEAN: u32 = 2;
    pub(crate) const LOAD_NIL: u32 = 3;
    pub(crate) const GET_GLOBAL: u32 = 5;
    pub(crate) const GET_TABLE: u32 = 6;
    pub(crate) const SET_UPVALUE: u32 = 8;
    pub(crate) const SET_TABLE: u32 = 9;
    pub(crate) const NEW_TABLE: u32 = 10;
    pub(crate) const METHOD: u32 = 11;
    pub(crate) const ADD: u32 = 12;
    pub(crate) const POWER: u32 = 17;
    pub(crate) const NEGATE: u32 = 18;
    pub(crate) const NOT: u32 = 19;
    pub(crate) const LENGTH: u32 = 20;
    pub(crate) const CONCAT: u32 = 21;
    pub(crate) const JUMP: u32 = 22;
    pub(crate) const EQUAL: u32 = 23;
    pub(crate) const AT_MOST: u32 = 25;
    pub(crate) const TEST: u32 = 26;
    pub(crate) const TEST_SET: u32 = 27;
    pub(crate) const CALL: u32 = 28;
    pub(crate) const TAIL_CALL: u32 = 29;
    pub(crate) const RETURN: u32 = 30;
    pub(crate) const FOR_LOOP: u32 = 31;
    pub(crate) const FOR_PREPARE: u32 = 32;
    pub(crate) const ITERATE: u32 = 33;
    pub(crate) const SET_LIST: u32 = 34;
    pub(crate) const CLOSURE: u32 = 36;
    pub(crate) const VARARG: u32 = 37;
}

/// An operation and its operands.
#[derive(Clone, Copy)]
pub(super) struct Instruction {
    pub(super) op: u32,
    pub(super) a: usize,
    pub(super) b: usize,
    pub(super) c: usize,
}

impl Instruction {
    fn decode(bytes: [u8; 4]) -> Instruction {
        let word = u32::from_ne_bytes(bytes);
        let bits = word as usize;
        Instruction { op: word & 0x3f, a: (bits >> 6) & 0xff, b: bits >> 23, c: (bits >> 14) & 0x1ff }
    }

    /// `b` and `c` as one operand.
    pub(super) fn wide(self) -> usize {
        (self.b << 9) | self.c
    }

    /// Where a jump leads that stands `at` this index.
    pub(super) fn target(self, at: usize) -> usize {
        at + 1 + self.wide() - 0x1_ffff
    }
}

/// A compiled function.
pub(super) struct Prototype<'a> {
    pub(super) has_upvalues: bool,
    pub(super) registers: usize,
    code: &'a [[u8; 4]],
    /// Its constants; `None` for those that are no strings.
    pub(super) texts: Vec<Option<&'a [u8]>>,
}

impl Prototype<'_> {
    pub(super) fn instruction(&self, at: usize) -> Option<Instruction> {
        self.code.get(at).copied().map(Instruction::decode)
    }

    pub(super) fn has(&self, op: u32) -> bool {
        self.code.iter().any(|bytes| Instruction::decode(*bytes).op == op)
    }
}

/// The function of a `chunk`, and all that are defined in it.
pub(super) fn functions(chunk: &[u8]) -> Option<Vec<Prototype<'_>>> {
    let mut all = Vec::new();
    Reader(chunk.get(HEADER_BYTES..)?).function(&mut all)?;
    Some(all)
}

/// The rest of a chunk.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn function(&mut self, all: &mut Vec<Prototype<'a>>) -> Option<()> {
        // Its source, and its first and last line.
        self.string()?;
        self.take(2 * size_of::<c_int>())?;
        let &[upvalues, _, _, registers] = self.take(4)?.first_chunk()?;
        let (code, _) = self.count().and_then(|count| self.take(4 * count))?.as_chunks();
        let mut texts = Vec::new();
        for _ in 0..self.count()? {
            texts.push(match c_int::from(*self.take(1)?.first()?) {
                ffi::LUA_TNIL => None,
                ffi::LUA_TBOOLEAN => self.take(1).map(|_| None)?,
                ffi::LUA_TNUMBER => self.take(size_of::<f64>()).map(|_| None)?,
                _ => self.string()?.strip_suffix(&[0]),
            });
        }
        all.push(Prototype { has_upvalues: upvalues > 0, registers: registers.into(), code, texts });
        for _ in 0..self.count()? {
            self.function(all)?;
        }
        // For debuggers: the lines of the instructions, the locals with their ranges, and the names of the upvalues.
        self.count().and_then(|count| self.take(count * size_of::<c_int>()))?;
        for _ in 0..self.count()? {
            self.string()?;
            self.take(2 * size_of::<c_int>())?;
        }
        (0..self.count()?).try_for_each(|_| self.string().map(drop))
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
