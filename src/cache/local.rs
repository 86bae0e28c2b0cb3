//! Reads keys of this node on the caller's thread.
//!
//! The thread does what a worker does for a GET: it runs the command through `engine::call`, with a client, a clock and
//! counters of its own, and checks the lease. It never waits; what cannot be done at once is left to a connection.

use super::Error;
use super::request::string;
use crate::engine;
use crate::engine::client::Client;
use crate::engine::clock::Clock;
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::keys::Located;
use crate::engine::table::{self, Row};
use crate::state::State;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::Waits;
use crate::state::stats::EMBEDDED_SETS;
use crate::state::sync::lock::Lock;
use crossbeam::utils::CachePadded;
use shoal_protocol::resp::{Output, OwnedArgs, Reply};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// A reader's buffers above this size are freed after use.
const MAX_IDLE_BYTES: usize = 16 * 1024;
/// How often a read is tried while its partition is locked; each attempt spins for about a microsecond.
const ATTEMPTS: usize = 8;
/// How long a read waits for replicas before it is left to a connection, which knows why they do not answer.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The reader that this thread tries first.
    static FIRST: usize = THREADS.fetch_add(1, Ordering::Relaxed);
}

/// The outcome of an attempt to read here.
pub(super) enum Local<T> {
    Done(Result<Option<T>, Error>),
    /// The key was read, but the replicas lack changes of its partition.
    Unconfirmed(Unconfirmed),
    /// Another node serves the key.
    Elsewhere,
    /// The read has to wait: for a lock, a lease, or the end of a pause.
    Busy,
}

/// A reply that may be used once replicas have acknowledged. Reading again would not do: in a cache with `stale`, only
/// one reader gets the miss.
pub(super) struct Unconfirmed {
    reply: Reply,
    waits: Waits,
}

impl Unconfirmed {
    /// The reply, if it is confirmed in time. This needs a worker's timers.
    pub(super) async fn confirmed(mut self) -> Option<Reply> {
        let acknowledged = tokio::time::timeout(CONFIRM_TIMEOUT, poll_fn(|task| self.waits.poll(task))).await;
        (acknowledged == Ok(true)).then_some(self.reply)
    }
}

/// One reader for each set of counters, created when it is first used.
pub(super) struct Readers {
    state: Arc<State>,
    readers: Box<[CachePadded<Slot>]>,
}

type Slot = Lock<Option<Box<Reader>>>;

struct Reader {
    client: Client,
    clock: Clock,
    args: OwnedArgs,
    out: Output,
    get: &'static Row,
    /// The partitions that this node serves according to the map of `map_version`. Only a hint, which saves locking the
    /// map: the command checks the partition's role.
    served: PartitionSet,
    map_version: u64,
}

impl Readers {
    pub(super) fn new(state: Arc<State>) -> Readers {
        Readers { state, readers: (0..EMBEDDED_SETS).map(|_| CachePadded::new(Lock::new(None))).collect() }
    }

    /// Reads `key` of the database `db`, and makes a value of its bytes with `decode`.
    #[inline]
    pub(super) fn read<T>(
        &self,
        db: usize,
        key: &[u8],
        decode: &impl Fn(&[u8]) -> Result<T, Error>,
    ) -> Local<T> {
        let first = FIRST.with(|first| *first);
        let mut indexes = (first..first + EMBEDDED_SETS).map(|index| index % EMBEDDED_SETS);
        let Some((index, mut slot)) =
            indexes.find_map(|index| Some((index, self.readers[index].try_lock()?)))
        else {
            return Local::Busy;
        };
        let reader = slot.get_or_insert_with(|| Reader::new(&self.state));
        let local = match reader.get(&self.state, index, db, key) {
            Attempt::Elsewhere => Local::Elsewhere,
            Attempt::Busy => Local::Busy,
            Attempt::Ran if !reader.client.conditions.waits.is_empty() => {
                let waits = std::mem::take(&mut reader.client.conditions.waits);
                Local::Unconfirmed(Unconfirmed { reply: reader.reply(), waits })
            }
            Attempt::Ran => Local::Done(match reader.out.contiguous() {
                Some([b'$', b'-', ..]) => Ok(None),
                Some([b'$', rest @ .., b'\r', b'\n']) => {
                    let line = rest.iter().position(|byte| *byte == b'\n').expect("a length ends its line");
                    decode(&rest[line + 1..]).map(Some)
                }
                _ => string(reader.reply()).and_then(|bytes| bytes.as_deref().map(decode).transpose()),
            }),
        };
        reader.out.clear();
        reader.out.free_above(MAX_IDLE_BYTES);
        local
    }
}

