//! Takes the parts of a file from a stream without decoding them: it knows where each type of value ends.
//!
//! Invariant: no byte is taken from the stream before it is known to belong to the file.

use super::{Cause, FileError, Version};
use crate::rdb::{CRC64, INT8, INT16, INT32, LZF, Reader, kind};
use crc::{Digest, Table};
use std::io::{BufRead, ErrorKind, Read};

type Result<T> = std::result::Result<T, FileError>;

/// A stream, and the bytes last taken from it.
pub(super) struct Input<R> {
    stream: R,
    /// The bytes since [`Input::hand_over`], and the offset of the first.
    pub(super) taken: Vec<u8>,
    pub(super) start: u64,
    /// Taking more bytes than these fails with [`Cause::TooLong`].
    pub(super) max_taken: usize,
    /// The checksum of all before them.
    digest: Digest<'static, u64, Table<16>>,
}

impl<R: BufRead> Input<R> {
    pub(super) fn new(stream: R) -> Input<R> {
        Input { stream, taken: Vec::new(), start: 0, max_taken: usize::MAX, digest: CRC64.digest() }
    }

    pub(super) fn offset(&self) -> u64 {
        self.start + self.taken.len() as u64
    }

    pub(super) fn error(&self, cause: Cause) -> FileError {
        FileError { offset: self.offset(), cause }
    }

    pub(super) fn corrupt(&self, what: &str) -> FileError {
        self.error(Cause::Corrupt(what.into()))
    }

    /// Returns the bytes that have been taken, and goes on with room for `capacity` more.
    pub(super) fn hand_over(&mut self, capacity: usize) -> Vec<u8> {
        self.digest.update(&self.taken);
        self.start = self.offset();
        std::mem::replace(&mut self.taken, Vec::with_capacity(capacity))
    }

    /// The checksum of all bytes so far.
    pub(super) fn checksum(&mut self) -> u64 {
        self.hand_over(0);
        self.digest.clone().finalize()
    }

