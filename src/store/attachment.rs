//! What is attached to a key besides its value: its tags and its lock.
//!
//! There is one encoding. An [`Entry`](super::entry::Entry) ends with it, and effects, the undo log and snapshots
//! copy it, so it must stay readable. Numbers are little-endian.
//!
//! ```text
//! 0      0: no lock; 1: a lock; 2: the lock of a missing key
//! 1      [handle, since, until, node, client: 8 bytes each]
//! then   for each tag, in ascending order: its length (2 bytes), its bytes
//! ```

use smallvec::SmallVec;

/// Maximum length of a tag in bytes.
pub const MAX_TAG_BYTES: usize = 1024;
/// Maximum number of tags of a key, and in a query.
pub const MAX_TAGS: usize = 4096;
/// How the one tag of a session of ASP.NET's State Server begins (`command/state_server.rs`).
pub const SESSION_TAG: &str = "aspnet-session ";

const NO_LOCK: u8 = 0;
const LOCK: u8 = 1;
const PLACEHOLDER: u8 = 2;
const LOCK_BYTES: usize = 5 * 8;

/// The tags and the lock of a key.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Attachment<'a> {
    /// The lock, which may have run out.
    pub lock: Option<Lock>,
    pub tags: Tags<'a>,
}

/// An advisory lock on a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lock {
    /// The random number by which its holder is known.
    pub handle: u64,
    /// When it was taken, as Unix time in ms.
    pub since_ms: i64,
    /// When it runs out, as Unix time in ms.
    pub until_ms: i64,
    /// The node that its holder was connected to; 0 outside a cluster.
    pub node: u64,
    /// The holder's connection there.
    pub client: u64,
    /// Whether the key is missing, and its entry exists only for this lock.
    pub is_placeholder: bool,
}

impl Lock {
    /// Whether it has not run out at `now_ms`.
    pub fn holds_at(&self, now_ms: i64) -> bool {
        now_ms < self.until_ms
    }
}

impl<'a> Attachment<'a> {
    /// No tags and no lock.
    pub const NONE: Attachment<'static> = Attachment { lock: None, tags: Tags::NONE };

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.lock.is_none() && self.tags.is_empty()
    }

    /// Whether its key must not be evicted: it is locked, or a session of the State Server, whose user would be logged out.
    #[inline]
    pub(crate) fn pins(&self) -> bool {
        self.lock.is_some() || self.is_of_session()
    }

    #[inline]
    pub fn is_of_session(&self) -> bool {
        self.tags.iter().next().is_some_and(|tag| tag.starts_with(SESSION_TAG.as_bytes()))
    }

    /// Decodes bytes of unknown origin; `None` if they are no attachment.
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        Attachment::split(bytes).filter(|attachment| attachment.tags.are_valid())
    }

    /// Decodes what [`Attachment::write`] has written, without checking the tags.
    #[inline]
    pub(super) fn split(bytes: &'a [u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        if *kind == NO_LOCK {
            return Some(Attachment { lock: None, tags: Tags(rest) });
        }
        let (words, tags) = rest.split_at_checked(LOCK_BYTES).filter(|_| *kind <= PLACEHOLDER)?;
        let word = |at: usize| u64::from_le_bytes(words.as_chunks().0[at]);
        let lock = Lock {
            handle: word(0),
            since_ms: word(1) as i64,
            until_ms: word(2) as i64,
            node: word(3),
            client: word(4),
            is_placeholder: *kind == PLACEHOLDER,
        };
        Some(Attachment { lock: Some(lock), tags: Tags(tags) })
    }

    /// The length of the encoding in bytes.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        1 + self.lock.map_or(0, |_| LOCK_BYTES) + self.tags.0.len()
    }

    /// Appends the encoding to `out`.
    pub fn append_to(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + self.encoded_len(), 0);
        self.write(&mut out[start..]);
    }

    /// Writes the encoding to `out`, which has exactly its length.
    pub(super) fn write(&self, out: &mut [u8]) {
        let (head, tags) = out.split_at_mut(out.len() - self.tags.0.len());
        tags.copy_from_slice(self.tags.0);
        head[0] = self.lock.map_or(NO_LOCK, |lock| if lock.is_placeholder { PLACEHOLDER } else { LOCK });
        if let Some(Lock { handle, since_ms, until_ms, node, client, .. }) = self.lock {
            let words = [handle, since_ms as u64, until_ms as u64, node, client].map(u64::to_le_bytes);
            head[1..].copy_from_slice(words.as_flattened());
        }
    }
}

