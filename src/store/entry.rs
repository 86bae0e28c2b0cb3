//! A key and its value in one allocation.
//!
//! ```text
//! 0      tag, flags, clock (3 bytes), key length (1), inline value length (2)
//! 8      [expiry: i64 ms] [CAS: u64] [word: an integer, a shared string, or a dictionary]
//! then   [long key length: u32] [client flags: u32] key, inline value: a string that may be compressed, or padding and an object
//! then   [length: u32, tags and lock: see `attachment.rs`]
//! ```
//!
//! Absent fields take no space: a 16-byte key with a 64-byte value and a TTL takes 96 bytes.
//! All `unsafe` code for this layout is in this file and in `entry/`; the rest of the store uses references.
//!
//! Invariant: `tag` and `flags` say exactly which fields are present, so `size()` determines the allocation.

mod attached;
mod compressed;
mod defrag;

use super::attachment::Attachment;
use super::compression::{Compressed, Dictionary, Frame};
use super::prefetch::prefetch;
use super::table::Keyed;
use super::value::Object;
use crate::long::Long;
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ptr::{self, NonNull};
use std::sync::Arc;

/// Strings up to this length are stored inline in the entry. Longer ones are shared, so that replies need not
/// copy them.
pub const INLINE_MAX: usize = 4096;

/// Strings up to this length have the encoding `embstr`, as in Redis.
pub(crate) const EMBSTR_MAX: usize = 44;

/// The size of the allocation of a shared string or a long frame, without its bytes.
const SHARED_BYTES: usize = 40;

const HEADER: usize = 8;
const EXPIRY: u8 = 1;
const CAS: u8 = 2;
/// Flag of entries whose key length is a field of its own: those with a long key, and those with an attachment. The
/// header's byte for the length then tells which.
const LONG_KEY: u8 = 4;
const ATTACHED: u8 = 1;
const CLIENT_FLAGS: u8 = 8;
/// Flag of strings that were modified in place. Redis reports their encoding as `raw`, whatever their length. A long one with
/// this flag is not compressed, as each further edit would cost as much as all its bytes.
const RAW: u8 = 16;
/// The bits of [`Mark`].
const MARKS: u8 = 32 | 64 | 128;
/// Added to an expiry that a named cache has given, and not a client: the flags have no bit left. The sum is below
/// [`EARLIEST_MS`], to which all earlier times are raised.
const DEFAULT_LIFETIME: i64 = i64::MIN;
const EARLIEST_MS: i64 = i64::MIN / 2;
/// What says the same among the bits of [`Marks`], with which it reaches replicas and files.
const DEFAULT_LIFETIME_MARK: u8 = 1;

/// Marks that memcached's meta commands keep on a value. A new value has none.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Mark {
    /// The value has been read.
    Fetched = 32,
    /// The value is stale; it is served until a new one is stored.
    Stale = 64,
    /// One client has been told to refresh the value.
    Won = 128,
}

/// A set of [`Mark`]s, and whether the key has the default lifetime of its cache.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Marks(u8);

impl Marks {
    /// The marks as a bit set.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// Converts the result of [`Marks::bits`] back; other bits are ignored.
    pub fn from_bits(bits: u8) -> Marks {
        Marks(bits & (MARKS | DEFAULT_LIFETIME_MARK))
    }