    /// Fills `buffer` with bytes that are not kept: those that were `put_back`, and then those of the stream.
    pub(super) fn pass(&mut self, put_back: &mut &[u8], buffer: &mut [u8]) -> Result<()> {
        debug_assert!(self.taken.is_empty(), "the checksum needs the bytes in their order");
        put_back.chain(&mut self.stream).read_exact(buffer).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => self.error(Cause::Cut),
            _ => self.error(Cause::Io(error)),
        })?;
        self.digest.update(buffer);
        self.start += buffer.len() as u64;
        Ok(())
    }

    /// The next byte, which stays in the stream.
    #[inline]
    pub(super) fn peek(&mut self) -> Result<u8> {
        loop {
            match self.stream.fill_buf() {
                Ok([first, ..]) => return Ok(*first),
                Ok([]) => return Err(self.error(Cause::Cut)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(self.error(Cause::Io(error))),
            }
        }
    }

    #[inline]
    pub(super) fn byte(&mut self) -> Result<u8> {
        let byte = self.peek()?;
        self.stream.consume(1);
        self.taken.push(byte);
        Ok(byte)
    }

    #[inline]
    pub(super) fn bytes(&mut self, mut count: u64) -> Result<()> {
        if self.taken.len().saturating_add(count as usize) > self.max_taken {
            return Err(self.error(Cause::TooLong));
        }
        while count > 0 {
            self.peek()?;
            let at_hand = self.stream.fill_buf().unwrap_or_default();
            let len = at_hand.len().min(usize::try_from(count).unwrap_or(usize::MAX));
            self.taken.extend_from_slice(&at_hand[..len]);
            self.stream.consume(len);
            count -= len as u64;
        }
        Ok(())
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.bytes(N as u64)?;
        Ok(*self.taken.last_chunk().expect("they have just been taken"))
    }

    #[inline]
    pub(super) fn length(&mut self) -> Result<u64> {
        Ok(match self.byte()? {
            first @ ..0x40 => first.into(),
            first @ 0x40..0x80 => u64::from(first & 0x3f) << 8 | u64::from(self.byte()?),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => return Err(self.corrupt("a length has an unknown encoding")),
        })
    }

    pub(super) fn lengths(&mut self, count: usize) -> Result<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    #[inline]
    pub(super) fn string(&mut self) -> Result<()> {
        let len = match self.peek()? {
            INT8 => 2,
            INT16 => 3,
            INT32 => 5,
            LZF => {
                self.byte()?;
                let packed = self.length()?;
                self.length()?;
                packed
            }
            _ => self.length()?,
        };
        self.bytes(len)
    }

    /// Takes a string and decodes it.
    pub(super) fn text(&mut self) -> Result<Vec<u8>> {
        let at = self.taken.len();
        self.string()?;
        let text = Reader::new(&self.taken[at..]).string();
        text.map(Into::into).ok_or_else(|| self.corrupt("a compressed string is invalid"))
    }

    /// Takes a count, and as many times what `element` takes.
    pub(super) fn repeated(&mut self, mut element: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        (0..self.length()?).try_for_each(|_| element(self))
    }

    fn pair(&mut self) -> Result<()> {
        self.string()?;
        self.string()
    }

    /// Takes a value of type `kind`; false if there is no such type.
    pub(super) fn value(&mut self, kind: u8, version: Version) -> Result<bool> {
        match kind {
            kind::STRING
            | kind::HASH_ZIPMAP..=kind::HASH_ZIPLIST
            | kind::HASH_PACK
            | kind::ZSET_PACK
            | kind::SET_PACK => self.string(),
            kind::LIST | kind::SET | kind::LIST_OF_ZIPLISTS => self.repeated(Self::string),
            kind::HASH => self.repeated(Self::pair),
            kind::ZSET => self.repeated(|input| {
                input.string()?;
                // The greatest lengths stand for scores that have no digits.
                let len = input.byte()?;
                input.bytes(if len < 253 { len.into() } else { 0 })
            }),
            kind::ZSET_BINARY => self.repeated(|input| input.string().and_then(|()| input.bytes(8))),
            kind::LIST_OF_PACKS => self.repeated(|input| input.length().and_then(|_| input.string())),
            kind::STREAM | kind::STREAM_2 | kind::STREAM_3 => self.stream(kind),
            kind::HASH_EXPIRING if version.is_valkey() => {
                self.repeated(|input| input.pair().and_then(|()| input.bytes(8)))
            }
            _ if version.is_valkey() => return Ok(false),
            kind::HASH_EXPIRING | kind::HASH_EXPIRING_REDIS => {
                self.bytes(if kind == kind::HASH_EXPIRING { 0 } else { 8 })?;
                self.repeated(|input| input.length().and_then(|_| input.pair()))
            }
            kind::HASH_EXPIRING_PACK_EARLY => self.string(),
            kind::HASH_EXPIRING_PACK_REDIS => self.bytes(8).and_then(|()| self.string()),
            kind::STREAM_4 | kind::STREAM_5 => self.stream(kind),
            _ => return Ok(false),
        }
        .map(|()| true)
    }

    fn stream(&mut self, version: u8) -> Result<()> {
        let is_first = version == kind::STREAM;
        self.repeated(Self::pair)?;
        self.lengths(if is_first { 3 } else { 8 })?;
        self.repeated(|group| {
            group.string()?;
            group.lengths(if is_first { 2 } else { 3 })?;
            group.repeated(|pending| pending.bytes(16 + 8).and_then(|()| pending.lengths(1)))?;
            group.repeated(|consumer| {
                consumer.string()?;
                consumer.bytes(if version >= kind::STREAM_3 { 16 } else { 8 })?;
                consumer.repeated(|id| id.bytes(16))
            })?;
            if version == kind::STREAM_5 { group.repeated(|released| released.bytes(16)) } else { Ok(()) }
        })?;
        if version >= kind::STREAM_4 {
            self.lengths(2)?;
            self.repeated(|producer| {
                producer.string()?;
                producer.repeated(|message| message.string().and_then(|()| message.lengths(2)))
            })?;
            self.lengths(2)?;
        }
        Ok(())
    }

    /// Takes an array of Redis: the place of the next insert if there is one, then each element's index, type and value.
    pub(super) fn sparse_array(&mut self) -> Result<()> {
        let count = self.length()?;
        if self.length()? != 0 {
            self.length()?;
        }
        (0..count).try_for_each(|_| {
            self.length()?;
            match self.length()? {
                0 | 3 => self.string(),
                1 | 2 => self.bytes(8),
                _ => Err(self.corrupt("an element of an array has an unknown type")),
            }
        })
    }

    /// Takes what a module has written: numbers and strings, each after a code for its type.
    pub(super) fn module_data(&mut self) -> Result<()> {
        loop {
            match self.length()? {
                0 => return Ok(()),
                1 | 2 => self.lengths(1)?,
                3 => self.bytes(4)?,
                4 => self.bytes(8)?,
                5 => self.string()?,
                _ => return Err(self.corrupt("a module's data has an unknown type")),
            }
        }
    }
}
