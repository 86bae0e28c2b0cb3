//! Bundles: requests that share one frame and one header.
//!
//! A bundle is a frame of kind [`BUNDLE`], whose id is the length of the shared header. Its payload is that header, and then
//! each request as `id u64, length u32` (little-endian) and so many bytes. Each is answered by itself, under its id, so none
//! waits for another.
//!
//! Everything here is pure.

use super::frame::{self, BUNDLE, Frame, HEADER, TooLarge};
use bytes::{Buf, Bytes};
use shoal_base::memory::aside;
use std::ops::Range;

/// The size of what precedes each request, in bytes.
const ITEM_HEADER: usize = 12;
/// A bundle of this size takes no further requests: the peer can begin with none of them before all have arrived.
const FULL_BYTES: usize = 32 << 10;

/// The bundle at the end of a link's output, which takes further requests with its header.
#[derive(Default)]
pub(super) struct Open {
    /// Where its frame begins, and where its header ends.
    head: Option<Range<usize>>,
}

impl Open {
    /// Takes no further requests. Call this before anything else is done to the output.
    #[inline]
    pub(super) fn close(&mut self) {
        self.head = None;
    }

    /// Appends request `id`, whose bytes `fill` appends; it has less than 4 GB. `head` is its header, in two pieces.
    #[inline]
    pub(super) fn append(
        &mut self,
        out: &mut Vec<u8>,
        head: [&[u8]; 2],
        id: u64,
        fill: impl FnOnce(&mut Vec<u8>),
    ) {
        let takes = |open: &&Range<usize>| {
            let own = out[open.start + HEADER..open.end].split_at_checked(head[0].len());
            out.len() - open.start < FULL_BYTES && own == Some((head[0], head[1]))
        };
        let open = self.head.as_ref().filter(takes).map(|open| open.start);
        aside(|| {
            let start = open.unwrap_or_else(|| self.begin(out, head));
            let mut item = [0; ITEM_HEADER];
            item[..8].copy_from_slice(&id.to_le_bytes());
            out.extend_from_slice(&item);
            let at = out.len();
            fill(out);
            let end = out.len();
            out[at - 4..at].copy_from_slice(&((end - at) as u32).to_le_bytes());
            frame::set_length(out, start);
        });
    }

    /// Begins another bundle, and returns where.
    fn begin(&mut self, out: &mut Vec<u8>, head: [&[u8]; 2]) -> usize {
        let start = out.len();
        frame::append_header(out, 0, BUNDLE, (head[0].len() + head[1].len()) as u64);
        head.iter().for_each(|piece| out.extend_from_slice(piece));
        self.head = Some(start..out.len());
        start
    }
}

/// A received bundle.
pub struct Bundle {
    head: Bytes,
    rest: Bytes,
}

impl Bundle {
    /// The bundle in `frame`. Fails if a part of it announces more bytes than there are.
    pub fn new(Frame { id, mut payload, .. }: Frame) -> Result<Bundle, TooLarge> {
        let wrong = TooLarge { kind: BUNDLE, length: payload.len() };
        let head =
            payload.split_to(usize::try_from(id).ok().filter(|len| *len <= payload.len()).ok_or(wrong)?);
        let bundle = Bundle { head, rest: payload };
        let end = bundle.requests().last().map_or(0, |(_, bytes)| bytes.end);
        if end == bundle.rest.len() { Ok(bundle) } else { Err(wrong) }
    }

    /// The header that its requests share.
    pub fn head(&self) -> &[u8] {
        &self.head
    }

    /// The bytes of the requests that have not been passed.
    pub fn bytes(&self) -> &[u8] {
        &self.rest
    }

    /// The id of each of these requests, and where it lies in the [bytes](Bundle::bytes).
    pub fn requests(&self) -> impl Iterator<Item = (u64, Range<usize>)> {
        let (bytes, mut end) = (&self.rest[..], 0);
        std::iter::from_fn(move || {
            let mut item = bytes.get(end..end + ITEM_HEADER)?;
            let (id, start) = (item.get_u64_le(), end + ITEM_HEADER);
            end = start + item.get_u32_le() as usize;
            (end <= bytes.len()).then_some((id, start..end))
        })
    }

    /// Passes the requests up to the one that ends at `end` in the [bytes](Bundle::bytes).
    pub fn pass(&mut self, end: usize) {
        self.rest.advance(end);
    }

    /// Whether all requests have been passed.
    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;

    /// The id and the bytes of each request.
    type Requests = Vec<(u64, Vec<u8>)>;

    /// The header of each bundle in `wire`, with its requests.
    fn read(wire: &[u8]) -> Vec<(Vec<u8>, Requests)> {
        let mut input = BytesMut::from(wire);
        let bundles =
            std::iter::from_fn(|| frame::take(&mut input).unwrap()).map(|it| Bundle::new(it).unwrap());
        let requests = |it: &Bundle| it.requests().map(|(id, at)| (id, it.bytes()[at].to_vec())).collect();
        bundles.map(|bundle| (bundle.head().to_vec(), requests(&bundle))).collect()
    }

    #[test]
    fn requests_in_a_row_share_their_header_until_the_bundle_is_full() {
        let (mut open, mut wire, long) = (Open::default(), Vec::new(), "x".repeat(FULL_BYTES));
        let sent = [("a", "one"), ("a", ""), ("ab", "two"), ("", "three"), ("a", &long), ("a", "four")];
        for (id, (user, text)) in (1..).zip(sent) {
            open.append(&mut wire, [b"head", user.as_bytes()], id, |out| out.extend(text.bytes()));
        }
        let bundles = read(&wire);
        assert_eq!(bundles.iter().map(|(_, requests)| requests.len()).collect::<Vec<_>>(), [2, 1, 1, 1, 1]);
        let each = bundles.iter().flat_map(|(head, requests)| requests.iter().map(move |one| (head, one)));
        for ((head, request), (id, (user, text))) in each.zip((1..).zip(sent)) {
            assert_eq!((head, request), (&format!("head{user}").into_bytes(), &(id, text.into())));
        }
    }

    #[test]
    fn a_bundle_that_is_cut_inside_a_request_is_refused() {
        let (mut open, mut wire) = (Open::default(), Vec::new());
        (1..=2).for_each(|id| open.append(&mut wire, [b"head", b""], id, |out| out.extend(b"text")));
        let whole = frame::take(&mut BytesMut::from(&wire[..])).unwrap().unwrap();
        let is_taken =
            |cut: &usize| Bundle::new(Frame { payload: whole.payload.slice(..*cut), ..whole }).is_ok();
        assert_eq!((0..=whole.payload.len()).filter(is_taken).collect::<Vec<_>>(), [4, 20, 36]);
    }
}
