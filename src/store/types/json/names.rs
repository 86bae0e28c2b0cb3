//! Finds the members of a large object: a trie from the hashes of names to positions, which clones share.
//!
//! Positions rarely change, as a new member goes to the end and the last one fills the gap of one that is removed.

use std::sync::Arc;

/// How many bits of a hash choose among the children of a node, from the highest down.
const BITS: u32 = 4;
const MAX_BUCKET: usize = 256;

/// About the bytes that the trie takes for a member.
pub(super) const BYTES_PER_NAME: usize = 10;

/// The hash of a name, and the position of its member.
pub(super) type Entry = (u32, u32);

#[derive(Clone)]
pub(super) enum Names {
    /// Invariant: sorted.
    Bucket(Vec<Entry>),
    Fan(Box<[Arc<Names>; 1 << BITS]>),
}

fn child(hash: u32, used_bits: u32) -> usize {
    (hash << used_bits >> (u32::BITS - BITS)) as usize
}

impl Names {
    /// A trie of sorted `entries`, whose hashes agree in the first `used_bits`.
    pub(crate) fn new(mut entries: &[Entry], used_bits: u32) -> Names {
        debug_assert!(entries.is_sorted(), "buckets are searched by bisection");
        if entries.len() <= MAX_BUCKET || used_bits == u32::BITS {
            return Names::Bucket(entries.to_vec());
        }
        Names::Fan(Box::new(std::array::from_fn(|nth| {
            let own;
            (own, entries) =
                entries.split_at(entries.partition_point(|entry| child(entry.0, used_bits) == nth));
            Arc::new(Names::new(own, used_bits + BITS))
        })))
    }

    /// The positions of the members whose names have this `hash`.
    pub(crate) fn positions(&self, hash: u32) -> impl Iterator<Item = usize> {
        let (mut node, mut used_bits) = (self, 0);
        let entries = loop {
            match node {
                Names::Bucket(entries) => break &entries[entries.partition_point(|entry| entry.0 < hash)..],
                Names::Fan(children) => node = &children[child(hash, used_bits)],
            }
            used_bits += BITS;
        };
        entries.iter().take_while(move |entry| entry.0 == hash).map(|entry| entry.1 as usize)
    }

    pub(crate) fn insert(&mut self, hash: u32, position: usize) {
        let entry = (hash, position as u32);
        self.change(hash, 0, |entries| {
            entries.reserve_exact(1);
            entries.insert(entries.partition_point(|other| *other < entry), entry);
        });
    }

    pub(crate) fn remove(&mut self, hash: u32, position: usize) {
        self.change(hash, 0, |entries| {
            entries.remove(entries.binary_search(&(hash, position as u32)).expect("every member is filed"));
            entries.shrink_to_fit();
        });
    }

    fn change(&mut self, hash: u32, used_bits: u32, change: impl FnOnce(&mut Vec<Entry>)) {
        match self {
            Names::Bucket(entries) => {
                change(entries);
                if entries.len() > MAX_BUCKET {
                    *self = Names::new(entries, used_bits);
                }
            }
            Names::Fan(children) => {
                Arc::make_mut(&mut children[child(hash, used_bits)]).change(hash, used_bits + BITS, change);
            }
        }
    }
}
