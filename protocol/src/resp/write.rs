//! Writes replies in the protocol version of the client.
//!
//! An [`Output`] contains what a connection still has to send: a byte buffer and, at positions in it,
//! references to large values that are sent directly from the store's memory. Commands call a method for each
//! type of reply and never check the protocol version; this is the only file that encodes replies. The owner
//! of the socket calls [`Output::io_slices`] to get the data and [`Output::advance`] to report how much was
//! sent.
//!
//! Invariant: `shared` is sorted by `at`, with `sent <= at <= buf.len()` for each element, and `shared_left`
//! is the total number of their unsent bytes.

mod growth;

pub use growth::reserve_with;

use growth::{Growth, buffer};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io::IoSlice;
use std::ops::Deref;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use super::double::{format_double, format_human_double};
use super::short::{LINE_MAX, copy, short_line};

/// The protocol version of a connection, selected with HELLO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub enum Proto {
    /// RESP2, the initial version of every connection.
    #[default]
    Resp2,
    /// RESP3.
    Resp3,
}

/// Bytes that a reply can refer to instead of copying them, such as a `Vec<u8>`.
pub trait Shareable: Deref<Target = [u8]> + Debug + Send + Sync + RefUnwindSafe + 'static {}

impl<T: Deref<Target = [u8]> + Debug + Send + Sync + RefUnwindSafe + 'static> Shareable for T {}

/// A shared value that is sent without copying it.
#[derive(Debug, Clone)]
struct Shared {
    /// The value is sent before the byte at this offset in `buf`.
    at: usize,
    data: Arc<dyn Shareable>,
}

/// The unsent replies of a connection.
#[derive(Debug, Default)]
pub struct Output {
    /// The version in which replies are written.
    pub proto: Proto,
    buf: Vec<u8>,
    shared: VecDeque<Shared>,
    /// Number of bytes of `buf` already sent.
    sent: usize,
    /// Number of bytes already sent of the first value in `shared`.
    shared_sent: usize,
    shared_left: usize,
    growth: Growth,
}

/// A position to which [`Output::truncate`] can return. The default is the start of an empty output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Mark {
    buf: usize,
    shared: usize,
}

/// An aggregate whose number of elements is not known yet. Pass it to [`Output::set_deferred`].
#[derive(Debug)]
#[must_use = "a reply without its header is garbage to the client"]
pub struct Deferred {
    kind: Aggregate,
    mark: Mark,
}

#[derive(Debug, Clone, Copy)]
enum Aggregate {
    Array,
    Map,
    Set,
    Push,
}

impl Output {
    /// Values of at least this many bytes are sent without copying; copying a shorter one costs less than
    /// another slice in the vectored write.
    pub const SHARE_MIN: usize = 4096;

    /// Creates an empty output for protocol version `proto`.
    pub fn new(proto: Proto) -> Self {
        Output { proto, ..Self::default() }
    }

    /// Creates an empty output with room for so many `bytes`.
    pub fn with_capacity(proto: Proto, bytes: usize) -> Self {
        Output { buf: buffer(bytes), ..Self::new(proto) }
    }

    // ---- Replies ----

    /// Writes a status, for example `OK`. Line ends in it are replaced with spaces.
    #[inline]
    pub fn simple(&mut self, text: impl AsRef<[u8]>) {
        self.line(b'+', text.as_ref());
    }