    /// What stays of them when the value changes, and the expiry does not.
    pub fn of_new_value(self) -> Marks {
        Marks(self.0 & !MARKS)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Tag {
    Inline,
    Object,
    Int,
    Shared,
    /// The word is the dictionary, and the bytes are inline.
    Compressed,
    /// The word is a [`Frame`].
    LongCompressed,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct Header {
    tag: Tag,
    flags: u8,
    clock: [u8; 3],
    key_len: u8,
    value_len: u16,
}

const _: () = assert!(size_of::<Header>() == HEADER);
const _: () = assert!(size_of::<Arc<Long>>() == 8 && align_of::<Object>() <= 8);

/// The value to store in an entry.
pub enum Payload<'a> {
    /// A string to copy into the entry.
    Inline(&'a [u8]),
    /// A string that is a canonical decimal integer.
    Int(i64),
    /// A long string.
    Shared(Arc<Long>),
    /// A compressed string.
    Compressed(Arc<Frame>),
    /// A value of any other type.
    Object(Object),
}

impl<'a> Payload<'a> {
    /// The payload for a string written by a client: an integer, inline or shared.
    #[inline]
    pub fn string(bytes: &'a [u8]) -> Self {
        if let Some(n) = integer(bytes) {
            return Payload::Int(n);
        }
        Payload::text(bytes)
    }

    /// The payload for a string that must not be stored as an integer.
    #[inline]
    pub fn text(bytes: &'a [u8]) -> Self {
        if bytes.len() <= INLINE_MAX {
            Payload::Inline(bytes)
        } else {
            Payload::Shared(super::prepared::shared(bytes))
        }
    }
}

#[inline]
fn integer(bytes: &[u8]) -> Option<i64> {
    match bytes {
        [b'0'..=b'9' | b'-', ..] if bytes.len() <= 20 => shoal_base::text::number::parse_i64(bytes),
        _ => None,
    }
}

/// Metadata of a value.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Extras {
    /// Unix time in ms at which the entry expires.
    pub expires_at: Option<i64>,
    /// The client flags that a memcached client stored with the value; 0 takes no space.
    pub client_flags: u32,
    /// The CAS version of the value; 0 until a client asks for it.
    pub cas: u64,
}

/// A borrowed view of an entry's value.
#[derive(Clone, Copy)]
pub enum ValueRef<'a> {
    /// A string stored inline.
    Inline(&'a [u8]),
    /// A string held as an integer.
    Int(i64),
    /// A long string.
    Shared(&'a Arc<Long>),
    /// A compressed string.
    Compressed(Compressed<'a>),
    /// A value of any other type.
    Object(&'a Object),
}

/// A key with its value and metadata.
pub struct Entry(NonNull<Header>);

// SAFETY: an entry owns its allocation and the `Arc` or `Object` in it, all of which are Send and Sync, and
// hands out access through `&self` and `&mut self` only.
unsafe impl Send for Entry {}
// SAFETY: as above.
unsafe impl Sync for Entry {}

const _: () = {
    const fn send_and_sync<T: Send + Sync>() {}
    send_and_sync::<Object>();
    send_and_sync::<Frame>();
};

impl Keyed for Entry {
    #[inline]
    fn key(&self) -> &[u8] {
        let header = self.header();
        let len = if header.flags & LONG_KEY != 0 {
            // SAFETY: the flag says that the length lies there.
            unsafe { self.at::<u32>(header.words_end()).read_unaligned() as usize }
        } else {
            header.key_len as usize
        };
        // SAFETY: the key lies behind the fields the header names, `len` bytes long.
        unsafe { std::slice::from_raw_parts(self.at::<u8>(header.key_at()), len) }
    }

    fn prefetch(&self) {
        Entry::prefetch(self);
    }
}

impl Header {
    #[inline]
    fn has(self, flag: u8) -> usize {
        usize::from(self.flags & flag != 0)
    }

    #[inline]
    fn is_attached(self) -> bool {
        self.flags & LONG_KEY != 0 && self.key_len == ATTACHED
    }

    #[inline]
    fn cas_at(self) -> usize {
        HEADER + 8 * self.has(EXPIRY)
    }

    #[inline]
    fn word_at(self) -> usize {
        self.cas_at() + 8 * self.has(CAS)
    }

    #[inline]
    fn words_end(self) -> usize {
        self.word_at() + 8 * usize::from(!matches!(self.tag, Tag::Inline | Tag::Object))
    }

    #[inline]
    fn client_flags_at(self) -> usize {
        self.words_end() + 4 * self.has(LONG_KEY)
    }

    #[inline]
    fn key_at(self) -> usize {
        self.client_flags_at() + 4 * self.has(CLIENT_FLAGS)
    }

    #[inline]
    fn value_end(self, key_len: usize) -> usize {
        self.key_at() + key_len + self.value_len as usize
    }

    /// An object follows the key. Like the words, it is aligned to 8.
    #[inline]
    fn object_at(self, key_len: usize) -> usize {
        (self.key_at() + key_len).next_multiple_of(8)
    }
}

impl Entry {
    /// An entry for `key` (shorter than 4 GiB) holding `payload`.
    pub fn new(key: &[u8], payload: Payload<'_>, extras: Extras) -> Self {
        Self::allocate(key, payload, extras, 0)
    }

    /// An entry that ends with so many zero bytes for an attachment.
    #[inline(always)]
    fn allocate(key: &[u8], payload: Payload<'_>, extras: Extras, attached: usize) -> Self {
        let header = Self::shape(key, &payload, extras, attached > 0);
        let end = header.value_end(key.len());
        let layout = Self::layout(if attached > 0 { end + 4 + attached } else { end });
        // SAFETY: the size is at least that of the header.
        let Some(at) = NonNull::new(unsafe { alloc(layout) }.cast::<Header>()) else {
            handle_alloc_error(layout)
        };
        let mut entry = Entry(at);
        // SAFETY: fresh memory of that size; everything written here lies within it.
        unsafe {
            at.write(header);
            if header.flags & LONG_KEY != 0 {
                entry.at_mut::<u32>(header.words_end()).write_unaligned(key.len() as u32);
            }
            ptr::copy_nonoverlapping(key.as_ptr(), entry.at_mut(header.key_at()), key.len());
            if attached > 0 {
                entry.at_mut::<u32>(end).write_unaligned(attached as u32);
                entry.at_mut::<u8>(end + 4).write_bytes(0, attached);
            }
        }
        entry.fill(header, key.len(), payload, extras);
        entry
    }

    /// Replaces the value, in the same allocation if the new layout allows it. Tags and lock stay.
    pub fn assign(&mut self, payload: Payload<'_>, extras: Extras) {
        let stays_default = extras.expires_at.is_some() && self.keeps_default_lifetime(extras);
        let old = *self.header();
        let mut header = Self::shape(self.key(), &payload, extras, old.is_attached());
        header.clock = old.clock;
        let key_len = self.key().len();
        let layout = |of: Header| Self::layout(of.value_end(key_len));
        let kept = old.key_at() == header.key_at()
            && (old.value_len == header.value_len || !old.is_attached() && layout(old) == layout(header))
            && old.flags & !(RAW | MARKS) == header.flags;
        if !kept {
            let mut new = Entry::with_attachment(self.key(), payload, extras, self.attachment());
            new.set_clock(self.clock());
            *self = new;
        } else {
            self.drop_value();
            // SAFETY: same allocation and same key position, so no bounds change; the old value was dropped and `fill`
            // writes the new one before anything reads it.
            unsafe { self.0.write(header) };
            self.fill(header, key_len, payload, extras);
        }
        if stays_default {
            self.set_default_lifetime(true);
        }
    }

    #[inline]
    fn shape(key: &[u8], payload: &Payload<'_>, extras: Extras, is_attached: bool) -> Header {
        let (tag, value_len) = match payload {
            Payload::Inline(bytes) => {
                (Tag::Inline, u16::try_from(bytes.len()).expect("inline values are short"))
            }
            Payload::Int(_) => (Tag::Int, 0),
            Payload::Shared(_) => (Tag::Shared, 0),
            Payload::Compressed(frame) if frame.size() <= INLINE_MAX => {
                (Tag::Compressed, frame.size() as u16)
            }
            Payload::Compressed(_) => (Tag::LongCompressed, 0),
            Payload::Object(_) => (Tag::Object, 0),
        };
        // The key length is stored in 32 bits.
        assert!(u32::try_from(key.len()).is_ok(), "a key of 4 GiB or more");
        let key_len = u8::try_from(key.len()).ok().filter(|_| !is_attached);
        let flag = |on: bool, flag: u8| if on { flag } else { 0 };
        let flags = flag(extras.expires_at.is_some(), EXPIRY)
            | flag(extras.cas != 0, CAS)
            | flag(key_len.is_none(), LONG_KEY)
            | flag(extras.client_flags != 0, CLIENT_FLAGS);
        let key_len = key_len.unwrap_or(flag(is_attached, ATTACHED));
        let mut header = Header { tag, flags, clock: [0; 3], key_len, value_len };
        if tag == Tag::Object {
            let end = header.object_at(key.len()) + size_of::<Object>();
            header.value_len = (end - header.key_at() - key.len()) as u16;
        }
        header
    }

    /// Writes the metadata fields named by `header`, which is already in place.
    #[inline]
    fn write_extras(&mut self, header: Header, extras: Extras) {
        // SAFETY: each field is written where `header` puts it, within the allocation; the words are aligned
        // to 8 as the allocation is.
        unsafe {
            if let Some(at_ms) = extras.expires_at {
                self.at_mut::<i64>(HEADER).write(at_ms.max(EARLIEST_MS));
            }
            if extras.cas != 0 {
                self.at_mut::<u64>(header.cas_at()).write(extras.cas);
            }
            if extras.client_flags != 0 {
                self.at_mut::<u32>(header.client_flags_at()).write_unaligned(extras.client_flags);
            }
        }
    }

    /// Writes the fields and the value described by `header`, which is already in place.
    #[inline]
    fn fill(&mut self, header: Header, key_len: usize, payload: Payload<'_>, extras: Extras) {
        self.write_extras(header, extras);
        // SAFETY: as in `write_extras`.
        unsafe {
            match payload {
                Payload::Inline(bytes) => {
                    let to = self.at_mut::<u8>(header.key_at() + key_len);
                    ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len());
                }
                Payload::Int(n) => self.at_mut::<i64>(header.word_at()).write(n),
                Payload::Shared(bytes) => self.at_mut::<Arc<Long>>(header.word_at()).write(bytes),
                Payload::Compressed(frame) => self.fill_compressed(header, key_len, frame),
                Payload::Object(object) => self.at_mut::<Object>(header.object_at(key_len)).write(object),
            }
        }
    }

    /// The value.
    #[inline]
    pub fn value(&self) -> ValueRef<'_> {
        let header = *self.header();
        // SAFETY: the tag says what lies at the word, or what follows the key.
        unsafe {
            match header.tag {
                Tag::Inline => {
                    let at = self.at::<u8>(header.key_at() + self.key().len());
                    ValueRef::Inline(std::slice::from_raw_parts(at, header.value_len as usize))
                }
                Tag::Int => ValueRef::Int(self.at::<i64>(header.word_at()).read()),
                Tag::Shared => ValueRef::Shared(&*self.at::<Arc<Long>>(header.word_at())),
                Tag::Compressed | Tag::LongCompressed => ValueRef::Compressed(self.compressed()),
                Tag::Object => ValueRef::Object(&*self.at::<Object>(header.object_at(self.key().len()))),
            }
        }
    }

    /// The object; `None` for a string. It takes less than [`Entry::value`], which has many kinds of strings to tell apart.
    #[inline]
    pub fn object(&self) -> Option<&Object> {
        let header = *self.header();
        // SAFETY: the tag says that an object lies there.
        (header.tag == Tag::Object).then(|| unsafe { &*self.at(header.object_at(self.key().len())) })
    }

    /// The object, mutable; `None` for a string.
    #[inline]
    pub fn object_mut(&mut self) -> Option<&mut Object> {
        let header = *self.header();
        // SAFETY: the tag says that an object lies there.
        (header.tag == Tag::Object).then(|| unsafe { &mut *self.at_mut(header.object_at(self.key().len())) })
    }

    /// The bytes of a long string, mutable, with capacity for `more`. Copies them first if a reply still
    /// refers to them. A compressed string becomes plain.
    pub fn shared_mut(&mut self, more: usize) -> Option<&mut Vec<u8>> {
        self.decompress();
        let header = *self.header();
        if header.tag != Tag::Shared {
            return None;
        }
        self.header_mut().flags |= RAW;
        // SAFETY: the tag says that an `Arc` lies there.
        let bytes = Arc::make_mut(unsafe { &mut *self.at_mut::<Arc<Long>>(header.word_at()) }).to_mut();
        make_room(bytes, more);
        Some(bytes)
    }

    /// The bytes of an inline string, mutable but of fixed length. A compressed string becomes plain.
    pub fn inline_mut(&mut self) -> Option<&mut [u8]> {
        self.decompress();
        let header = *self.header();
        let key_len = self.key().len();
        // SAFETY: the tag says that the value follows the key, `value_len` bytes long.
        (header.tag == Tag::Inline).then(|| unsafe {
            let at = self.at_mut::<u8>(header.key_at() + key_len);
            std::slice::from_raw_parts_mut(at, header.value_len as usize)
        })
    }

    /// Overwrites the integer of an entry that holds one; otherwise returns false.
    #[inline]
    pub fn set_int(&mut self, n: i64) -> bool {
        let header = *self.header();
        if header.tag == Tag::Int {
            // SAFETY: the tag says that an integer lies there.
            unsafe { self.at_mut::<i64>(header.word_at()).write(n) };
        }
        header.tag == Tag::Int
    }

    /// The metadata of the value.
    pub fn extras(&self) -> Extras {
        Extras { expires_at: self.expires_at(), client_flags: self.client_flags(), cas: self.cas() }
    }

    /// Unix time in ms at which the entry expires.
    #[inline]
    pub fn expires_at(&self) -> Option<i64> {
        let word = self.expiry_word()?;
        Some(if word < EARLIEST_MS { word - DEFAULT_LIFETIME } else { word })
    }

    #[inline(always)]
    fn expiry_word(&self) -> Option<i64> {
        // SAFETY: the flag says that an expiry lies there.
        (self.header().flags & EXPIRY != 0).then(|| unsafe { self.at::<i64>(HEADER).read() })
    }

    /// Whether a named cache has given it its expiry. That ends with any other expiry.
    #[inline]
    pub fn has_default_lifetime(&self) -> bool {
        matches!(self.expiry_word(), Some(..EARLIEST_MS))
    }

    /// Says whether a named cache has given it its expiry, if it has one that a cache could give.
    pub fn set_default_lifetime(&mut self, is_default: bool) {
        if let Some(at_ms) = self.expires_at().filter(|at_ms| (0..-EARLIEST_MS).contains(at_ms)) {
            let word = if is_default { at_ms + DEFAULT_LIFETIME } else { at_ms };
            // SAFETY: an expiry has just been read from there.
            unsafe { self.at_mut::<i64>(HEADER).write(word) };
        }
    }

    #[inline]
    fn keeps_default_lifetime(&self, new: Extras) -> bool {
        self.has_default_lifetime() && self.expires_at() == new.expires_at
    }

    /// Whether the entry has expired at `now_ms`. A locked value has not, and a placeholder has at any time.
    #[inline]
    pub fn is_expired(&self, now_ms: i64) -> bool {
        self.expires_at().is_some_and(|at_ms| at_ms <= now_ms || self.is_no_key())
            && !self.is_kept_by_lock(now_ms)
    }

    /// The earliest Unix time in ms at which a part of the value expires; see [`Object::field_expiry`].
    pub fn field_expiry(&self) -> Option<i64> {
        self.object()?.field_expiry()
    }

    /// The earliest Unix time in ms at which the entry or a part of its value expires.
    pub(crate) fn next_expiry(&self) -> Option<i64> {
        self.removable_at().into_iter().chain(self.field_expiry()).min()
    }

    /// The client flags stored by a memcached client.
    pub fn client_flags(&self) -> u32 {
        let header = self.header();
        if header.flags & CLIENT_FLAGS == 0 {
            return 0;
        }
        // SAFETY: the flag says that the number lies there.
        unsafe { self.at::<u32>(header.client_flags_at()).read_unaligned() }
    }

    /// The CAS version of the value; 0 if no client has asked for it.
    pub fn cas(&self) -> u64 {
        let header = self.header();
        // SAFETY: the flag says that the number lies there.
        if header.flags & CAS == 0 { 0 } else { unsafe { self.at::<u64>(header.cas_at()).read() } }
    }

    /// Sets the metadata. Only [`Db`](super::db::Db) may change the expiry, because it indexes expiries.
    pub fn set_extras(&mut self, extras: Extras) {
        let header = *self.header();
        let same_shape = extras.expires_at.is_some() == (header.flags & EXPIRY != 0)
            && (extras.cas != 0) == (header.flags & CAS != 0)
            && (extras.client_flags != 0) == (header.flags & CLIENT_FLAGS != 0);
        if same_shape {
            let stays_default = self.keeps_default_lifetime(extras);
            self.write_extras(header, extras);
            return self.set_default_lifetime(stays_default);
        }
        let object = self.displace();
        *self = self.rebuilt(object, extras, self.attachment());
    }

    /// This entry with other metadata. `object` is its value if that was displaced.
    fn rebuilt(&self, object: Option<Object>, extras: Extras, attachment: Attachment) -> Entry {
        self.in_form(object.map_or_else(|| self.copy_of_value(), Payload::Object), extras, attachment)
    }

    /// The same with a `payload` that stands for its value.
    fn in_form(&self, payload: Payload<'_>, extras: Extras, attachment: Attachment) -> Entry {
        let mut new = Entry::with_attachment(self.key(), payload, extras, attachment);
        new.set_clock(self.clock());
        new.header_mut().flags |= self.header().flags & (RAW | MARKS);
        new.set_default_lifetime(self.keeps_default_lifetime(extras));
        new
    }

    fn copy_of_value(&self) -> Payload<'_> {
        match self.value() {
            ValueRef::Inline(bytes) => Payload::Inline(bytes),
            ValueRef::Int(n) => Payload::Int(n),
            ValueRef::Shared(bytes) => Payload::Shared(Arc::clone(bytes)),
            ValueRef::Compressed(_) => Payload::Compressed(self.frame()),
            ValueRef::Object(object) => Payload::Object(object.clone()),
        }
    }

    /// Clears the CAS version after the value has changed.
    pub(super) fn drop_cas(&mut self) {
        if self.header().flags & CAS != 0 {
            self.set_extras(Extras { cas: 0, ..self.extras() });
        }
    }

    /// Moves the object out and leaves a string of as many bytes in its place.
    fn take_object(&mut self) -> Object {
        let (header, key_len) = (*self.header(), self.key().len());
        assert!(header.tag == Tag::Object, "only an object can be taken");
        // SAFETY: the tag says that an object lies there; the tag is changed before anyone can read it again.
        let object = unsafe { self.at::<Object>(header.object_at(key_len)).read() };
        self.header_mut().tag = Tag::Inline;
        // SAFETY: these are the bytes of the value. Those of a string must be initialised, which padding is not.
        unsafe { self.at_mut::<u8>(header.key_at() + key_len).write_bytes(0, header.value_len.into()) };
        object
    }

    /// Takes the object out of an entry whose value is replaced next; `None` for a string.
    #[inline]
    pub(super) fn displace(&mut self) -> Option<Object> {
        (self.header().tag == Tag::Object).then(|| self.take_object())
    }

    /// Consumes the entry and returns its object; `None` for a string.
    pub fn into_object(mut self) -> Option<Object> {
        (self.header().tag == Tag::Object).then(|| self.take_object())
    }

    /// Whether the value has this mark.
    #[inline]
    pub fn is_marked(&self, mark: Mark) -> bool {
        self.header().flags & mark as u8 != 0
    }

    /// Sets or clears a mark.
    #[inline]
    pub fn mark(&mut self, mark: Mark, on: bool) {
        if self.is_marked(mark) != on {
            self.header_mut().flags ^= mark as u8;
        }
    }

    /// All marks of the value.
    pub fn marks(&self) -> Marks {
        Marks(
            self.header().flags & MARKS | if self.has_default_lifetime() { DEFAULT_LIFETIME_MARK } else { 0 },
        )
    }

    /// Replaces all marks.
    pub fn set_marks(&mut self, marks: Marks) {
        let header = self.header_mut();
        header.flags = header.flags & !MARKS | marks.0 & MARKS;
        self.set_default_lifetime(marks.0 & DEFAULT_LIFETIME_MARK != 0);
    }

    /// Marks a string as modified in place, which makes its encoding `raw`.
    pub fn set_raw(&mut self) {
        // A long string is `raw` anyway, and gets the flag only at its first edit.
        if !self.is_long_string() {
            self.header_mut().flags |= RAW;
        }
    }

    /// The type name, as in Redis.
    pub fn type_name(&self) -> &'static str {
        match self.value() {
            ValueRef::Object(object) => object.type_name(),
            ValueRef::Inline(_) | ValueRef::Int(_) | ValueRef::Shared(_) | ValueRef::Compressed(_) => {
                "string"
            }
        }
    }

    /// The encoding name, as in Redis.
    pub fn encoding(&self) -> &'static str {
        match self.value() {
            ValueRef::Int(_) => "int",
            ValueRef::Inline(bytes) if bytes.len() <= EMBSTR_MAX && self.header().flags & RAW == 0 => {
                "embstr"
            }
            ValueRef::Inline(_) | ValueRef::Shared(_) | ValueRef::Compressed(_) => "raw",
            ValueRef::Object(object) => object.encoding(),
        }
    }