enum Attempt {
    /// The reply is in the reader's output, and depends on nothing but the client's `waits`.
    Ran,
    Elsewhere,
    Busy,
}

impl Reader {
    #[cold]
    fn new(state: &State) -> Box<Reader> {
        Box::new(Reader {
            client: Client::embedded(state, state.clients.detached_for_program()),
            clock: Clock::new(),
            args: OwnedArgs::new(),
            out: Output::default(),
            get: table::by_name(b"get").expect("it is in the table"),
            served: PartitionSet::default(),
            map_version: u64::MAX,
        })
    }

    /// Runs a GET, and counts it in the set of counters with this `index`.
    fn get(&mut self, state: &State, index: usize, db: usize, key: &[u8]) -> Attempt {
        if key.len() > MAX_IDLE_BYTES || state.upstreams.is_proxied(db) {
            return Attempt::Busy;
        }
        // From the caller's bytes: reading the copy in `args` would have to wait until it is stored.
        let (cluster, located) = (&state.cluster, Located::new(key));
        self.client.begin_batch(state);
        if cluster.is_on()
            && !self.is_served(state, self.client.pipeline.sharding.correct(db, key, located.partition))
        {
            return Attempt::Elsewhere;
        }
        state.keyspace.prefetch_lock(located.partition);
        let Reader { client, clock, args, out, .. } = self;
        args.clear();
        args.push(b"GET");
        args.push(key);
        let args = args.as_args();
        let prefetched = Prefetched { row: Some(self.get), key: Some(located.of_copy(&args[1])) };
        // The caller's `decode` may have panicked.
        out.clear();
        clock.sync();
        client.db = db;
        let stats = state.stats.embedded(index);
        let mut context = RequestContext { state, stats, client, out, clock, pause: None };
        let mut flows = (0..ATTEMPTS).map(|_| engine::call(&mut context, args, &prefetched));
        let flow = flows.find(|flow| *flow != Flow::Contended);
        let client = &mut self.client;
        client.request.fetches.clear();
        let is_answered = client.pipeline.forwarded.is_empty() && client.pipeline.proxied.is_none();
        if flow == Some(Flow::Next) && is_answered && client.conditions.lease.end(cluster) {
            return Attempt::Ran;
        }
        // This forgets what was to be forwarded or awaited.
        *client = Client::embedded(state, Arc::clone(&client.shared));
        Attempt::Busy
    }

    fn is_served(&mut self, state: &State, partition: u8) -> bool {
        let (cluster, version) = (&state.cluster, state.cluster.version());
        if self.map_version != version {
            self.served = (0..=u8::MAX).filter(|partition| cluster.leads(*partition)).collect();
            self.map_version = version;
        }
        self.served.contains(partition)
    }

    #[cold]
    fn reply(&mut self) -> Reply {
        let decoded = Reply::decode(&self.out.take_bytes()).ok().flatten();
        decoded.expect("a command that has run has written a reply").0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;
    use crate::config::Config;
    use crate::state::snapshots::Condition;

    #[tokio::test]
    async fn a_read_is_refused_while_the_node_loads_and_waits_for_a_locked_partition() {
        let mut config = Config::default();
        for (name, value) in [("port", "0"), ("memcached-port", "0"), ("workers", "1"), ("cache", "c db=1")] {
            config.set(name, value).unwrap();
        }
        let node = Node::start(config).unwrap();
        let (cache, state) = (node.cache("c"), node.state());
        cache.set("k", &1).await.unwrap();

        state.snapshots.set(Condition::Loading, true);
        assert!(matches!(cache.get::<u8>("k").await, Err(Error::Loading)));
        assert!(matches!(cache.set("k", &2).await, Err(Error::Loading)));
        state.snapshots.set(Condition::Loading, false);

        let held = state.keyspace.enter(state.keyspace.partition_of(1, b"k"));
        let (value, ()) = tokio::join!(biased; cache.get("k"), async { drop(held) });
        assert_eq!(value.unwrap(), Some(1));
    }
}
