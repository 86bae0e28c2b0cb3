//! The tags and the lock at the end of an entry, and what they mean for it.
//!
//! A lock keeps its key from expiring. The lock of a missing key lies in a *placeholder*: an entry that expired in
//! 1970, so that no command sees it, and that is not removed before its lock ends.

use super::{Entry, Extras, Payload};
use crate::attachment::{Attachment, Lock, Tags};
use crate::table::Keyed;

/// The expiry of a placeholder.
const LONG_AGO: Option<i64> = Some(0);

impl Entry {
    /// [`Entry::new`] with tags and a lock.
    #[inline]
    pub(crate) fn with_attachment(
        key: &[u8],
        payload: Payload<'_>,
        extras: Extras,
        attachment: Attachment,
    ) -> Self {
        if attachment.is_empty() {
            return Self::new(key, payload, extras);
        }
        let mut entry = Self::allocate(key, payload, extras, attachment.encoded_len());
        attachment.write(entry.attached_bytes_mut());
        entry
    }

    /// Whether it has tags or a lock.
    #[inline]
    pub fn is_attached(&self) -> bool {
        self.header().is_attached()
    }

    /// Its tags and its lock.
    #[inline]
    pub fn attachment(&self) -> Attachment<'_> {
        if !self.is_attached() {
            return Attachment::NONE;
        }
        let (at, len) = self.attached_place();
        // SAFETY: so many bytes lie there, and were initialised with the entry.
        let bytes = unsafe { std::slice::from_raw_parts(self.at::<u8>(at), len) };
        Attachment::split(bytes).expect("an attachment was written there")
    }

    /// Replaces its tags and its lock. In a [`Db`](crate::db::Db) only that may do so, because it indexes them.
    pub fn set_attachment(&mut self, attachment: Attachment) {
        if self.is_attached() && self.attached_place().1 == attachment.encoded_len() {
            return attachment.write(self.attached_bytes_mut());
        }
        if self.is_attached() || !attachment.is_empty() {
            let object = self.displace();
            *self = self.rebuilt(object, self.extras(), attachment);
        }
    }

    /// The offset and the length of the encoded attachment, which the entry must have.
    #[inline]
    pub(super) fn attached_place(&self) -> (usize, usize) {
        assert!(self.is_attached());
        let end = self.header().value_end(self.key().len());
        // SAFETY: the header says that the length follows the value.
        (end + 4, unsafe { self.at::<u32>(end).read_unaligned() } as usize)
    }

    fn attached_bytes_mut(&mut self) -> &mut [u8] {
        let (at, len) = self.attached_place();
        // SAFETY: as in `attachment`, and `&mut self` is exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.at_mut::<u8>(at), len) }
    }

    /// The placeholder for a `lock` on the missing `key`. A removal by one of the `tags` ends the lock.
    pub fn placeholder(key: &[u8], lock: Lock, tags: Tags) -> Entry {
        debug_assert!(lock.is_placeholder);
        let extras = Extras { expires_at: LONG_AGO, ..Extras::default() };
        Entry::with_attachment(key, Payload::Inline(b""), extras, Attachment { lock: Some(lock), tags })
    }

    /// Whether this only holds the lock of a missing key.
    #[inline]
    pub fn is_placeholder(&self) -> bool {
        self.is_attached() && self.attachment().lock.is_some_and(|lock| lock.is_placeholder)
    }

    /// Whether this is a placeholder, or has the expiry of one: a replica is sent the entry before its lock.
    #[inline]
    pub fn is_no_key(&self) -> bool {
        self.expires_at() == LONG_AGO
    }

    /// Whether `attachment`, which is of unknown origin, fits this entry: a placeholder has expired.
    pub(crate) fn may_have(&self, attachment: &Attachment) -> bool {
        attachment.lock.is_none_or(|lock| !lock.is_placeholder) || self.is_no_key()
    }

    /// Whether it must not be evicted.
    #[inline]
    pub fn is_pinned(&self) -> bool {
        self.is_attached() && self.attachment().pins()
    }

    /// Its lock, unless that has run out at `now_ms`.
    #[inline]
    pub fn lock(&self, now_ms: i64) -> Option<Lock> {
        self.attachment().lock.filter(|lock| lock.holds_at(now_ms))
    }

    /// Whether it has a lock that has not run out at `now_ms`. Such an entry is not removed for having expired.
    #[inline]
    pub fn is_locked(&self, now_ms: i64) -> bool {
        self.lock(now_ms).is_some()
    }

    /// Whether a lock keeps the value at `now_ms`, whatever its expiry.
    #[cold]
    pub(super) fn is_kept_by_lock(&self, now_ms: i64) -> bool {
        self.lock(now_ms).is_some_and(|lock| !lock.is_placeholder)
    }

    /// The Unix time in ms from which the entry may be removed: its expiry, or the end of its lock if that is later.
    #[inline]
    pub fn removable_at(&self) -> Option<i64> {
        let at_ms = self.expires_at()?;
        Some(self.attachment().lock.map_or(at_ms, |lock| at_ms.max(lock.until_ms)))
    }

    /// An entry like this one, with its tags and its lock, but with another value.
    pub fn with_value(&self, value: Payload<'_>) -> Entry {
        let mut other = Entry::with_attachment(self.key(), value, self.extras(), self.attachment());
        other.set_clock(self.clock());
        other.set_marks(self.marks());
        other
    }

    /// The entry with another lock, or none. It must not be in a database.
    pub fn with_lock(mut self, lock: Option<Lock>) -> Entry {
        if self.attachment().lock != lock {
            let tags = self.attachment().tags.owned();
            self.set_attachment(Attachment { lock, tags: tags.as_tags() });
        }
        self
    }
}
