//! WATCH of keys that other nodes serve: remembers the present version of each, which EXEC has checked there.

use crate::engine::error::PROCESS_IS_FULL;
use crate::engine::place::distributed::Distributed;
use crate::memory::{self, Grant};
use crate::routing::network;
use crate::routing::{PendingRequest, is_overdue};
use crate::state::transaction::{Answer, Ask, WatchedKey};
use crate::transaction::ask_primary;
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

/// Keys of a partition per [`Ask::Look`].
const LOOKED_AT: usize = 1000;
/// Delay before another attempt to reach a partition's primary.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl PendingRequest<'_> {
    pub(super) async fn watch(&mut self, distributed: &mut Distributed) -> Vec<u8> {
        let (worker, db, net) = (self.worker, self.request.db, network::of(self.worker));
        let watching = &self.client.watching;
        let elsewhere = watching.elsewhere.iter().map(|watched| (watched.db, &*watched.key));
        let known = watching.keys.iter().map(|(db, key)| (*db, &**key)).chain(elsewhere);
        let mut new: HashSet<Vec<u8>> =
            distributed.watching.elsewhere.iter().map(|watched| watched.key.clone()).collect();
        for (_, key) in known.filter(|(other, _)| *other == db) {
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
        for (partition, mut wanted) in wanted {
            for some in wanted.chunks_mut(LOOKED_AT) {
                let keys: Vec<Vec<u8>> = some.iter().map(|watched| watched.key.clone()).collect();
                let seen = loop {
                    let asked = Instant::now();
                    match ask_primary(&net, partition, Ask::Look { partition, db, keys: keys.clone() }).await
                    {
                        Answer::Seen(seen) if seen.len() == keys.len() => break seen,
                        // A transaction holds the partition, for as long as it needs.
                        Answer::Busy => self.until += asked.elapsed(),
                        _ if is_overdue(worker, self.until) => {
                            return self.counted_unserved(&[partition]);
                        }
                        _ => tokio::time::sleep(RETRY_DELAY).await,
                    }
                };
                for (watched, seen) in some.iter_mut().zip(seen) {
                    (watched.db, watched.seen) = (db, seen);
                }
            }
            self.client.watching.elsewhere.extend(wanted);
        }
        b"+OK\r\n".to_vec()
    }
}
