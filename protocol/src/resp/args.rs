//! The arguments of a request, independent of where their bytes are stored.
//!
//! There is a single representation: a byte buffer and a list of spans in it. For a request from the wire,
//! the buffer is the connection's read buffer and nothing is copied. Queued commands, script calls and tests
//! have buffers of their own ([`OwnedArgs`]). All command functions therefore take the same type, and
//! accessing an argument costs two loads.

use std::iter::FusedIterator;
use std::ops::Index;

/// The position of an argument in a byte buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Span {
    /// Offset of the first byte.
    pub start: usize,
    /// Length in bytes; may be 0.
    pub len: usize,
}

/// The arguments of a request, beginning with the command name. A view that is cheap to copy.
#[derive(Clone, Copy)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// The arguments at `spans` in `bytes`. Accessing a span that exceeds `bytes` panics, so spans must never
    /// come directly from input.
    #[inline]
    pub fn new(bytes: &'a [u8], spans: &'a [Span]) -> Self {
        Args { bytes, spans }
    }

    /// Number of arguments, including the command name.
    #[inline]
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Whether this is an empty request (`*0` or a blank line), which is ignored.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The argument at `index`. It borrows from the buffer, not from this view.
    #[inline]
    pub fn get(&self, index: usize) -> Option<&'a [u8]> {
        self.spans.get(index).map(|&span| cut(self.bytes, span))
    }

    /// The arguments from `index` on; none if there are fewer.
    #[inline]
    pub fn from(&self, index: usize) -> Args<'a> {
        Args { bytes: self.bytes, spans: self.spans.get(index..).unwrap_or(&[]) }
    }

    /// The first `count` arguments; all if there are fewer.
    #[inline]
    pub fn first(&self, count: usize) -> Args<'a> {
        Args { bytes: self.bytes, spans: self.spans.get(..count).unwrap_or(self.spans) }
    }

    /// Iterates over the arguments.
    #[inline]
    pub fn iter(&self) -> ArgsIter<'a> {
        ArgsIter { bytes: self.bytes, spans: self.spans.iter() }
    }

    /// Number of bytes from the first argument to the end of the last: the approximate size of the request on
    /// the wire.
    #[inline]
    pub fn extent(&self) -> usize {
        match (self.spans.first(), self.spans.last()) {
            (Some(first), Some(last)) => (last.start + last.len).saturating_sub(first.start),
            _ => 0,
        }
    }

    /// Appends the arguments to `out` as a request: an array of bulk strings.
    pub fn write_request(&self, out: &mut Vec<u8>) {
        let payload: usize = self.spans.iter().map(|span| span.len + 16).sum();
        out.reserve(payload + 16);
        let mut digits = itoa::Buffer::new();
        out.push(b'*');
        out.extend_from_slice(digits.format(self.len()).as_bytes());
        out.extend_from_slice(b"\r\n");
        for arg in self.iter() {
            out.push(b'$');
            out.extend_from_slice(digits.format(arg.len()).as_bytes());
            out.extend_from_slice(b"\r\n");
            out.extend_from_slice(arg);
            out.extend_from_slice(b"\r\n");
        }
    }
}

#[inline]
fn cut(bytes: &[u8], span: Span) -> &[u8] {
    &bytes[span.start..][..span.len]
}

impl Index<usize> for Args<'_> {
    type Output = [u8];

    /// The argument at `index`. Panics if there are fewer arguments; the arity check of the command prevents
    /// this.
    #[inline]
    fn index(&self, index: usize) -> &[u8] {
        cut(self.bytes, self.spans[index])
    }
}

impl std::fmt::Debug for Args<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter().map(|arg| arg.escape_ascii().to_string())).finish()
    }
}

impl PartialEq for Args<'_> {
    fn eq(&self, other: &Args<'_>) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<'a> IntoIterator for Args<'a> {
    type Item = &'a [u8];
    type IntoIter = ArgsIter<'a>;

    fn into_iter(self) -> ArgsIter<'a> {
        self.iter()
    }
}

/// Iterator over the arguments of a request.
#[derive(Clone)]
pub struct ArgsIter<'a> {
    bytes: &'a [u8],
    spans: std::slice::Iter<'a, Span>,
}

impl<'a> Iterator for ArgsIter<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        self.spans.next().map(|&span| cut(self.bytes, span))
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        self.spans.size_hint()
    }
}

impl DoubleEndedIterator for ArgsIter<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        self.spans.next_back().map(|&span| cut(self.bytes, span))
    }
}

impl ExactSizeIterator for ArgsIter<'_> {}
impl FusedIterator for ArgsIter<'_> {}

/// Arguments that own their bytes, in two allocations regardless of their number.
#[derive(Debug, Clone, Default, Eq)]
pub struct OwnedArgs {
    /// The arguments one after the other, or the whole request as it came. Only then does the first not begin at 0.
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl OwnedArgs {
    /// An empty list of arguments.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends an argument.
    #[inline]
    pub fn push(&mut self, arg: &[u8]) {
        self.spans.push(Span { start: self.bytes.len(), len: arg.len() });
        self.bytes.extend_from_slice(arg);
    }

    /// Appends an argument consisting of the bytes that `write` appends to the vector. `write` must not
    /// modify the vector in any other way.
    #[inline]
    pub fn push_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.bytes.len();
        write(&mut self.bytes);
        self.spans.push(Span { start, len: self.bytes.len().saturating_sub(start) });
    }

