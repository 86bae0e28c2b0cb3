//! A hash: fields with values.
//!
//! A small hash is one listpack of alternating names and values, searched from the front. Beyond the
//! configured number of fields or length of a text it is converted to a table ("hashtable") and never back,
//! as in Redis. A field with an expiry also requires the table, so hashes without such fields have no
//! overhead for them.
//!
//! A few fields with a long text, such as a session, would take a third more memory as a table. They stay in the
//! listpack, and are only reported and dumped as a table.
//!
//! The current time is passed in. An expired field stays until [`Hash::expire_due`] is called, so commands
//! call that first if [`Hash::next_expiry`] requires it. Where expired fields must not be removed yet, or are
//! too many, commands call [`Hash::hide_due`] instead: a hidden field still counts and is included in a dump,
//! but lookups do not find it.
//!
//! Invariant: field names are unique; a listpack has an even number of elements.

mod field;
mod fields;
#[cfg(test)]
mod tests;

use super::listpack::{self, Draft, Element, Listpack};
use crate::defrag::{Mover, Position};
use crate::journal::{Journal, Name};
use crate::table::{Keyed, LookupStage};
use field::Field;
use fields::Fields;
use std::collections::HashSet;

/// The largest listpack that is reported as a table. Lookups and changes take longer as it grows.
const MAX_PACKED_TABLE_FIELDS: usize = 64;
const MAX_PACKED_TABLE_BYTES: usize = 8 << 10;

/// Maximum size of a hash in listpack encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashLimits {
    /// `hash-max-listpack-entries`: fields.
    pub max_listpack_entries: usize,
    /// `hash-max-listpack-value`: bytes of the longest name or value.
    pub max_listpack_value: usize,
}

impl Default for HashLimits {
    fn default() -> Self {
        HashLimits { max_listpack_entries: 512, max_listpack_value: 64 }
    }
}

/// Fields with their values.
#[derive(Clone)]
pub struct Hash {
    form: Form,
}

#[derive(Clone)]
enum Form {
    Listpack(Listpack, Reported),
    Table(Box<Fields>),
}

/// The encoding that clients see.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reported {
    Listpack,
    Table,
}

impl Reported {
    /// What it is once a name or value of `len` bytes has been stored.
    fn with_text(self, len: usize, limits: HashLimits) -> Reported {
        if len > limits.max_listpack_value { Reported::Table } else { self }
    }

    /// Whether a listpack of this `size`, in fields and bytes, is kept, as far as that depends on the encoding.
    fn allows(self, size: impl FnOnce() -> (usize, usize)) -> bool {
        self == Reported::Listpack
            || matches!(size(), (..=MAX_PACKED_TABLE_FIELDS, ..=MAX_PACKED_TABLE_BYTES))
    }
}

impl Default for Hash {
    fn default() -> Self {
        Hash::new()
    }
}

impl Hash {
    /// An empty hash.
    pub fn new() -> Self {
        Hash { form: Form::Listpack(Listpack::new(), Reported::Listpack) }
    }

    /// Builds a hash from a dumped listpack of alternating names and values; `None` if it is empty, lacks a
    /// value or repeats a name.
    pub(crate) fn from_listpack(listpack: Listpack, limits: HashLimits) -> Option<Self> {
        let len = listpack.len();
        if len == 0 || len % 2 == 1 || !listpack.is_unique(1) {
            return None;
        }
        let mut hash = Hash { form: Form::Listpack(listpack, Reported::Listpack) };
        hash.expect_fields(len / 2, limits);
        Some(hash)
    }

    /// The listpack of a hash with that encoding, for a dump.
    pub(crate) fn as_listpack(&self) -> Option<&Listpack> {
        match &self.form {
            Form::Listpack(listpack, Reported::Listpack) => Some(listpack),
            _ => None,
        }
    }

    /// The listpack in which it is stored, whatever its encoding.
    pub fn packed(&self) -> Option<&Listpack> {
        let Form::Listpack(listpack, _) = &self.form else { return None };
        Some(listpack)
    }

    /// Hides exactly the fields that expire at `now_ms` (Unix time in ms) or before.
    pub fn hide_due(&mut self, now_ms: u64) {
        if let Form::Table(fields) = &mut self.form {
            fields.hide_due(now_ms);
        }
    }

    /// Whether any field is hidden.
    pub fn hides_any(&self) -> bool {
        matches!(&self.form, Form::Table(fields) if fields.hides_any())
    }