    /// Prefetches the entry's header: its access history and expiry.
    #[inline]
    pub fn prefetch_head(&self) {
        prefetch(self.at(0));
    }

    /// Prefetches the entire entry if it is small, otherwise its beginning.
    #[inline]
    pub(crate) fn prefetch(&self) {
        self.prefetch_head();
        prefetch(self.at(64));
    }

    /// Prefetches the byte at `offset` of a string.
    pub fn prefetch_byte(&self, offset: usize) {
        match self.value() {
            ValueRef::Inline(bytes) => prefetch(bytes.as_ptr().wrapping_add(offset)),
            ValueRef::Shared(bytes) => prefetch(bytes.as_ptr().wrapping_add(offset)),
            ValueRef::Int(_) | ValueRef::Compressed(_) | ValueRef::Object(_) => {}
        }
    }

    /// The 24 bits of access history that the eviction policy keeps.
    #[inline]
    pub fn clock(&self) -> u32 {
        let [a, b, c] = self.header().clock;
        u32::from_le_bytes([a, b, c, 0])
    }

    /// Sets the access history; only the low 24 bits are kept.
    #[inline]
    pub fn set_clock(&mut self, clock: u32) {
        let [a, b, c, _] = clock.to_le_bytes();
        self.header_mut().clock = [a, b, c];
    }

