//! Access times and counters of entries, for the eviction policy.
//!
//! Commands use a [`Recorder`], which knows the policy of their database. It keeps the bits as Redis does ([`AccessClock`]),
//! or as the adaptive policies need them (`access/adaptive.rs`).

pub(crate) mod adaptive;
mod ageing;
mod recorder;
mod timeline;

pub(crate) use ageing::Ageing;
pub(crate) use recorder::Recorder;

use crate::config::cache::POLICIES;
use crate::config::{Config, id};
use crate::state::State;

/// How the 24 access bits of an entry are used: for the second of the last access, or for Redis's logarithmic
/// counter.
#[derive(Clone, Copy)]
pub struct AccessClock {
    lfu: bool,
    log_factor: i64,
    decay_minutes: i64,
}

/// Sets of policies, as bits by their place in [`POLICIES`]: every access checks these.
const LRU_POLICIES: u64 = policies_with(b"-lru");
const LRM_POLICIES: u64 = policies_with(b"-lrm");
const LFU_POLICIES: u64 = policies_with(b"-lfu");
const ADAPTIVE_POLICIES: u64 = policies_with(b"-adaptive");
const VOLATILE_POLICIES: u64 = policies_with(b"volatile-");

/// The policies whose names contain `part`.
const fn policies_with(part: &[u8]) -> u64 {
    let (mut policies, mut policy) = (0, 0);
    while policy < POLICIES.len() {
        let (name, mut start, mut same) = (POLICIES[policy].as_bytes(), 0, 0);
        while same < part.len() && start + same < name.len() {
            (start, same) = if name[start + same] == part[same] { (start, same + 1) } else { (start + 1, 0) };
        }
        policies |= ((same == part.len()) as u64) << policy;
        policy += 1;
    }
    policies
}

/// The initial counter of a new key, so that it is not evicted at once.
const LFU_START: u32 = 5;

impl AccessClock {
    /// The clock that the node's eviction policy needs.
    #[inline]
    #[cfg(test)]
    pub(crate) fn of(config: &Config) -> AccessClock {
        AccessClock::under(config, config.int(id::MAXMEMORY_POLICY) as usize)
    }

    /// The clock that the eviction policy of database `db` needs.
    #[inline]
    pub(crate) fn of_db(state: &State, db: usize) -> AccessClock {
        AccessClock::under(&state.config, state.caches.policy(&state.config, db))
    }

    /// Whether it counts accesses.
    pub(crate) fn is_counter(self) -> bool {
        self.lfu
    }

    #[inline]
    fn under(config: &Config, policy: usize) -> AccessClock {
        let lfu = LFU_POLICIES >> policy & 1 != 0;
        if !lfu {
            return AccessClock { lfu, log_factor: 0, decay_minutes: 0 };
        }
        AccessClock {
            lfu,
            log_factor: config.int(id::LFU_LOG_FACTOR),
            decay_minutes: config.int(id::LFU_DECAY_TIME),
        }
    }

    /// The access bits of a new key.
    #[inline]
    pub(crate) fn fresh(self, now_ms: i64) -> u32 {
        if self.lfu { minutes(now_ms) << 8 | LFU_START } else { seconds(now_ms) }
    }

    /// The new access bits of a key that had `clock` and is accessed.
    #[inline]
    pub(crate) fn next(self, clock: u32, now_ms: i64) -> u32 {
        if !self.lfu {
            return seconds(now_ms);
        }
        let count = self.frequency(clock, now_ms);
        // Another worker may have touched it in the next minute already.
        let minute = if idle_minutes(clock, now_ms) == 0 { clock >> 8 } else { minutes(now_ms) };
        let base = count.saturating_sub(LFU_START) as f64;
        let grows = count < 255 && fastrand::f64() < 1.0 / (base * self.log_factor as f64 + 1.0);
        minute << 8 | (count + u32::from(grows))
    }

    /// The access bits of a key that was last used `idle_seconds` ago, or has the counter `frequency`,
    /// whichever this clock uses.
    pub(crate) fn restored(self, idle_seconds: Option<u64>, frequency: Option<u8>, now_ms: i64) -> u32 {
        match (self.lfu, idle_seconds, frequency) {
            (true, _, Some(frequency)) => minutes(now_ms) << 8 | u32::from(frequency),
            // The idle time is capped at what the clock can represent; otherwise a very old key would look
            // younger than it is.
            (false, Some(idle), _) => seconds(now_ms).wrapping_sub(idle.min(0x7F_FFFF) as u32) & 0xFF_FFFF,
            _ => self.fresh(now_ms),
        }
    }

    /// The current value (0 to 255) of the access counter in `clock`.
    pub(crate) fn frequency(self, clock: u32, now_ms: i64) -> u32 {
        let decay =
            if self.decay_minutes > 0 { idle_minutes(clock, now_ms) / self.decay_minutes as u32 } else { 0 };
        (clock & 0xFF).saturating_sub(decay)
    }

    /// The seconds since the last access, according to `clock`; only precise to the minute if it is a
    /// counter.
    pub(crate) fn idle_s(self, clock: u32, now_ms: i64) -> u64 {
        if self.lfu {
            return u64::from(idle_minutes(clock, now_ms)) * 60;
        }
        u64::from(Self::idle_seconds(clock, now_ms))
    }

    /// The seconds since the last access, according to `clock`, which must not be a counter.
    pub(crate) fn idle_seconds(clock: u32, now_ms: i64) -> u32 {
        passed(seconds(now_ms), clock, 0xFF_FFFF, 3600)
    }
}

/// The minutes since the last access, according to `clock`, which must be a counter.
fn idle_minutes(clock: u32, now_ms: i64) -> u32 {
    passed(minutes(now_ms), clock >> 8, 0xFFFF, 60)
}

/// How far a counter that wraps around after `max` has come from `then` to `now`. The reader of the clock may
/// lag up to `lag` behind the one who wrote `then`: a script, for example, keeps the time of its start.
fn passed(now: u32, then: u32, max: u32, lag: u32) -> u32 {
    let passed = now.wrapping_sub(then) & max;
    if passed > max - lag { 0 } else { passed }
}

fn seconds(now_ms: i64) -> u32 {
    (now_ms / 1000) as u32 & 0xFF_FFFF
}

fn minutes(now_ms: i64) -> u32 {
    (now_ms / 60_000) as u32 & 0xFFFF
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Another worker may record an access in a newer second. That must not count as the oldest possible.
    #[test]
    fn access_newer_than_the_clock_counts_as_fresh() {
        let mut config = Config::default();
        let lru = AccessClock::of(&config);
        assert_eq!(AccessClock::idle_seconds(lru.fresh(60_000), 59_999), 0);
        assert_eq!(AccessClock::idle_seconds(lru.fresh(60_000), 160_000), 100);
        config.set("maxmemory-policy", "allkeys-lfu").expect("a policy");
        let lfu = AccessClock::of(&config);
        let clock = lfu.restored(None, Some(255), 60_000);
        assert_eq!((lfu.frequency(clock, 59_999), lfu.next(clock, 59_999)), (255, clock));
        assert_eq!(lfu.frequency(clock, 180_000), 253);
    }
}