    /// Number of visible fields.
    pub fn visible_len(&self) -> usize {
        match &self.form {
            Form::Table(fields) if fields.hides_any() => fields.visible().count(),
            _ => self.len(),
        }
    }

    /// The visible fields with their values, in the order of [`Hash::iter`].
    pub fn visible(&self) -> impl Iterator<Item = (Element<'_>, Element<'_>)> {
        let (listpack, fields) = match &self.form {
            Form::Listpack(listpack, _) => (listpack.iter(), None),
            Form::Table(fields) => (listpack::Iter::default(), Some(fields)),
        };
        Pairs(listpack).chain(fields.into_iter().flat_map(|fields| fields.visible().map(elements)))
    }

    /// Number of fields, including hidden ones.
    pub fn len(&self) -> usize {
        match &self.form {
            Form::Listpack(listpack, _) => listpack.len() / 2,
            Form::Table(fields) => fields.table().len(),
        }
    }

    /// Whether there are no fields.
    pub fn is_empty(&self) -> bool {
        match &self.form {
            Form::Listpack(listpack, _) => listpack.is_empty(),
            Form::Table(fields) => fields.table().is_empty(),
        }
    }

    /// Prefetches the data of one `step` of the lookup of the field with hash `h`; returns false if the hash
    /// is small.
    pub(crate) fn approach(&self, step: LookupStage, h: u32) -> bool {
        let Form::Table(fields) = &self.form else { return false };
        fields.table().approach(step, h);
        true
    }