    /// Copies the entry under another key, with its tags and its lock.
    pub fn copy_as(&self, key: &[u8]) -> Entry {
        self.copy_with(key, None)
    }

    /// [`Entry::copy_as`] for a caller that may have a copy of the `object`.
    pub fn copy_with(&self, key: &[u8], object: Option<Object>) -> Entry {
        let extras = Extras { cas: 0, ..self.extras() };
        let payload = object.map_or_else(|| self.copy_of_value(), Payload::Object);
        let mut copy = Entry::with_attachment(key, payload, extras, self.attachment());
        copy.header_mut().flags |= self.header().flags & RAW;
        copy.set_clock(self.clock());
        copy.set_default_lifetime(self.has_default_lifetime());
        copy
    }

    /// Moves the entry to another key. An object is moved, not copied.
    pub fn renamed(mut self, key: &[u8]) -> Entry {
        if self.header().tag != Tag::Object {
            return self.copy_as(key);
        }
        let (extras, clock) = (self.extras(), self.clock());
        let payload = Payload::Object(self.take_object());
        let mut entry = Entry::with_attachment(key, payload, extras, self.attachment());
        entry.set_clock(clock);
        entry.set_default_lifetime(self.has_default_lifetime());
        entry
    }

    /// Where the entry lies in memory.
    pub fn address(&self) -> usize {
        self.0.addr().get()
    }

