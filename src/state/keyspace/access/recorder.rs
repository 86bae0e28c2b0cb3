//! Reads and writes the access bits of entries in the way that their database's policy needs.

use super::adaptive::{self, Adaptive};
use super::{ADAPTIVE_POLICIES, AccessClock, LFU_POLICIES, LFU_START, LRM_POLICIES, LRU_POLICIES, seconds};
use crate::state::State;
use crate::state::keyspace::evict::Scope;
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::rdb::file::Access;
use crate::store::table::Place;

/// The policies under which the bits are the second of the last use: most accesses need no more than this check.
const PLAIN_POLICIES: u64 = !(LFU_POLICIES | ADAPTIVE_POLICIES | LRM_POLICIES);

/// Records the uses of the keys of one database.
#[derive(Clone, Copy)]
pub(crate) struct Recorder<'a> {
    state: &'a State,
    db: u32,
    /// The place in [`POLICIES`](crate::config::cache::POLICIES).
    policy: u8,
    /// Whether it records a primary's changes in a replica, whose keys this node does not evict.
    is_replica: bool,
}

impl<'a> Recorder<'a> {
    /// The recorder for database `db`.
    #[inline(always)]
    pub(crate) fn of(state: &'a State, db: usize) -> Recorder<'a> {
        let policy = match state.caches.named() {
            0 => state.config.size(crate::config::id::MAXMEMORY_POLICY),
            _ => state.caches.policy(&state.config, db),
        };
        Recorder { state, db: db as u32, policy: policy as u8, is_replica: false }
    }

    /// The same for a replica, if `is_replica`.
    #[inline(always)]
    pub(crate) fn in_replica(self, is_replica: bool) -> Recorder<'a> {
        Recorder { is_replica, ..self }
    }

    /// Whether the policy is adaptive.
    #[inline(always)]
    pub(crate) fn is_adaptive(self) -> bool {
        self.is(ADAPTIVE_POLICIES)
    }

    /// Whether the bits tell how often a key is used.
    pub(crate) fn has_frequency(self) -> bool {
        self.is(LFU_POLICIES | ADAPTIVE_POLICIES)
    }

    /// Whether the bits tell the second of the last use.
    pub(crate) fn has_idle_time(self) -> bool {
        !self.is(LFU_POLICIES)
    }

    /// The bits of a new key.
    #[inline(always)]
    pub(crate) fn fresh(self, now_ms: i64) -> u32 {
        if self.is(PLAIN_POLICIES) { seconds(now_ms) } else { self.restored(None, None, now_ms) }
    }

    /// Records that `entry` is read.
    #[inline(always)]
    pub(crate) fn read(self, entry: &mut Entry, now_ms: i64) {
        if !self.is(LRM_POLICIES) {
            self.write(entry, now_ms);
        }
    }

    /// Records that `entry` is written.
    #[inline(always)]
    pub(crate) fn write(self, entry: &mut Entry, now_ms: i64) {
        let bits = entry.clock();
        let new = self.next(bits, entry.expires_at().is_some(), now_ms);
        if new != bits {
            entry.set_clock(new);
        }
    }

    /// How many reads it takes, on average, to change the bits from `old` to `new`.
    #[inline]
    pub(crate) fn reads_between(self, old: u32, new: u32, now_ms: i64) -> u16 {
        if !self.is(LFU_POLICIES) {
            return 1;
        }
        let clock = self.clock();
        let [old, new] = [old, new].map(|bits| clock.frequency(bits, now_ms));
        let base = if new > old { old.saturating_sub(LFU_START) } else { 0 };
        u16::try_from(i64::from(base) * clock.log_factor + 1).unwrap_or(u16::MAX)
    }

    /// The new bits of a key that had `bits` and is used.
    #[inline(always)]
    pub(crate) fn next(self, bits: u32, expires: bool, now_ms: i64) -> u32 {
        if self.is(PLAIN_POLICIES) { seconds(now_ms) } else { self.next_counted(bits, expires, now_ms) }
    }

    #[inline(never)]
    fn next_counted(self, bits: u32, expires: bool, now_ms: i64) -> u32 {
        let Some(adaptive) = self.adaptive() else { return self.clock().next(bits, now_ms) };
        let may_be_evicted = !self.is_replica && (expires || !self.is(super::VOLATILE_POLICIES));
        adaptive.used(bits, may_be_evicted, now_ms)
    }

