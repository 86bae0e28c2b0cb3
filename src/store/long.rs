//! A long string, which entries, replies and snapshots share.

use bytes::Bytes;
use std::ops::Deref;

/// The bytes of a long string.
#[derive(Clone, Debug)]
pub struct Long(Memory);

#[derive(Clone, Debug)]
enum Memory {
    Own(Vec<u8>),
    /// Nearly all of the input in which it has arrived (`prepared.rs`). Boxed, so that other strings pay nothing for it.
    Lent(Box<Bytes>),
}

impl Long {
    /// A string that is a part of some input.
    pub(super) fn lent(part: Bytes) -> Long {
        Long(Memory::Lent(Box::new(part)))
    }

    /// The bytes, to change them. A part of some input takes over its memory, unless that is still being read.
    pub fn to_mut(&mut self) -> &mut Vec<u8> {
        if let Memory::Lent(part) = &mut self.0 {
            self.0 = Memory::Own(std::mem::take(&mut **part).into());
        }
        self.own_mut().expect("it has its own memory now")
    }

    /// The bytes, if they have memory of their own.
    pub(crate) fn own_mut(&mut self) -> Option<&mut Vec<u8>> {
        if let Memory::Own(bytes) = &mut self.0 { Some(bytes) } else { None }
    }

    /// The size of its memory, in bytes.
    pub fn capacity(&self) -> usize {
        match &self.0 {
            Memory::Own(bytes) => bytes.capacity(),
            Memory::Lent(part) => part.len(),
        }
    }
}

impl Default for Long {
    fn default() -> Long {
        Vec::new().into()
    }
}

impl From<Vec<u8>> for Long {
    fn from(bytes: Vec<u8>) -> Long {
        Long(Memory::Own(bytes))
    }
}

impl Deref for Long {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Memory::Own(bytes) => bytes,
            Memory::Lent(part) => part,
        }
    }
}