    /// Size of the entry's allocation in bytes, without shared strings and the contents of objects.
    pub(crate) fn size(&self) -> usize {
        if self.is_attached() {
            let (at, len) = self.attached_place();
            return at + len;
        }
        self.header().value_end(self.key().len())
    }

    /// Size in bytes of the entry and everything it owns.
    pub fn memory_bytes(&self) -> usize {
        self.size()
            + match self.value() {
                ValueRef::Shared(bytes) => bytes.capacity() + SHARED_BYTES,
                ValueRef::Compressed(text) if text.bytes.len() > INLINE_MAX => {
                    text.bytes.len() + SHARED_BYTES
                }
                ValueRef::Object(object) => object.memory_bytes() - size_of::<Object>(),
                ValueRef::Inline(_) | ValueRef::Int(_) | ValueRef::Compressed(_) => 0,
            }
    }

    /// The memory that the entry takes from the allocator, in bytes; see [`Object::weight`].
    #[inline]
    pub fn weight(&self) -> usize {
        let taken = shoal_base::memory::taken;
        taken(self.size())
            + match self.value() {
                ValueRef::Shared(bytes) => taken(bytes.capacity()) + taken(SHARED_BYTES),
                ValueRef::Compressed(text) if text.bytes.len() > INLINE_MAX => {
                    taken(text.bytes.len()) + taken(SHARED_BYTES)
                }
                ValueRef::Object(object) => object.weight(),
                ValueRef::Inline(_) | ValueRef::Int(_) | ValueRef::Compressed(_) => 0,
            }
    }

