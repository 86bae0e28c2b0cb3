//! Moves the allocations of values out of sparsely used pages, in small steps.
//!
//! Every type that owns memory has a `defragment` method, which offers each of its allocations to a [`Mover`]. A move
//! changes addresses only: contents, order and capacities stay, so no reader of a value notices. Large values are visited
//! in several steps, from a [`Position`]. They may change in between; a part that is missed then waits for the next pass.

use std::alloc::{Layout, alloc, dealloc};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ptr::{self, NonNull};

/// Larger allocations have pages of their own, and are never moved.
const MAX_MOVED_BYTES: usize = 64 << 10;
/// The work of a step, in visits of an allocation. That takes some ten microseconds.
const STEP_WORK: usize = 512;
/// The work of a move, and how many copied bytes make another unit.
const MOVE_WORK: usize = 8;
const BYTES_PER_WORK: usize = 256;
/// How many items of a B-tree are taken out and inserted again at once.
const TREE_RUN: usize = 256;

/// Tells whether an address lies in a page that is worth emptying. The address must be within a live allocation of the
/// global allocator, of at most [`MAX_MOVED_BYTES`].
pub(crate) type IsSparse = unsafe fn(*const u8) -> bool;

/// What a [`Mover`] has done.
#[derive(Clone, Copy, Default, Debug)]
pub struct Moves {
    /// Allocations that were moved, and those that were left.
    pub hits: u64,
    pub misses: u64,
    /// Keys of which something was moved, and the others.
    pub key_hits: u64,
    pub key_misses: u64,
    /// The size of what was moved.
    pub bytes: usize,
}

/// Moves allocations, and limits the work of a step.
pub struct Mover {
    is_sparse: IsSparse,
    work: usize,
    pub moves: Moves,
}

/// How far the visit of a value has come: the number of one of its parts, and a cursor in that.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Position {
    part: usize,
    cursor: u128,
}

impl Position {
    /// Goes on with the `nth` part unless that is done; returns whether it is. So does `visit`, which gets the cursor.
    pub(crate) fn part(&mut self, nth: usize, visit: impl FnOnce(&mut u128) -> bool) -> bool {
        if self.part <= nth && visit(&mut self.cursor) {
            *self = Position { part: nth + 1, cursor: 0 };
        }
        self.part > nth
    }

    /// How many parts are done.
    pub(crate) fn parts_done(self) -> usize {
        self.part
    }
}

/// A cursor of two indexes.
pub(crate) fn join(outer: usize, inner: usize) -> u128 {
    (outer as u128) << 64 | inner as u128
}

/// The indexes of a cursor made by [`join`].
pub(crate) fn split(cursor: u128) -> (usize, usize) {
    ((cursor >> 64) as usize, cursor as u64 as usize)
}

/// A key of a B-tree that can be kept in a cursor. The cursor 0 stands for the least key.
pub(crate) trait TreeKey: Ord + Copy {
    fn to_cursor(self) -> u128;
    fn from_cursor(cursor: u128) -> Self;
}

impl TreeKey for u64 {
    fn to_cursor(self) -> u128 {
        self.into()
    }

    fn from_cursor(cursor: u128) -> Self {
        cursor as u64
    }
}

impl TreeKey for u128 {
    fn to_cursor(self) -> u128 {
        self
    }

    fn from_cursor(cursor: u128) -> Self {
        cursor
    }
}

impl TreeKey for (u64, u32) {
    fn to_cursor(self) -> u128 {
        u128::from(self.0) << 32 | u128::from(self.1)
    }

    fn from_cursor(cursor: u128) -> Self {
        ((cursor >> 32) as u64, cursor as u32)
    }
}

impl Mover {
    /// A mover that has the work of one step to do.
    pub fn new(is_sparse: IsSparse) -> Mover {
        Mover { is_sparse, work: 0, moves: Moves::default() }
    }

    /// Begins the next step.
    pub fn renew(&mut self) {
        self.work = 0;
    }

    /// Whether the step has to end.
    pub(crate) fn is_spent(&self) -> bool {
        self.work >= STEP_WORK
    }

    /// Counts other work than visits and moves.
    pub(crate) fn spend(&mut self, work: usize) {
        self.work += work;
    }

    /// Whether an allocation of `bytes` is to be moved; it counts as moved then.
    ///
    /// # Safety
    /// Unless `bytes` is 0, `within` must point into a live allocation of the global allocator that has this size.
    pub(crate) unsafe fn wants(&mut self, within: *const u8, bytes: usize) -> bool {
        self.work += 1;
        // SAFETY: the caller's promise, and the size is checked.
        if !(1..=MAX_MOVED_BYTES).contains(&bytes) || !unsafe { (self.is_sparse)(within) } {
            self.moves.misses += 1;
            return false;
        }
        self.work += MOVE_WORK + bytes / BYTES_PER_WORK;
        self.moves.hits += 1;
        self.moves.bytes += bytes;
        true
    }

    /// Offers an allocation, and returns where its bytes are afterwards.
    ///
    /// # Safety
    /// `block` must have been allocated with `layout`. Nothing may point into it, and the caller must use the result
    /// in its place.
    #[must_use]
    pub(crate) unsafe fn block(&mut self, block: NonNull<u8>, layout: Layout) -> NonNull<u8> {
        // SAFETY: the block is live. If it is wanted, its size is not 0, and the new one is as large.
        unsafe {
            if !self.wants(block.as_ptr(), layout.size()) {
                return block;
            }
            let Some(new) = NonNull::new(alloc(layout)) else { return block };
            new.copy_from_nonoverlapping(block, layout.size());
            dealloc(block.as_ptr(), layout);
            new
        }
    }

