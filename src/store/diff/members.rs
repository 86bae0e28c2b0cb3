//! The named members of a value: those of a set, hash or sorted set, and the pending entries of a stream's groups.
//!
//! They have no order that two nodes share. So their chunks are *buckets*, among which the hash of a name chooses.
//!
//! A member that exists throughout a walk is visited at least once, as long as the value's journal is followed. If it is
//! visited twice, its bucket seems to differ.

use super::Slice;
use super::scan::Terms;
use crate::journal::Name;
use crate::types::stream::{Stream, StreamId};
use crate::value::Object;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The cost of visiting a member, in the unit of a [`Slice`].
const MEMBER_COST: usize = 128;
/// A field with a longer value gets a step of its own.
const LONG_VALUE_BYTES: usize = 4 << 10;
/// How many pending entries are visited at a time.
const PENDING_AT_ONCE: usize = 256;
/// About the memory of a name in a set, besides its bytes.
pub(super) const NAME_BYTES: usize = 40;

/// The names of members, by their group. Only streams have groups; other members are in one with the empty name.
pub type Names = BTreeMap<Name, BTreeSet<Name>>;

pub(super) struct Member<'v> {
    group: &'v [u8],
    name: &'v [u8],
    numbers: [u64; 2],
    value: &'v [u8],
}

impl<'v> Member<'v> {
    fn field(name: &'v [u8], (value, expiry_ms): (&'v [u8], Option<u64>)) -> Member<'v> {
        Member { group: &[], name, numbers: [expiry_ms.is_some().into(), expiry_ms.unwrap_or(0)], value }
    }

    /// Its bucket, and the hash of its name.
    pub(super) fn locate(&self, terms: &Terms) -> (usize, u64) {
        let seed = if self.group.is_empty() { terms.seed } else { xxh3_64_with_seed(self.group, terms.seed) };
        let hash = xxh3_64_with_seed(self.name, seed);
        (((u128::from(hash) * terms.buckets as u128) >> 64) as usize, hash)
    }

    /// The hash of all of it, given that of its name.
    pub(super) fn hash(&self, name_hash: u64) -> u64 {
        let hash = xxh3_64_with_seed(self.numbers.map(u64::to_le_bytes).as_flattened(), name_hash);
        if self.value.is_empty() { hash } else { xxh3_64_with_seed(self.value, hash) }
    }
}

/// A walk through all members.
#[derive(Default)]
pub(super) struct Walk {
    segment: usize,
    /// The fields of the last segment that have long values, and have yet to be visited.
    long_fields: Vec<Name>,
    /// In a stream: the lowest name that the next group may have, and the next id in the group of that name.
    group: Vec<u8>,
    id: StreamId,
    pub(super) is_over: bool,
}

impl Walk {
    /// Visits the next few hundred members, or one long one.
    pub(super) fn step(&mut self, object: &Object, slice: &mut Slice, mut visit: impl FnMut(Member<'_>)) {
        slice.spend(MEMBER_COST);
        let mut visit = |member: Member<'_>| {
            slice.spend(MEMBER_COST + member.name.len() + member.value.len());
            visit(member);
        };
        if let Object::Hash(hash) = object
            && let Some(name) = self.long_fields.pop()
        {
            return hash.stored(&name).into_iter().for_each(|stored| visit(Member::field(&name, stored)));
        }
        let visited = match object {
            Object::Set(set) => set.members_in(self.segment, 0).map(|members| {
                members.for_each(|name| visit(Member { group: &[], name, numbers: [0; 2], value: &[] }));
            }),
            Object::Hash(hash) => hash.fields_in(self.segment, 0).map(|fields| {
                for (name, value, expiry_ms) in fields {
                    if value.len() > LONG_VALUE_BYTES {
                        self.long_fields.push(name.into());
                    } else {
                        visit(Member::field(name, (value, expiry_ms)));
                    }
                }
            }),
            Object::ZSet(zset) => zset.members_in(self.segment).map(|members| {
                for (name, score) in members {
                    visit(Member { group: &[], name, numbers: [score.to_bits(), 0], value: &[] });
                }
            }),
            Object::Stream(stream) => self.step_in_groups(stream, visit),
            Object::List(_) | Object::Bloom(_) | Object::Json(_) => None,
        };
        self.segment += 1;
        self.is_over = visited.is_none();
    }

    fn step_in_groups(&mut self, stream: &Stream, mut visit: impl FnMut(Member<'_>)) -> Option<()> {
        let from = (Bound::Included(&self.group[..]), Bound::Unbounded);
        let (name, group) = stream.groups().range::<[u8], _>(from).next()?;
        let first = if **name == *self.group { self.id } else { StreamId::MIN };
        let mut all = group.pending().range(first..);
        for (id, pending) in all.by_ref().take(PENDING_AT_ONCE) {
            let deliveries = pending.deliveries << 1 | u64::from(pending.consumer.is_some());
            visit(Member {
                group: name,
                name: &id.name(),
                numbers: [pending.delivered_ms as u64, deliveries],
                value: pending.consumer.as_deref().unwrap_or_default(),
            });
        }
        (self.group, self.id) = match all.next() {
            Some((id, _)) => (name.to_vec(), *id),
            None => ([name, &[0][..]].concat(), StreamId::MIN),
        };
        Some(())
    }
}

/// Collects the names in some buckets.
pub(super) struct Listing {
    is_wanted: Vec<bool>,
    /// The number of buckets that are wanted.
    pub(super) wanted: usize,
    pub(super) walk: Walk,
    pub(super) names: Names,
    /// About the memory of the names.
    pub(super) bytes: usize,
}

impl Listing {
    pub(super) fn new(terms: &Terms) -> Listing {
        let is_wanted = vec![false; terms.buckets];
        Listing { is_wanted, wanted: 0, walk: Walk::default(), names: Names::new(), bytes: 0 }
    }

    pub(super) fn want(&mut self, buckets: &[u32]) {
        for bucket in buckets {
            if let Some(is_wanted @ false) = self.is_wanted.get_mut(*bucket as usize) {
                *is_wanted = true;
                self.wanted += 1;
            }
        }
    }

    /// Takes a step of its walk.
    pub(super) fn step(&mut self, object: &Object, terms: &Terms, slice: &mut Slice) {
        self.walk.step(object, slice, |member| {
            if self.is_wanted[member.locate(terms).0] {
                self.names.entry(member.group.into()).or_default().insert(member.name.into());
                self.bytes += NAME_BYTES + member.name.len();
            }
        });
    }

    /// Adds the names that the other node has found.
    pub(super) fn add(&mut self, names: Names) {
        for (group, names) in names {
            let own = self.names.entry(group).or_default();
            for name in names {
                let bytes = NAME_BYTES + name.len();
                self.bytes += if own.insert(name) { bytes } else { 0 };
            }
        }
    }
}