/// A set of tags, encoded.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Tags<'a>(&'a [u8]);

impl<'a> Tags<'a> {
    pub const NONE: Tags<'static> = Tags(&[]);

    #[inline]
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// The tags in ascending order.
    pub fn iter(self) -> impl Iterator<Item = &'a [u8]> + Clone {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let (len, after) = rest.split_first_chunk()?;
            let tag;
            (tag, rest) = after.split_at_checked(u16::from_le_bytes(*len).into())?;
            Some(tag)
        })
    }

    /// A copy.
    pub fn owned(self) -> OwnedTags {
        OwnedTags(SmallVec::from(self.0))
    }

    fn are_valid(self) -> bool {
        self.iter().map(|tag| 2 + tag.len()).sum::<usize>() == self.0.len()
            && self.iter().is_sorted_by(|a, b| a < b)
            && check_limits(self.iter().count(), self.iter()).is_ok()
    }
}

/// [`Tags`] with their own memory.
#[derive(Clone, Default, Debug)]
pub struct OwnedTags(SmallVec<u8, 64>);

impl OwnedTags {
    /// The set of `tags`, which may come in any order and more than once.
    pub fn new<'t>(tags: impl ExactSizeIterator<Item = &'t [u8]>) -> Result<OwnedTags, TagLimit> {
        let mut bytes = SmallVec::new();
        for tag in sorted(tags)? {
            bytes.extend_from_slice_copy(&(tag.len() as u16).to_le_bytes());
            bytes.extend_from_slice_copy(tag);
        }
        Ok(OwnedTags(bytes))
    }

    #[inline]
    pub fn as_tags(&self) -> Tags<'_> {
        Tags(&self.0)
    }
}

/// The limit that some tags exceed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TagLimit {
    /// [`MAX_TAGS`].
    Count,
    /// [`MAX_TAG_BYTES`].
    Length,
}

/// A few tags, sorted and without duplicates.
pub(super) type Sorted<'t> = SmallVec<&'t [u8], 4>;

/// Sorts `tags` and removes duplicates.
pub(super) fn sorted<'t>(tags: impl ExactSizeIterator<Item = &'t [u8]>) -> Result<Sorted<'t>, TagLimit> {
    let count = tags.len();
    let mut all: Sorted = tags.take(MAX_TAGS).collect();
    check_limits(count, all.iter().copied())?;
    all.sort_unstable();
    all.dedup();
    Ok(all)
}

fn check_limits<'t>(count: usize, mut tags: impl Iterator<Item = &'t [u8]>) -> Result<(), TagLimit> {
    if count > MAX_TAGS {
        return Err(TagLimit::Count);
    }
    if tags.any(|tag| tag.len() > MAX_TAG_BYTES) { Err(TagLimit::Length) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Logs and snapshots on disk hold these bytes.
    #[test]
    fn the_encoding_is_fixed() {
        let tags = OwnedTags::new([&b"bc"[..], b"a", b"", b"bc"].into_iter()).expect("within the limits");
        let lock = Lock { handle: 1, since_ms: 2, until_ms: 3, node: 4, client: 5, is_placeholder: false };
        let words = [1u64, 2, 3, 4, 5].map(u64::to_le_bytes);
        for (lock, head) in [
            (None, vec![0]),
            (Some(lock), [&[1], words.as_flattened()].concat()),
            (Some(Lock { is_placeholder: true, ..lock }), [&[2], words.as_flattened()].concat()),
        ] {
            let (attachment, mut bytes) = (Attachment { lock, tags: tags.as_tags() }, Vec::new());
            attachment.append_to(&mut bytes);
            assert_eq!(bytes, [&head[..], b"\0\0\x01\0a\x02\0bc"].concat());
            assert_eq!(Attachment::decode(&bytes), Some(attachment));
        }
    }

    #[test]
    fn damaged_bytes_are_refused() {
        let long = [&b"\0\x01\x04"[..], &[b'x'; 1025]].concat();
        let damaged: [&[u8]; 8] = [
            b"",
            b"\x01short",
            &[3; 41],
            b"\0\x01",
            b"\0\x02\0a",
            b"\0\x01\0b\x01\0a",
            b"\0\x01\0a\x01\0a",
            &long,
        ];
        for bytes in damaged {
            assert_eq!(Attachment::decode(bytes), None, "{}", bytes.escape_ascii());
        }
    }
}