    /// Records that `key`, with hash `h`, has just been created in `db`. Only an adaptive policy needs to know.
    #[inline(never)]
    pub(crate) fn created(self, db: &mut Db, h: u32, key: &[u8], now_ms: i64) {
        let (Some(adaptive), Some(place)) = (self.adaptive(), db.locate_near(h, key, Place::NOWHERE)) else {
            return;
        };
        adaptive.turn_over(db.at(place).map_or(0, Entry::weight), self.scope().limit(self.state), now_ms);
        if let Some(count) = db.take_ghost(h)
            && let Some(entry) = db.at_mut(place)
        {
            entry.set_clock(adaptive.returned(count, now_ms));
        }
    }

    /// Records that `entry` comes from another node. An adaptive policy has another clock there.
    pub(crate) fn adopt(self, entry: &mut Entry, now_ms: i64) {
        if let Some(adaptive) = self.adaptive() {
            entry.set_clock(adaptive.restored(0, adaptive::count(entry.clock()), now_ms));
        }
    }

    /// Records that `entry` comes from the database of `other`.
    pub(crate) fn take_from(self, other: Recorder, entry: &mut Entry, now_ms: i64) {
        if self.is_adaptive() || other.is_adaptive() {
            let bits = entry.clock();
            let frequency = other.has_frequency().then(|| other.frequency(bits, now_ms) as u8);
            entry.set_clock(self.restored(Some(other.idle_s(bits, now_ms)), frequency, now_ms));
        }
    }

    /// The bits of a key that was last used `idle_s` ago and has the counter `frequency`, as far as the policy uses these.
    #[inline(never)]
    pub(crate) fn restored(self, idle_s: Option<u64>, frequency: Option<u8>, now_ms: i64) -> u32 {
        let Some(adaptive) = self.adaptive() else { return self.clock().restored(idle_s, frequency, now_ms) };
        let count = frequency.map_or(0, |frequency| frequency.saturating_sub(LFU_START as u8));
        adaptive.restored(idle_s.unwrap_or(0), count, now_ms)
    }

    /// The seconds since the last use of a key with `bits`; only precise to the minute under LFU.
    pub(crate) fn idle_s(self, bits: u32, now_ms: i64) -> u64 {
        match self.adaptive() {
            Some(adaptive) => adaptive.idle_s(bits, now_ms),
            None => self.clock().idle_s(bits, now_ms),
        }
    }

    /// The counter of a key with `bits`, on the scale of LFU.
    pub(crate) fn frequency(self, bits: u32, now_ms: i64) -> u32 {
        if self.is_adaptive() {
            adaptive_frequency(bits).into()
        } else {
            self.clock().frequency(bits, now_ms)
        }
    }

    /// What a snapshot of `now_ms` saves of a key's bits: as in Redis, only what the policy uses.
    pub(crate) fn saved(self, now_ms: i64) -> impl Fn(u32) -> Access + Send + Sync + use<> {
        let (clock, ages) = (self.clock(), self.is(LRU_POLICIES | LRM_POLICIES));
        let timeline = self.adaptive().map(Adaptive::timeline);
        move |bits| match &timeline {
            Some(timeline) => Access {
                idle_s: Some(adaptive::idle_s(timeline, bits, now_ms)),
                frequency: Some(adaptive_frequency(bits)),
            },
            None => Access {
                idle_s: ages.then(|| clock.idle_s(bits, now_ms)),
                frequency: clock.is_counter().then(|| clock.frequency(bits, now_ms) as u8),
            },
        }
    }

    #[inline(always)]
    fn is(self, policies: u64) -> bool {
        policies >> self.policy & 1 != 0
    }

    #[inline]
    fn clock(self) -> AccessClock {
        AccessClock::under(&self.state.config, self.policy.into())
    }

    #[inline]
    fn scope(self) -> Scope {
        Scope::of(self.state, self.db as usize)
    }

    #[inline]
    fn adaptive(self) -> Option<&'a Adaptive> {
        self.is_adaptive().then(|| self.state.eviction.adaptive(self.scope()))
    }
}

fn adaptive_frequency(bits: u32) -> u8 {
    LFU_START as u8 + adaptive::count(bits)
}