    #[inline]
    fn header(&self) -> &Header {
        // SAFETY: the allocation begins with a header for as long as the entry lives.
        unsafe { self.0.as_ref() }
    }

    #[inline]
    fn header_mut(&mut self) -> &mut Header {
        // SAFETY: as in `header`, and `&mut self` is exclusive.
        unsafe { self.0.as_mut() }
    }

    #[inline]
    fn at<T>(&self, offset: usize) -> *const T {
        self.0.as_ptr().cast::<u8>().cast_const().wrapping_add(offset).cast()
    }

    #[inline]
    fn at_mut<T>(&mut self, offset: usize) -> *mut T {
        self.0.as_ptr().cast::<u8>().wrapping_add(offset).cast()
    }

    /// All that the allocator hands out for `size` bytes, so that a value can grow into it.
    fn layout(size: usize) -> Layout {
        Layout::from_size_align(shoal_base::memory::taken(size), 8)
            .expect("an entry is smaller than the address space")
    }

    #[inline]
    fn drop_value(&mut self) {
        let header = *self.header();
        // SAFETY: the tag says what the value is; the caller overwrites or frees it next.
        unsafe {
            match header.tag {
                Tag::Inline | Tag::Int => {}
                Tag::Shared => ptr::drop_in_place(self.at_mut::<Arc<Long>>(header.word_at())),
                Tag::Compressed => ptr::drop_in_place(self.at_mut::<Arc<Dictionary>>(header.word_at())),
                Tag::LongCompressed => ptr::drop_in_place(self.at_mut::<Arc<Frame>>(header.word_at())),
                Tag::Object => ptr::drop_in_place(self.at_mut::<Object>(header.object_at(self.key().len()))),
            }
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let layout = Self::layout(self.size());
        self.drop_value();
        // SAFETY: allocated with this layout, as the invariant says, and never used again.
        unsafe { dealloc(self.0.as_ptr().cast(), layout) };
    }
}

/// Maximum spare capacity of a large string in bytes, as in Redis.
const MAX_SPARE_BYTES: usize = 1 << 20;

/// Reserves `more` bytes without doubling a large vector, as `Vec` would.
fn make_room(bytes: &mut Vec<u8>, more: usize) {
    let len = bytes.len() + more;
    if len > bytes.capacity() && len >= MAX_SPARE_BYTES {
        bytes.reserve_exact(more + MAX_SPARE_BYTES);
    }
}

#[cfg(test)]
mod tests;
