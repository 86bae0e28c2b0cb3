//! Keeps the ages of unused keys from wrapping around under the adaptive policies, which would make the oldest keys look fresh.
//!
//! A *sweep* visits one partition after another as the clock of a database advances, and [holds back](held_back) the oldest ages.

use super::Recorder;
use super::adaptive::{SWEEP_TICKS, age, held_back};
use crate::state::State;
use crate::state::keyspace::evict::Scope;
use crate::state::keyspace::partition::PARTITIONS;
use crate::store::db::Db;
use crate::store::hasher::hash;
use crate::store::table::{Keyed, Place};

const TICKS_PER_PARTITION: u32 = SWEEP_TICKS / PARTITIONS as u32;
/// How many keys one step visits.
const STEP_KEYS: usize = 2000;

/// The sweeps of a node's databases.
#[derive(Default)]
pub(crate) struct Ageing {
    sweeps: Vec<Sweep>,
    /// The database of the next step.
    db: usize,
}

#[derive(Default)]
struct Sweep {
    /// The tick up to which it has done its work.
    tick: u32,
    partition: u8,
    /// Whether it has come to the tombstones and stale values.
    is_at_remains: bool,
    cursor: u64,
}

impl Ageing {
    /// Takes one short step, if any is due. False once it has looked at all databases.
    pub(crate) fn step(&mut self, state: &State, now_ms: i64) -> bool {
        self.sweeps.resize_with(state.keyspace.databases(), Sweep::default);
        while let Some(sweep) = self.sweeps.get_mut(self.db) {
            if Recorder::of(state, self.db).is_adaptive() && sweep.step(state, self.db, now_ms) {
                return true;
            }
            self.db += 1;
        }
        self.db = 0;
        false
    }
}

impl Sweep {
    /// False if nothing is due, or its partition is in use.
    fn step(&mut self, state: &State, db: usize, now_ms: i64) -> bool {
        let clock = state.eviction.adaptive(Scope::of(state, db));
        let tick = clock.tick(now_ms);
        // One sweep makes up for any delay.
        let behind = age(self.tick, tick).min(SWEEP_TICKS);
        if behind < TICKS_PER_PARTITION {
            return false;
        }
        let Some(mut partition) = state.keyspace.try_enter(self.partition) else { return false };
        let keys = (!partition.dbs[db].holds_nothing()).then(|| &mut partition.dbs[db]);
        let table = if self.is_at_remains { keys.and_then(Db::remains_mut) } else { keys };
        self.cursor = table.map_or(0, |table| hold_back(table, self.cursor, clock.tick(now_ms)));
        if self.cursor == 0 {
            if self.is_at_remains {
                self.partition = self.partition.wrapping_add(1);
                self.tick = tick.wrapping_sub(behind - TICKS_PER_PARTITION);
            }
            self.is_at_remains = !self.is_at_remains;
        }
        true
    }
}

/// Holds back the ages of some `keys` from `cursor` on, and returns the next cursor.
fn hold_back(keys: &mut Db, cursor: u64, tick: u32) -> u64 {
    let mut old = Vec::new();
    let next = keys.scan(cursor, STEP_KEYS, |entry| {
        if let Some(bits) = held_back(entry.clock(), tick) {
            old.extend(
                keys.locate_near(hash(entry.key()), entry.key(), Place::NOWHERE).map(|place| (place, bits)),
            );
        }
    });
    for (place, bits) in old {
        keys.entry_to_stamp(place).expect("it has just been found").set_clock(bits);
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::state::keyspace::partition::partition_of;
    use crate::store::entry::{Extras, Payload};

    /// After 24 days, an unused key must not count as just used.
    #[test]
    fn an_unused_key_stays_old() {
        const HOUR_S: u64 = 3600;
        let mut config = Config::default();
        config.set("maxmemory-policy", "allkeys-adaptive").expect("correct");
        let (state, began_ms) = (State::new(config, 1, Default::default()), 1_800_000_000_000);
        let (recorder, mut ageing) = (Recorder::of(&state, 0), Ageing::default());
        let enter = || state.keyspace.enter(partition_of(b"t"));
        for n in 0..2 * STEP_KEYS {
            let key = format!("{{t}}{n}").into_bytes();
            enter().dbs[0].put(
                hash(&key),
                &key,
                Payload::text(b"v"),
                Extras::default(),
                |_| recorder.fresh(began_ms),
                0,
            );
        }
        for idle_s in (0..60 * 24).step_by(7).map(|hours| hours * HOUR_S) {
            let now_ms = began_ms + 1000 * idle_s as i64;
            while ageing.step(&state, now_ms) {}
            let least = enter().dbs[0].iter().map(|entry| recorder.idle_s(entry.clock(), now_ms)).min();
            assert!(
                (idle_s.min(21 * 24 * HOUR_S)..=idle_s).contains(&least.unwrap()),
                "{least:?} after {idle_s} s"
            );
        }
    }
}
