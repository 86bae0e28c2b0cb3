//! WATCH of keys that other nodes serve: remembers the present version of each. At EXEC, those nodes compare it.

use crate::engine::error::PROCESS_IS_FULL;
use crate::engine::place::distributed::Distributed;
use crate::memory::{self, Grant};
use crate::routing::network;
use crate::routing::{PendingRequest, is_overdue};
use crate::state::transaction::{Answer, Ask, WatchedKey};
use crate::transaction::{Net, ask_primary, join_all};
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

/// Keys of a partition per [`Ask::Look`].
const KEYS_PER_LOOK: usize = 1000;
/// Delay before another attempt to reach a partition's primary.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl PendingRequest<'_> {
    pub(super) async fn watch(&mut self, distributed: &mut Distributed) -> Vec<u8> {
        let worker = self.worker;
        let db = self.request.db;
        let net = network::of(self.worker);
        let watching = &self.client.watching;
        let mut new: HashSet<Vec<u8>> =
            distributed.watching.elsewhere.iter().map(|watched| watched.key.clone()).collect();
        for (_, key) in watching.all().filter(|(other, _)| *other == db) {
            new.remove(key);
        }
        let Some(grant) = Grant::of(memory::list_growth(&watching.elsewhere, new.len())) else {
            return self.counted([&b"-"[..], PROCESS_IS_FULL.text(), b"\r\n"].concat());
        };
        self.client.watching.elsewhere.reserve(new.len());
        drop(grant);
        let mut wanted: BTreeMap<u8, Vec<WatchedKey>> = BTreeMap::new();
        for watched in std::mem::take(&mut distributed.watching.elsewhere) {
            if new.remove(&watched.key) {
                wanted.entry(worker.state.keyspace.partition_of(db, &watched.key)).or_default().push(watched);
            }
        }
        let until = self.until;
        let looks = wanted.iter_mut().map(|(partition, keys)| look(&net, *partition, db, keys, until));
        if let Some(partition) = join_all(looks).await.into_iter().find_map(Result::err) {
            return self.counted_unserved(&[partition]);
        }
        self.client.watching.elsewhere.extend(wanted.into_values().flatten());
        b"+OK\r\n".to_vec()
    }
}

/// Reads the versions of the `wanted` keys of database `db`. Fails with their `partition` if no node serves it before `until`.
async fn look(
    net: &Net,
    partition: u8,
    db: usize,
    wanted: &mut [WatchedKey],
    mut until: Instant,
) -> Result<(), u8> {
    for chunk in wanted.chunks_mut(KEYS_PER_LOOK) {
        let seen = loop {
            let keys = chunk.iter().map(|watched| watched.key.clone()).collect();
            let asked = Instant::now();
            match ask_primary(net, partition, Ask::Look { partition, db, keys }).await {
                Answer::Seen(seen) if seen.len() == chunk.len() => break seen,
                // A transaction holds one of the keys. That wait does not count against the deadline.
                Answer::Busy => until += asked.elapsed(),
                _ if is_overdue(net.worker(), until) => return Err(partition),
                _ => tokio::time::sleep(RETRY_DELAY).await,
            }
        };
        for (watched, seen) in chunk.iter_mut().zip(seen) {
            watched.db = db;
            watched.seen = seen;
        }
    }
    Ok(())
}