    /// Writes `+OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.raw(b"+OK\r\n");
    }

    /// Writes an error: a code, a space and the message. Line ends in it are replaced with spaces, trailing
    /// ones removed.
    pub fn error(&mut self, text: impl AsRef<[u8]>) {
        let mut text = text.as_ref();
        while let [head @ .., b'\r' | b'\n'] = text {
            text = head;
        }
        self.line(b'-', text);
    }

    /// Writes an integer.
    #[inline]
    pub fn int(&mut self, value: i64) {
        self.header(b':', value);
    }

    /// Writes a bulk string; copies it.
    #[inline]
    pub fn bulk(&mut self, value: &[u8]) {
        let room = self.buf.capacity() - self.buf.len();
        let Some((line, len)) = short_line(b'$', value.len()).filter(|_| room >= LINE_MAX + value.len() + 2)
        else {
            return self.any_bulk(value);
        };
        // SAFETY: there is capacity for a complete line (of which only `len` bytes count), the value and its
        // line end after the existing bytes; all bytes up to the new length are written. In safe code, with a
        // capacity check at each step, this takes half the instructions of an LRANGE.
        unsafe {
            let at = self.buf.as_mut_ptr().add(self.buf.len());
            at.cast::<[u8; LINE_MAX]>().write(line);
            copy(value, at.add(len));
            at.add(len + value.len()).cast::<[u8; 2]>().write(*b"\r\n");
            self.buf.set_len(self.buf.len() + len + value.len() + 2);
        }
    }

    /// Writes a bulk string of any length, reserving capacity if necessary.
    #[cold]
    fn any_bulk(&mut self, value: &[u8]) {
        self.reserve(value.len() + 2 * LINE_MAX);
        self.count(b'$', value.len());
        self.raw(value);
        self.raw(b"\r\n");
    }

    /// Writes a bulk string without copying it if it is long.
    pub fn bulk_shared(&mut self, value: &Arc<impl Shareable>) {
        self.count(b'$', value.len());
        self.raw_shared(value);
        self.raw(b"\r\n");
    }

    /// Writes an integer as a bulk string.
    #[inline]
    pub fn bulk_int(&mut self, value: i64) {
        self.bulk(itoa::Buffer::new().format(value).as_bytes());
    }

    /// Writes a null.
    #[inline]
    pub fn null(&mut self) {
        self.raw(match self.proto {
            Proto::Resp2 => b"$-1\r\n",
            Proto::Resp3 => b"_\r\n",
        });
    }

    /// Writes a null in place of an array.
    #[inline]
    pub fn null_array(&mut self) {
        self.raw(match self.proto {
            Proto::Resp2 => b"*-1\r\n",
            Proto::Resp3 => b"_\r\n",
        });
    }

    /// Begins an array; `len` replies must follow.
    #[inline]
    pub fn array(&mut self, len: usize) {
        self.count(b'*', len);
    }

    /// Begins a map; `len` pairs of replies must follow.
    #[inline]
    pub fn map(&mut self, len: usize) {
        self.aggregate(Aggregate::Map, len);
    }

    /// Begins a set; `len` replies must follow.
    #[inline]
    pub fn set(&mut self, len: usize) {
        self.aggregate(Aggregate::Set, len);
    }

    /// Begins an array of `len` pairs, each of which begins with [`pair`](Self::pair). In RESP2 the pairs are
    /// flattened into a single array.
    #[inline]
    pub fn pairs(&mut self, len: usize) {
        self.count(b'*', if self.proto == Proto::Resp2 { len * 2 } else { len });
    }

    /// Begins one of the [`pairs`](Self::pairs); two replies must follow.
    #[inline]
    pub fn pair(&mut self) {
        if self.proto == Proto::Resp3 {
            self.array(2);
        }
    }

    /// Begins a push message; `len` replies must follow, the first of which is a string with the type of the
    /// message.
    #[inline]
    pub fn push(&mut self, len: usize) {
        self.aggregate(Aggregate::Push, len);
    }

    /// Begins the attributes of the next reply; `len` pairs of replies must follow. RESP2 has no attributes:
    /// the method then writes nothing and returns false, and the caller must not write the pairs.
    #[must_use]
    pub fn attribute(&mut self, len: usize) -> bool {
        if self.proto == Proto::Resp3 {
            self.count(b'|', len);
        }
        self.proto == Proto::Resp3
    }

    /// Writes a floating-point number in its shortest representation.
    pub fn double(&mut self, value: f64) {
        self.number(value, format_double);
    }

    /// Writes a floating-point number with up to 17 decimals and no exponent.
    pub fn human_double(&mut self, value: f64) {
        self.number(value, format_human_double);
    }

    /// Writes a floating-point number, given its digits; a bulk string in RESP2.
    pub fn double_text(&mut self, digits: &[u8]) {
        match self.proto {
            Proto::Resp2 => self.bulk(digits),
            Proto::Resp3 => self.line(b',', digits),
        }
    }

    /// Writes a boolean; 1 or 0 in RESP2.
    pub fn bool(&mut self, value: bool) {
        match self.proto {
            Proto::Resp2 => self.int(value.into()),
            Proto::Resp3 => self.raw(if value { b"#t\r\n" } else { b"#f\r\n" }),
        }
    }

    /// Writes an arbitrarily large integer, given its digits; a bulk string in RESP2.
    pub fn big_number(&mut self, digits: &[u8]) {
        match self.proto {
            Proto::Resp2 => self.bulk(digits),
            Proto::Resp3 => self.line(b'(', digits),
        }
    }

    /// Writes a verbatim string with the `format` `txt` or `mkd`; a bulk string in RESP2.
    pub fn verbatim(&mut self, format: [u8; 3], text: &[u8]) {
        match self.proto {
            Proto::Resp2 => self.bulk(text),
            Proto::Resp3 => {
                self.count(b'=', text.len() + 4);
                self.raw(&format);
                self.raw(b":");
                self.raw(text);
                self.raw(b"\r\n");
            }
        }
    }

    /// Writes encoded bytes, which need not be complete replies.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        if self.reserve(bytes.len()) {
            self.buf.extend_from_slice(bytes);
        }
    }

    /// Writes encoded bytes without copying them if they are many, for example a message to many connections.
    pub fn raw_shared(&mut self, bytes: &Arc<impl Shareable>) {
        if bytes.len() < Self::SHARE_MIN {
            self.raw(bytes);
        } else {
            self.shared_left += bytes.len();
            self.shared.push_back(Shared { at: self.buf.len(), data: Arc::clone(bytes) as _ });
        }
    }

    // ---- Aggregates with deferred length ----

    /// Begins an array whose length is passed to [`set_deferred`](Self::set_deferred) later.
    ///
    /// Deferred aggregates can be nested: the last one begun must be completed first, and nothing can be sent
    /// before all are complete. Completing one moves the bytes written since, so use [`array`](Self::array)
    /// if the length is known in advance.
    pub fn deferred_array(&mut self) -> Deferred {
        self.deferred(Aggregate::Array)
    }

    /// Begins a map; see [`deferred_array`](Self::deferred_array).
    pub fn deferred_map(&mut self) -> Deferred {
        self.deferred(Aggregate::Map)
    }

    /// Begins a set; see [`deferred_array`](Self::deferred_array).
    pub fn deferred_set(&mut self) -> Deferred {
        self.deferred(Aggregate::Set)
    }

    /// Inserts the header of `deferred` before what was written since it was begun. `len` is the number of
    /// elements, or of pairs in a map.
    pub fn set_deferred(&mut self, deferred: Deferred, len: usize) {
        let Deferred { kind, mark } = deferred;
        let end = self.buf.len();
        self.aggregate(kind, len);
        let header = self.buf.len() - end;
        self.buf[mark.buf..].rotate_right(header);
        for shared in self.shared.range_mut(mark.shared.min(self.shared.len())..) {
            shared.at += header;
        }
    }

    // ---- Marks, truncation, concatenation ----

    /// The current end. Valid until the next [`advance`](Self::advance) or [`clear`](Self::clear).
    pub fn mark(&self) -> Mark {
        Mark { buf: self.buf.len(), shared: self.shared.len() }
    }

    /// The bytes written since `mark`; `None` if a shared value is among them.
    pub fn since(&self, mark: Mark) -> Option<&[u8]> {
        (self.shared.len() == mark.shared).then(|| &self.buf[mark.buf..])
    }

    /// Number of unsent bytes before `mark`.
    #[inline]
    pub fn len_before(&self, mark: Mark) -> usize {
        self.len() - self.len_since(mark)
    }

    /// Number of bytes written since `mark`.
    #[inline]
    pub fn len_since(&self, mark: Mark) -> usize {
        let own = self.buf.len() - mark.buf;
        if self.shared.len() <= mark.shared {
            return own;
        }
        own + self.shared.range(mark.shared..).map(|shared| shared.data.len()).sum::<usize>()
    }

    /// Removes everything written since `mark`.
    pub fn truncate(&mut self, mark: Mark) {
        self.buf.truncate(mark.buf);
        let kept = mark.shared.min(self.shared.len());
        self.shared_left -= self.shared.range(kept..).map(|shared| shared.data.len()).sum::<usize>();
        self.shared.truncate(kept);
    }

    /// Moves all unsent data of `other` to the end of this output. Its replies keep the protocol version in
    /// which they were written. If `other` is [cut](Self::is_cut), so is this one.
    pub fn append(&mut self, other: &mut Output) {
        if other.is_cut() {
            self.growth = Growth::Cut;
            return other.clear();
        }
        if self.is_empty() {
            let proto = self.proto;
            self.clear();
            std::mem::swap(self, other);
            other.proto = std::mem::replace(&mut self.proto, proto);
            return;
        }
        if other.shared_sent > 0 {
            // A partially sent shared value cannot be represented in our list; this is rare, so it is copied.
            let bytes = other.take_bytes();
            return self.raw(&bytes);
        }
        let base = self.buf.len();
        self.raw(&other.buf[other.sent..]);
        self.shared_left += other.shared_left;
        let sent = other.sent;
        self.shared.extend(
            other.shared.drain(..).map(|shared| Shared { at: shared.at - sent + base, data: shared.data }),
        );
        other.clear();
    }

    /// Appends the unsent data of `other` that lies between two of its marks. Shared values stay shared.
    pub fn copy_from(&mut self, other: &Output, range: std::ops::Range<Mark>) {
        let mut at = range.start.buf.max(other.sent);
        for nth in range.start.shared..range.end.shared {
            let shared = &other.shared[nth];
            self.raw(&other.buf[at..shared.at]);
            at = shared.at;
            let sent = if nth == 0 { other.shared_sent } else { 0 };
            if sent == 0 || self.is_empty() {
                self.shared_sent += sent;
                self.shared_left += shared.data.len() - sent;
                self.shared.push_back(Shared { at: self.buf.len(), data: Arc::clone(&shared.data) });
            } else {
                self.raw(&shared.data[sent..]);
            }
        }
        self.raw(&other.buf[at..range.end.buf]);
    }

    /// Inserts bytes at marks, which must be in ascending order and made since the last
    /// [`advance`](Self::advance).
    pub fn splice(&mut self, inserts: &[(Mark, impl AsRef<[u8]>)]) {
        self.splice_with(inserts, &mut Output::default());
    }

    /// [`splice`](Self::splice), which may exchange its memory for that of the empty output `spare` instead of allocating.
    pub fn splice_with(&mut self, inserts: &[(Mark, impl AsRef<[u8]>)], spare: &mut Output) {
        if inserts.first().is_none_or(|(first, _)| *first == self.mark()) {
            return inserts.iter().for_each(|(_, bytes)| self.raw(bytes.as_ref()));
        }
        let more: usize = inserts.iter().map(|(_, bytes)| bytes.as_ref().len()).sum();
        debug_assert!(spare.is_empty());
        spare.clear();
        let len = self.buf.len() + more;
        let new = if spare.buf.capacity() >= len { std::mem::take(&mut spare.buf) } else { buffer(len) };
        let mut old = std::mem::replace(&mut self.buf, new);
        let (mut done, mut shared_done, mut shift) = (0, 0, 0);
        for (mark, bytes) in inserts {
            self.raw(&old[done..mark.buf]);
            self.shared.range_mut(shared_done..mark.shared).for_each(|shared| shared.at += shift);
            self.raw(bytes.as_ref());
            (done, shared_done, shift) = (mark.buf, mark.shared, shift + bytes.as_ref().len());
        }
        self.raw(&old[done..]);
        self.shared.range_mut(shared_done..).for_each(|shared| shared.at += shift);
        old.clear();
        spare.buf = old;
    }

    /// [`splice`](Self::splice), which shares the inserts of at least `min` bytes instead of copying them.
    #[cold]
    pub fn splice_sharing(&mut self, inserts: &[(Mark, impl Shareable + Clone)], min: usize) {
        let is_long = |bytes: &[u8]| bytes.len() >= min.max(Self::SHARE_MIN);
        let short =
            inserts.iter().map(|(mark, bytes)| (*mark, &**bytes)).filter(|(_, bytes)| !is_long(bytes));
        self.splice(&Vec::from_iter(short));
        let (mut shift, mut added) = (0, 0);
        for (mark, bytes) in inserts {
            if is_long(bytes) {
                let shared = Shared { at: mark.buf + shift, data: Arc::new(bytes.clone()) };
                self.shared.insert(mark.shared + added, shared);
                self.shared_left += bytes.len();
                added += 1;
            } else {
                shift += bytes.len();
            }
        }
    }

    /// Number of unsent bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.buf.len() - self.sent + self.shared_left
    }

    /// Whether everything has been sent.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes allocated by this output, including spare capacity but not the shared values.
    pub fn memory(&self) -> usize {
        self.buf.capacity() + self.shared.capacity() * size_of::<Shared>()
    }

    /// Discards all data but keeps the memory.
    #[inline]
    pub fn clear(&mut self) {
        self.buf.clear();
        self.shared.clear();
        self.sent = 0;
        self.shared_sent = 0;
        self.shared_left = 0;
    }

    /// Frees the memory of an empty output if it is more than `most` bytes; returns whether it was.
    #[inline]
    pub fn free_above(&mut self, most: usize) -> bool {
        let frees = self.memory() > most && self.is_empty();
        if frees {
            *self = Output::new(self.proto);
        }
        frees
    }

    // ---- Sending ----

    /// All unsent bytes if they are contiguous, which is the case unless there are shared values.
    #[inline]
    pub fn contiguous(&self) -> Option<&[u8]> {
        self.shared.is_empty().then(|| &self.buf[self.sent..])
    }

    /// The unsent bytes as a sequence of non-empty slices.
    pub fn chunks(&self) -> Chunks<'_> {
        Chunks { output: self, at: self.sent, next: 0, skip: self.shared_sent }
    }

    /// The shared value in which the unsent bytes begin, if they do.
    pub fn next_shared(&self) -> Option<&Arc<dyn Shareable>> {
        self.shared.front().filter(|first| first.at == self.sent).map(|first| &first.data)
    }

    /// Number of bytes already sent of the [next shared value](Self::next_shared).
    #[inline]
    pub fn shared_sent(&self) -> usize {
        self.shared_sent
    }

    /// Fills `slices` with the next unsent data for a vectored write and returns the number of slices used.
    pub fn io_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut filled = 0;
        for (slot, chunk) in slices.iter_mut().zip(self.chunks()) {
            *slot = IoSlice::new(chunk);
            filled += 1;
        }
        filled
    }

    /// Records that the next `count` bytes were sent.
    pub fn advance(&mut self, count: usize) {
        assert!(count <= self.len(), "more bytes sent than there were");
        debug_assert_eq!(self.shared.is_empty(), self.shared_left == 0);
        if count == self.len() {
            return self.clear();
        }
        let mut left = count;
        while let Some(first) = self.shared.front() {
            let before = first.at - self.sent;
            if left < before {
                break;
            }
            left -= before;
            self.sent = first.at;
            let rest = first.data.len() - self.shared_sent;
            if left < rest {
                self.shared_sent += left;
                self.shared_left -= left;
                left = 0;
                break;
            }
            left -= rest;
            self.shared_left -= rest;
            self.shared_sent = 0;
            self.shared.pop_front();
        }
        self.sent += left;
        self.compact();
    }

    /// Removes all unsent bytes and returns them in one vector.
    pub fn take_bytes(&mut self) -> Vec<u8> {
        let bytes = if self.sent == 0 && self.shared.is_empty() {
            std::mem::take(&mut self.buf)
        } else {
            let mut bytes = buffer(self.len());
            self.chunks().for_each(|chunk| bytes.extend_from_slice(chunk));
            bytes
        };
        self.clear();
        bytes
    }

    /// Removes the sent part of the buffer once it is more than half, so that the buffer does not grow
    /// without bound if the client always lags behind.
    fn compact(&mut self) {
        const WORTHWHILE: usize = 64 * 1024;
        if self.sent >= WORTHWHILE && self.sent >= self.buf.len() / 2 {
            self.buf.drain(..self.sent);
            for shared in &mut self.shared {
                shared.at -= self.sent;
            }
            self.sent = 0;
        }
    }

    // ---- Encoding ----

    fn deferred(&mut self, kind: Aggregate) -> Deferred {
        Deferred { kind, mark: self.mark() }
    }

    #[inline]
    fn aggregate(&mut self, kind: Aggregate, len: usize) {
        match (self.proto, kind) {
            (Proto::Resp2, Aggregate::Map) => self.count(b'*', len * 2),
            (Proto::Resp2, _) | (_, Aggregate::Array) => self.count(b'*', len),
            (Proto::Resp3, Aggregate::Map) => self.count(b'%', len),
            (Proto::Resp3, Aggregate::Set) => self.count(b'~', len),
            (Proto::Resp3, Aggregate::Push) => self.count(b'>', len),
        }
    }

    #[inline]
    fn count(&mut self, kind: u8, count: usize) {
        self.header(kind, count as i64);
    }

    /// Writes a type byte, a number and a line end.
    #[inline]
    fn header(&mut self, kind: u8, number: i64) {
        match usize::try_from(number).ok().and_then(|number| short_line(kind, number)) {
            Some((line, len)) if self.buf.capacity() - self.buf.len() >= LINE_MAX => {
                // SAFETY: there is capacity for the whole line, of which only the first `len` bytes count. A
                // fixed-size store is much faster than copying five bytes.
                unsafe {
                    self.buf.as_mut_ptr().add(self.buf.len()).cast::<[u8; LINE_MAX]>().write(line);
                    self.buf.set_len(self.buf.len() + len);
                }
            }
            _ => self.long_header(kind, number),
        }
    }

    #[cold]
    fn long_header(&mut self, kind: u8, number: i64) {
        self.raw(&[kind]);
        self.raw(itoa::Buffer::new().format(number).as_bytes());
        self.raw(b"\r\n");
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        self.reserve(text.len() + 3);
        self.raw(&[kind]);
        let start = self.buf.len();
        self.raw(text);
        if memchr::memchr2(b'\r', b'\n', text).is_some() {
            for byte in &mut self.buf[start..] {
                if matches!(byte, b'\r' | b'\n') {
                    *byte = b' ';
                }
            }
        }
        self.raw(b"\r\n");
    }

    fn number(&mut self, value: f64, format: fn(f64, &mut Vec<u8>)) {
        // More than the 309 digits of the largest number, its decimals and what encloses them.
        if !self.reserve(400) {
            return;
        }
        match self.proto {
            Proto::Resp3 => {
                self.raw(b",");
                format(value, &mut self.buf);
                self.raw(b"\r\n");
            }
            Proto::Resp2 => {
                let start = self.buf.len();
                format(value, &mut self.buf);
                let len = self.buf.len() - start;
                self.count(b'$', len);
                self.buf[start..].rotate_left(len);
                self.raw(b"\r\n");
            }
        }
    }
}

/// Iterator over the slices of an [`Output`].
pub struct Chunks<'a> {
    output: &'a Output,
    /// Offset of the next byte in the buffer.
    at: usize,
    /// Index of the next shared value.
    next: usize,
    /// Number of bytes of it to skip.
    skip: usize,
}

impl<'a> Iterator for Chunks<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let output = self.output;
        let upto = match output.shared.get(self.next) {
            Some(shared) if shared.at == self.at => {
                self.next += 1;
                return Some(&shared.data[std::mem::take(&mut self.skip)..]);
            }
            Some(shared) => shared.at,
            None => output.buf.len(),
        };
        let chunk = &output.buf[std::mem::replace(&mut self.at, upto)..upto];
        (!chunk.is_empty()).then_some(chunk)
    }
}

#[cfg(test)]
mod tests;