    /// The encoding, as reported by OBJECT ENCODING.
    pub(crate) fn encoding(&self) -> &'static str {
        match self.form {
            Form::Listpack(_, Reported::Listpack) => "listpack",
            Form::Listpack(_, Reported::Table) | Form::Table(_) => "hashtable",
        }
    }

    /// [`Hash::allocated_bytes`] without visiting the table.
    pub fn weight(&self) -> usize {
        match &self.form {
            Form::Listpack(listpack, _) => listpack.byte_len(),
            Form::Table(fields) => size_of::<Fields>() + fields.weight(),
        }
    }

    /// Allocated bytes. For a large hash this visits every segment of the table.
    pub(crate) fn allocated_bytes(&self) -> usize {
        match &self.form {
            Form::Listpack(listpack, _) => listpack.byte_len(),
            Form::Table(fields) => size_of::<Fields>() + fields.allocated_bytes(),
        }
    }

    /// The value of `field`.
    pub fn get(&self, field: &[u8]) -> Option<Element<'_>> {
        match &self.form {
            Form::Listpack(listpack, _) => Some(listpack.at(find(listpack, field)?.1)),
            Form::Table(fields) => Some(Element::Str(fields.find(field)?.value())),
        }
    }

    /// Whether the field exists.
    pub fn contains(&self, field: &[u8]) -> bool {
        match &self.form {
            Form::Listpack(listpack, _) => find(listpack, field).is_some(),
            Form::Table(fields) => fields.find(field).is_some(),
        }
    }

    /// Length of the value of `field` in bytes; 0 if the field does not exist.
    pub fn value_len(&self, field: &[u8]) -> usize {
        self.get(field).map_or(0, Element::text_len)
    }

    /// Stores a field without an expiry; returns whether it is new.
    pub fn set(&mut self, field: &[u8], value: &[u8], limits: HashLimits) -> bool {
        self.store(field, value, limits, false)
    }

    /// Stores fields without an expiry, in order; returns how many are new.
    pub fn set_all<'a>(
        &mut self,
        pairs: impl ExactSizeIterator<Item = (&'a [u8], &'a [u8])> + Clone,
        limits: HashLimits,
    ) -> usize {
        self.expect_fields(pairs.len(), limits);
        if pairs.len() > 1
            && let Form::Listpack(listpack, reported) = &self.form
            && listpack.is_empty()
            && let Some(whole) = listpack_of(pairs.clone(), *reported, limits)
        {
            self.form = whole;
            return pairs.len();
        }
        pairs.filter(|(field, value)| self.set(field, value, limits)).count()
    }

    /// Stores a field and keeps its existing expiry; returns whether the field is new.
    pub fn set_keeping_expiry(&mut self, field: &[u8], value: &[u8], limits: HashLimits) -> bool {
        self.store(field, value, limits, true)
    }

    /// Replaces the value of a field with the integer that `change` computes from it, and returns that
    /// integer. The field keeps its expiry. If `change` fails, nothing changes.
    pub fn change_int<E>(
        &mut self,
        field: &[u8],
        limits: HashLimits,
        change: impl FnOnce(Option<Element<'_>>) -> Result<i64, E>,
    ) -> Result<i64, E> {
        if let Form::Listpack(listpack, _) = &mut self.form
            && let Some((_, at)) = find(listpack, field)
        {
            let number = change(Some(listpack.at(at)))?;
            let text_len = Element::Int(number).text_len();
            if text_len <= limits.max_listpack_value && listpack.fits(text_len) {
                listpack.replace(at, number);
            } else {
                self.set_keeping_expiry(field, itoa::Buffer::new().format(number).as_bytes(), limits);
            }
            return Ok(number);
        }
        let number = change(self.get(field))?;
        self.set_keeping_expiry(field, itoa::Buffer::new().format(number).as_bytes(), limits);
        Ok(number)
    }

    /// Stores a field if it does not exist; returns whether it did.
    pub fn set_if_absent(&mut self, field: &[u8], value: &[u8], limits: HashLimits) -> bool {
        !self.contains(field) && self.store(field, value, limits, false)
    }

    /// Removes a field; returns whether it existed.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        match &mut self.form {
            Form::Listpack(listpack, _) => {
                let Some((name, _)) = find(listpack, field) else { return false };
                listpack.remove_at(name, 2);
                true
            }
            Form::Table(fields) => fields.remove(field),
        }
    }

    /// Converts to a table now if `count` fields that are about to be added would not fit into a listpack.
    pub fn expect_fields(&mut self, count: usize, limits: HashLimits) {
        if count > limits.max_listpack_entries {
            self.make_table();
        }
    }

    /// All fields with their values, including hidden ones: in insertion order for a listpack, in no
    /// particular order for a table.
    pub fn iter(&self) -> impl Iterator<Item = (Element<'_>, Element<'_>)> {
        let (listpack, fields) = match &self.form {
            Form::Listpack(listpack, _) => (listpack.iter(), None),
            Form::Table(fields) => (listpack::Iter::default(), Some(fields)),
        };
        Pairs(listpack).chain(fields.into_iter().flat_map(|fields| fields.table().iter().map(elements)))
    }

    /// Visits at least `count` fields (all of a listpack), starting at `cursor`; returns the next cursor,
    /// which is 0 at the end. A field that is present during the whole scan is visited exactly once.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(Element<'_>, Element<'_>)) -> u64 {
        match &self.form {
            Form::Listpack(listpack, _) => {
                Pairs(listpack.iter()).for_each(|(name, value)| visit(name, value));
                0
            }
            Form::Table(fields) => fields.table().scan(cursor, count, |field| {
                if fields.shows(field) {
                    let (name, value) = elements(field);
                    visit(name, value);
                }
            }),
        }
    }

    /// A uniformly random field.
    pub fn random(&self, rng: &mut fastrand::Rng) -> Option<(Element<'_>, Element<'_>)> {
        match &self.form {
            Form::Listpack(listpack, _) if listpack.is_empty() => None,
            Form::Listpack(listpack, _) => {
                let name = listpack.seek(2 * rng.usize(..listpack.len() / 2) as isize)?;
                Some((listpack.at(name), listpack.at(listpack.end_of(name))))
            }
            Form::Table(fields) => {
                let mut drawn = (0..64).filter_map(|_| fields.table().random(rng));
                let found = drawn.find(|field| fields.shows(field));
                // Nearly all fields are hidden.
                found.or_else(|| rng.choice(fields.visible().collect::<Vec<_>>())).map(elements)
            }
        }
    }

    /// Visits `count` random fields, possibly with repetitions, until `visit` wants no more; none if the hash
    /// is empty.
    pub fn random_many(
        &self,
        count: usize,
        rng: &mut fastrand::Rng,
        mut visit: impl FnMut(Element<'_>, Element<'_>) -> bool,
    ) {
        if self.is_empty() {
            return;
        }
        match &self.form {
            Form::Table(fields) if !fields.hides_any() => {
                let mut drawn = (0..count).filter_map(|_| fields.table().random(rng)).map(elements);
                while drawn.next().is_some_and(|(name, value)| visit(name, value)) {}
            }
            _ => {
                let pairs: Vec<_> = self.visible().collect();
                let mut drawn = (0..count).filter_map(|_| rng.choice(&pairs));
                while drawn.next().is_some_and(|(name, value)| visit(*name, *value)) {}
            }
        }
    }

    /// Visits `count` distinct random fields, or all if there are fewer.
    pub fn sample(
        &self,
        count: usize,
        rng: &mut fastrand::Rng,
        mut visit: impl FnMut(Element<'_>, Element<'_>),
    ) {
        let len = self.visible_len();
        if let Form::Table(fields) = &self.form
            && count < len / 3
            && !fields.hides_any()
        {
            // The address of its name identifies a field: nothing is moved during the loop.
            let mut drawn: HashSet<*const u8, ahash::RandomState> = HashSet::default();
            while drawn.len() < count
                && let Some(field) = fields.table().random(rng)
            {
                if drawn.insert(field.name().as_ptr()) {
                    let (name, value) = elements(field);
                    visit(name, value);
                }
            }
            return;
        }
        // Accept each field with probability (still wanted) / (still left).
        let mut wanted = count.min(len);
        for (left, (name, value)) in (1..=len).rev().zip(self.visible()) {
            if wanted == 0 {
                break;
            }
            if rng.usize(..left) < wanted {
                wanted -= 1;
                visit(name, value);
            }
        }
    }

    /// The expiry of `field` as Unix time in ms: `None` if the field does not exist, `Some(None)` if it does
    /// not expire.
    pub fn expiry(&self, field: &[u8]) -> Option<Option<u64>> {
        match &self.form {
            Form::Listpack(listpack, _) => find(listpack, field).map(|_| None),
            Form::Table(fields) => fields.find(field).map(Field::expiry_ms),
        }
    }

    /// The journal of a large hash.
    pub(crate) fn journal(&mut self) -> Option<&mut Journal> {
        let Form::Table(fields) = &mut self.form else { return None };
        Some(&mut fields.journal)
    }

    /// The names in one segment of a large hash: see [`Table::segment`](crate::table::Table::segment).
    pub fn names_in(&self, segment: usize) -> Option<Vec<Name>> {
        let Form::Table(fields) = &self.form else { return None };
        fields.table().keys_in(segment)
    }

    /// The names, values and expiries in a segment of a table, from the `nth` on; `None` after the last segment.
    pub(crate) fn fields_in(
        &self,
        segment: usize,
        nth: usize,
    ) -> Option<impl Iterator<Item = (&[u8], &[u8], Option<u64>)>> {
        let Form::Table(fields) = &self.form else { return None };
        let rest = fields.table().prefetched_segment(segment)?[nth..].iter();
        Some(rest.map(|field| (field.key(), field.value(), field.expiry_ms())))
    }

    /// The value and the expiry of a field of a large hash, even if it is hidden.
    pub fn stored(&self, field: &[u8]) -> Option<(&[u8], Option<u64>)> {
        let Form::Table(fields) = &self.form else { return None };
        fields.table().find(field).map(|field| (field.value(), field.expiry_ms()))
    }

    /// [`Hash::expiry`] of any field, including hidden ones.
    pub fn stored_expiry(&self, field: &[u8]) -> Option<Option<u64>> {
        match &self.form {
            Form::Listpack(listpack, _) => find(listpack, field).map(|_| None),
            Form::Table(fields) => fields.table().find(field).map(Field::expiry_ms),
        }
    }

    /// Sets the expiry of `field` (Unix time in ms) or removes it; returns false if the field does not exist.
    pub fn set_expiry(&mut self, field: &[u8], expiry_ms: Option<u64>) -> bool {
        if !self.contains(field) {
            return false;
        }
        match (&self.form, expiry_ms) {
            (Form::Listpack(..), None) => true,
            _ => self.make_table().set_expiry(field, expiry_ms),
        }
    }

    /// The earliest expiry of any field, as Unix time in ms.
    pub fn next_expiry(&self) -> Option<u64> {
        match &self.form {
            Form::Listpack(..) => None,
            Form::Table(fields) => fields.next_expiry(),
        }
    }

    /// Whether more than `count` fields, but not all, expire at `now_ms` or before.
    pub fn has_many_due(&self, now_ms: u64, count: usize) -> bool {
        match &self.form {
            Form::Listpack(..) => false,
            Form::Table(fields) => fields.has_many_due(now_ms, count) && !fields.are_all_due(now_ms),
        }
    }

    /// Whether all fields expire at `now_ms` or before.
    pub(crate) fn are_all_due(&self, now_ms: u64) -> bool {
        matches!(&self.form, Form::Table(fields) if fields.are_all_due(now_ms))
    }

    /// Removes up to `limit` fields that expire at `now_ms` or before, earliest first, and passes their names
    /// to `gone`. Returns the number removed.
    pub(crate) fn expire_due(&mut self, now_ms: u64, limit: usize, gone: impl FnMut(&[u8])) -> usize {
        match &mut self.form {
            Form::Listpack(..) => 0,
            Form::Table(fields) => fields.expire_due(now_ms, limit, gone),
        }
    }

    fn store(&mut self, field: &[u8], value: &[u8], limits: HashLimits, keep_expiry: bool) -> bool {
        if let Form::Listpack(listpack, reported) = &mut self.form
            && listpack.fits(field.len() + value.len())
        {
            *reported = reported.with_text(field.len().max(value.len()), limits);
            let bytes = || listpack.byte_len() + value.len();
            match find(listpack, field) {
                Some((_, at))
                    if reported.allows(|| (listpack.len() / 2, bytes() - (listpack.end_of(at) - at))) =>
                {
                    listpack.replace(at, value);
                    return false;
                }
                None if listpack.len() / 2 < limits.max_listpack_entries
                    && reported.allows(|| (listpack.len() / 2 + 1, bytes() + field.len())) =>
                {
                    listpack.push_back_pair(field, value);
                    return true;
                }
                _ => {}
            }
        }
        self.make_table().set(field, value, keep_expiry)
    }

    /// Converts a listpack to a table and returns the table.
    fn make_table(&mut self) -> &mut Fields {
        if let Form::Listpack(listpack, _) = &self.form {
            debug_assert!(listpack.len().is_multiple_of(2), "a name without a value");
            let (mut names, mut values) = (itoa::Buffer::new(), itoa::Buffer::new());
            let mut fields = Fields::default();
            for (name, value) in Pairs(listpack.iter()) {
                fields.set(name.as_bytes(&mut names), value.as_bytes(&mut values), false);
            }
            debug_assert_eq!(2 * fields.table().len(), listpack.len(), "a name is repeated");
            self.form = Form::Table(Box::new(fields));
        }
        match &mut self.form {
            Form::Table(fields) => fields,
            Form::Listpack(..) => unreachable!("a listpack was replaced just now"),
        }
    }

    /// See [`Object::defragment`](crate::value::Object::defragment).
    pub(crate) fn defragment(&mut self, at: &mut Position, may_merge: bool, mover: &mut Mover) -> bool {
        match &mut self.form {
            Form::Listpack(listpack, _) => {
                listpack.defragment(mover);
                true
            }
            Form::Table(fields) => {
                mover.boxed(fields);
                fields.defragment(at, may_merge, mover)
            }
        }
    }
}

