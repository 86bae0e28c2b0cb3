//! Keeps the delayed flushes in a cluster's metadata.
//!
//! Each node that serves keys gets the command, and flushes its partitions when the time has come. But a node may join or
//! restart before that, and be given partitions. So those that get the command also store their schedule, and all follow it.

use crate::cluster::key::Key;
use crate::cluster::metadata::Agreed;
use crate::state::{State, unix_ms};

/// The databases in `settings` that are to be flushed, each with the Unix time in ms.
fn schedule(settings: &Agreed) -> Vec<(usize, i64)> {
    Key::DelayedFlushes
        .value_in(settings)
        .and_then(|value| postcard::from_bytes(value).ok())
        .unwrap_or_default()
}

impl State {
    /// Schedules a flush of database `db` as a client has asked, or calls one off.
    pub(crate) fn schedule_flush(&self, db: usize, at_ms: Option<i64>) {
        let before = self.memcache.flushes.lock().get(&db).copied();
        self.memcache.flush_at(db, at_ms);
        if before != at_ms && self.cluster.is_on() {
            // With the lock held, the last proposal has the last schedule.
            let flushes = self.memcache.flushes.lock();
            let value = postcard::to_vec(&Vec::from_iter(flushes.iter())).ok();
            self.cluster.propose_settings(vec![Key::DelayedFlushes.entry(value)]);
        }
    }

    /// The time of the latest delayed flush of database `db` that the cluster has agreed on, even if it is over.
    pub(crate) fn agreed_flush_ms(&self, db: usize) -> Option<i64> {
        schedule(&self.cluster.map().settings).into_iter().find(|flush| flush.0 == db).map(|(_, at_ms)| at_ms)
    }

    /// Follows what has changed in the cluster's schedule since the settings `before`. A flush whose time is over may have run.
    pub(crate) fn adopt_flushes(&self, before: Option<&Agreed>, settings: &Agreed) {
        let (earlier, present) = (before.map(schedule).unwrap_or_default(), schedule(settings));
        let (mut flushes, now_ms) = (self.memcache.flushes.lock(), unix_ms());
        flushes.retain(|db, at_ms| {
            let flush = (*db, *at_ms);
            let is_called_off = earlier.contains(&flush) && !present.contains(&flush);
            *at_ms <= now_ms || !is_called_off
        });
        let is_new = |flush: &&(usize, i64)| flush.1 > now_ms && !earlier.contains(flush);
        let valid = present.iter().filter(is_new).filter(|(db, _)| *db < self.keyspace.max_databases());
        flushes.extend(valid.copied());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_is_read() {
        let sample = include_bytes!("../../../tests/it/samples/flushes-1.record");
        let settings = Agreed::from_iter([Key::DelayedFlushes.entry(Some(sample.to_vec()))]);
        assert_eq!(schedule(&settings), [(2, 4_102_444_800_000)]);
    }
}