    /// Offers a box, but not what its contents own.
    pub(crate) fn boxed<T>(&mut self, boxed: &mut Box<T>) {
        // SAFETY: a box owns an allocation of the size of its contents. It is overwritten right after it is read, and
        // nothing in between unwinds.
        unsafe {
            if self.wants(ptr::from_ref::<T>(boxed).cast(), size_of::<T>()) {
                let old = ptr::read(boxed);
                ptr::write(boxed, Box::new(*old));
            }
        }
    }

    /// Offers the buffer of a vector, but not what its items own.
    pub(crate) fn vec<T>(&mut self, items: &mut Vec<T>) {
        // SAFETY: a vector owns an allocation for its capacity.
        if unsafe { self.wants(items.as_ptr().cast(), items.capacity() * size_of::<T>()) } {
            let mut new = Vec::with_capacity(items.capacity());
            new.append(items);
            *items = new;
        }
    }

    /// Offers a boxed slice.
    pub(crate) fn slice<T>(&mut self, items: &mut Box<[T]>) {
        let mut vec = Vec::from(std::mem::take(items));
        self.vec(&mut vec);
        *items = vec.into();
    }

    /// Offers the buffer of a queue, and has `visit` offer what its items own. Returns whether it is done.
    pub(crate) fn queue<T>(
        &mut self,
        items: &mut VecDeque<T>,
        cursor: &mut u128,
        mut visit: impl FnMut(&mut T, &mut Mover),
    ) -> bool {
        if let Some(first) = items.front().filter(|_| *cursor == 0)
            // SAFETY: the items of a queue lie in one allocation for its capacity.
            && unsafe { self.wants(ptr::from_ref(first).cast(), items.capacity() * size_of::<T>()) }
        {
            let mut new = VecDeque::with_capacity(items.capacity());
            new.append(items);
            *items = new;
        }
        while let Some(item) = items.get_mut(*cursor as usize) {
            if self.is_spent() {
                return false;
            }
            visit(item, self);
            *cursor += 1;
        }
        true
    }

    /// Offers the nodes of a B-tree that is small enough for one step.
    pub(crate) fn small_map<K: Ord, V>(&mut self, map: &mut BTreeMap<K, V>) {
        if map.len() <= TREE_RUN && self.wants_nodes(map.keys(), size_of::<(K, V)>()) {
            *map = std::mem::take(map).into_iter().collect();
        }
    }

    /// Offers the nodes of a B-tree; returns whether it is done. A tree has no way to move a node, but removing a run of
    /// items frees nearly all of their nodes.
    pub(crate) fn map<K: TreeKey, V>(&mut self, map: &mut BTreeMap<K, V>, cursor: &mut u128) -> bool {
        if map.len() <= TREE_RUN {
            self.small_map(map);
            return true;
        }
        self.runs(cursor, |mover, from| {
            let run = || map.range(from..).map(|(key, _)| key);
            let next = run().nth(TREE_RUN).copied();
            if mover.wants_nodes(run().take(TREE_RUN), size_of::<(K, V)>()) {
                let taken: Vec<(K, V)> = map.extract_if(from.., |_, _| true).take(TREE_RUN).collect();
                map.extend(taken);
            }
            next
        })
    }

    /// [`Mover::map`] for a set.
    pub(crate) fn set<K: TreeKey>(&mut self, set: &mut BTreeSet<K>, cursor: &mut u128) -> bool {
        self.runs(cursor, |mover, from| {
            let next = set.range(from..).nth(TREE_RUN).copied();
            if mover.wants_nodes(set.range(from..).take(TREE_RUN), size_of::<K>()) {
                let taken: Vec<K> = set.extract_if(from.., |_| true).take(TREE_RUN).collect();
                if set.is_empty() {
                    // An emptied tree keeps its root.
                    *set = BTreeSet::new();
                }
                set.extend(taken);
            }
            next
        })
    }

    /// Calls `visit` with the first key of one run after another; it returns that of the next.
    fn runs<K: TreeKey>(
        &mut self,
        cursor: &mut u128,
        mut visit: impl FnMut(&mut Mover, K) -> Option<K>,
    ) -> bool {
        while !self.is_spent() {
            let Some(next) = visit(self, K::from_cursor(*cursor)) else { return true };
            *cursor = next.to_cursor();
        }
        false
    }

    /// Whether the nodes with these `keys` of a B-tree are to be moved.
    fn wants_nodes<'k, K: 'k>(&mut self, keys: impl Iterator<Item = &'k K>, item_bytes: usize) -> bool {
        let (mut count, mut sparse) = (0, 0);
        for key in keys {
            count += 1;
            // SAFETY: the keys of a B-tree lie in its nodes, which are allocations for eleven items.
            sparse += usize::from(unsafe { (self.is_sparse)(ptr::from_ref(key).cast()) });
        }
        // Some nodes always stay, and must not have all others moved again and again.
        let is_wanted = sparse * 4 > count;
        self.work += count;
        if is_wanted {
            self.work += count * MOVE_WORK;
            self.moves.hits += 1;
            self.moves.bytes += sparse * item_bytes;
        }
        is_wanted
    }
}

#[cfg(test)]
mod tests;