/// Builds the listpack of a hash with these fields; `None` if a name is repeated or they are too large
/// for a listpack.
fn listpack_of<'a>(
    pairs: impl ExactSizeIterator<Item = (&'a [u8], &'a [u8])> + Clone,
    mut reported: Reported,
    limits: HashLimits,
) -> Option<Form> {
    let mut room = 0usize;
    for (field, value) in pairs.clone() {
        reported = reported.with_text(field.len().max(value.len()), limits);
        room = room
            .saturating_add(Draft::most_bytes(field.len()))
            .saturating_add(Draft::most_bytes(value.len()));
    }
    if room >= Listpack::MAX_BYTES / 2 || !reported.allows(|| (pairs.len(), room)) {
        return None;
    }
    let mut draft = Draft::new(room);
    for (field, value) in pairs {
        if !draft.push_pair(field, value) {
            return None;
        }
    }
    Some(Form::Listpack(draft.finish(), reported))
}

/// Iterator over the names and values of a listpack.
struct Pairs<'p>(listpack::Iter<'p>);

impl<'p> Iterator for Pairs<'p> {
    type Item = (Element<'p>, Element<'p>);

    fn next(&mut self) -> Option<Self::Item> {
        Some((self.0.next()?, self.0.next()?))
    }
}

fn elements(field: &Field) -> (Element<'_>, Element<'_>) {
    (Element::Str(field.name()), Element::Str(field.value()))
}

/// The positions of a field's name and value.
fn find(listpack: &Listpack, field: &[u8]) -> Option<(usize, usize)> {
    let name = listpack.find(field, listpack.first()?, 1)?;
    Some((name, listpack.end_of(name)))
}
