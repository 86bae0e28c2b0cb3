//! The current map, as requests read it: without a store to memory that threads share, and with few cache misses.

use crate::cluster::metadata::{Metadata, NodeId, PARTITIONS};
use parking_lot::RwLock;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The latest stamp that a map has got. A process may have several nodes.
static STAMPS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The map that this thread has last used, with its stamp.
    static LOCAL_MAP: RefCell<Option<(u64, LocalMap)>> = const { RefCell::new(None) };
}

/// The latest map of a node.
#[derive(Default)]
pub(super) struct CurrentMap {
    routes: RwLock<Arc<Routes>>,
    /// Tells it from all other maps of the process; 0 for the first, which is empty. It changes under the lock.
    stamp: AtomicU64,
}

impl CurrentMap {
    pub(super) fn shared(&self) -> Arc<Metadata> {
        Arc::clone(&self.routes.read().map)
    }

    #[inline]
    pub(super) fn local(&self) -> LocalMap {
        let stamp = self.stamp.load(Ordering::Acquire);
        let local = LOCAL_MAP.try_with(|local| match &mut *local.borrow_mut() {
            Some((known, map)) if *known == stamp => map.clone(),
            local => local.insert(self.stamped()).1.clone(),
        });
        // A thread of a program that embeds the node may read while it ends.
        local.unwrap_or_else(|_| self.stamped().1)
    }

    #[cold]
    fn stamped(&self) -> (u64, LocalMap) {
        let routes = self.routes.read();
        (self.stamp.load(Ordering::Acquire), LocalMap(Rc::new(Padded(Arc::clone(&routes)))))
    }

    pub(super) fn replace(&self, map: Arc<Metadata>) {
        let next = Arc::new(Routes::of(map));
        let mut routes = self.routes.write();
        *routes = next;
        self.stamp.store(STAMPS.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Release);
    }
}

/// A map, and its primaries in a few cache lines. In the map, each partition's nodes are an allocation of their own.
struct Routes {
    map: Arc<Metadata>,
    /// The different primaries, and the index of each partition's among them.
    primaries: Vec<Primary>,
    indexes: [u8; PARTITIONS],
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Primary {
    node: Option<NodeId>,
    serves: bool,
}

impl Routes {
    fn of(map: Arc<Metadata>) -> Routes {
        let mut primaries = Vec::new();
        let indexes = std::array::from_fn(|number| {
            let assignment = map.partitions.get(number);
            let own = assignment
                .map(|it| Primary { node: it.primary(), serves: map.is_served(it) })
                .unwrap_or_default();
            let index = primaries.iter().position(|other| *other == own).unwrap_or_else(|| {
                primaries.push(own);
                primaries.len() - 1
            });
            u8::try_from(index).expect("there are no more primaries than partitions")
        });
        Routes { map, primaries, indexes }
    }
}

impl Default for Routes {
    fn default() -> Routes {
        Routes::of(Arc::default())
    }
}

/// A map whose references are counted by one thread.
#[derive(Clone)]
pub(crate) struct LocalMap(Rc<Padded>);

/// Keeps the count of references off the cache lines of other threads.
#[repr(align(128))]
struct Padded(Arc<Routes>);

impl LocalMap {
    /// [`Metadata::primary`], but faster.
    #[inline]
    pub(crate) fn primary(&self, partition: u8) -> Option<NodeId> {
        self.route(partition).node
    }

    /// Whether another node than `me` serves `partition`.
    #[inline]
    pub(crate) fn is_elsewhere(&self, partition: u8, me: NodeId) -> bool {
        let primary = self.route(partition);
        primary.serves && primary.node != Some(me)
    }

    /// Whether `partition` has a primary that serves.
    pub(crate) fn has_server(&self, partition: u8) -> bool {
        self.route(partition).serves
    }

    /// Whether every partition has a primary that serves.
    pub(crate) fn is_all_served(&self) -> bool {
        self.0.0.primaries.iter().all(|primary| primary.serves)
    }

    #[inline]
    fn route(&self, partition: u8) -> Primary {
        let routes = &*self.0.0;
        routes.primaries[usize::from(routes.indexes[usize::from(partition)])]
    }
}

impl std::ops::Deref for LocalMap {
    type Target = Metadata;

    #[inline]
    fn deref(&self) -> &Metadata {
        &self.0.0.map
    }
}