    /// Replaces the arguments by a copy of `args`. If they were parsed from an array of bulk strings, `request_len` may give
    /// the length of that request, which is then copied as a whole and [written](OwnedArgs::write_request) as it came.
    #[inline]
    pub fn assign(&mut self, args: Args<'_>, request_len: Option<usize>) {
        self.clear();
        let start = |len| (args.spans.last().map(|last| last.start + last.len + 2))?.checked_sub(len);
        let Some((start, len)) = request_len.and_then(start).zip(request_len) else {
            self.bytes.reserve_exact(args.spans.iter().map(|span| span.len).sum());
            self.spans.reserve_exact(args.len());
            return self.extend(args);
        };
        debug_assert_eq!(args.bytes[start], b'*', "the length is that of another request");
        self.bytes.extend_from_slice(&args.bytes[start..][..len]);
        self.spans.extend(args.spans.iter().map(|span| Span { start: span.start - start, len: span.len }));
    }

    /// Appends the arguments to `out` as a request: an array of bulk strings.
    #[inline]
    pub fn write_request(&self, out: &mut Vec<u8>) {
        match (self.spans.first(), self.spans.last()) {
            (Some(first), Some(last)) if first.start > 0 && last.start + last.len < self.bytes.len() => {
                out.extend_from_slice(&self.bytes)
            }
            _ => self.as_args().write_request(out),
        }
    }

    /// Makes room for `count` further arguments of `bytes` bytes altogether.
    pub fn reserve(&mut self, count: usize, bytes: usize) {
        self.spans.reserve(count);
        self.bytes.reserve(bytes);
    }

    /// Removes all arguments but keeps the memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// The arguments as a view, as used by command functions.
    #[inline]
    pub fn as_args(&self) -> Args<'_> {
        Args { bytes: &self.bytes, spans: &self.spans }
    }

    /// Bytes allocated on the heap, including spare capacity.
    pub fn memory(&self) -> usize {
        self.bytes.capacity() + self.spans.capacity() * size_of::<Span>()
    }
}

impl PartialEq for OwnedArgs {
    fn eq(&self, other: &OwnedArgs) -> bool {
        self.as_args() == other.as_args()
    }
}

impl<A: AsRef<[u8]>> Extend<A> for OwnedArgs {
    fn extend<I: IntoIterator<Item = A>>(&mut self, args: I) {
        for arg in args {
            self.push(arg.as_ref());
        }
    }
}

impl<A: AsRef<[u8]>> FromIterator<A> for OwnedArgs {
    fn from_iter<I: IntoIterator<Item = A>>(args: I) -> Self {
        let mut owned = OwnedArgs::new();
        owned.extend(args);
        owned
    }
}

impl From<Args<'_>> for OwnedArgs {
    /// Copies the arguments with exactly sized allocations.
    fn from(args: Args<'_>) -> Self {
        let mut owned = OwnedArgs {
            bytes: Vec::with_capacity(args.spans.iter().map(|span| span.len).sum()),
            spans: Vec::with_capacity(args.len()),
        };
        owned.extend(args);
        owned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_indexed_sliced_and_copied() {
        let owned: OwnedArgs = [&b"SET"[..], b"key", b"", b"v\r\n"].into_iter().collect();
        let args = owned.as_args();
        assert_eq!((args.len(), args.extent(), args.from(4).extent()), (4, 9, 0));
        assert_eq!((&args[0], &args[2], &args[3]), (&b"SET"[..], &b""[..], &b"v\r\n"[..]));
        assert_eq!(args.get(4), None);
        assert_eq!(args.from(1).iter().collect::<Vec<_>>(), [&b"key"[..], b"", b"v\r\n"]);
        assert_eq!(args.first(2).iter().rev().collect::<Vec<_>>(), [&b"key"[..], b"SET"]);
        assert!(args.from(4).is_empty() && args.from(9).is_empty());
        assert_eq!(args.first(9), args);
        assert_eq!(OwnedArgs::from(args.from(2)).as_args(), args.from(2));
        assert_eq!(format!("{args:?}"), r#"["SET", "key", "", "v\\r\\n"]"#);
    }

    #[test]
    fn a_copy_is_written_as_its_request_came_until_it_is_changed() {
        let wire = b"junk*2\r\n$03\r\nGET\r\n$1\r\nk\r\nmore";
        let spans = [Span { start: 13, len: 3 }, Span { start: 22, len: 1 }];
        let (args, mut owned) = (Args::new(wire, &spans), OwnedArgs::from_iter(["old"]));
        let written = |owned: &OwnedArgs| {
            let mut out = Vec::new();
            owned.write_request(&mut out);
            out
        };
        owned.assign(args, None);
        assert_eq!(written(&owned), b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n");
        owned.assign(args, Some(21));
        assert_eq!((written(&owned), &owned), (wire[4..25].to_vec(), &OwnedArgs::from(args)));
        owned.push(b"");
        assert_eq!(written(&owned), b"*3\r\n$3\r\nGET\r\n$1\r\nk\r\n$0\r\n\r\n");
    }

    #[test]
    fn writes_itself_as_a_request() {
        let mut owned = OwnedArgs::new();
        owned.push(b"GET");
        owned.push_with(|out| out.extend_from_slice(b"0123456789"));
        let mut wire = Vec::new();
        owned.as_args().write_request(&mut wire);
        assert_eq!(wire, b"*2\r\n$3\r\nGET\r\n$10\r\n0123456789\r\n");
    }
}
