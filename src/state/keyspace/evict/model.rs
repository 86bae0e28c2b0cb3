//! Learns which keys the adaptive policies evict: those that promise the fewest hits for the memory and time they take.
//!
//! Keys are classed by their count and their age (`access/adaptive.rs`). Requests count the hits of each class, and the
//! samples of eviction tell how many keys it has; the quotient is the chance of a hit per tick. A key's *cost* is the ticks
//! per hit if it is kept for as long as pays best, so a class is also kept for the hits that it will get later, as in a loop.
//! This is the idea of LHD (least hit density; Beckmann, Chen and Cidon, 2018).
//!
//! Where little has been seen, a prior decides: hits grow with the count and fall with the age.

use super::scope::{Ranking, Scope};
use crate::state::State;
use crate::state::keyspace::access::adaptive::{self, AGES, Adaptive, COUNTS, age_range, first_age};
use crate::store::entry::Entry;
use crate::store::table::BYTES_PER_ITEM;

/// Keys that were used fewer ticks ago are evicted only if no others are found.
const PROTECTED_TICKS: u32 = 2;
/// A key counts with at most this many times the average size, so that a large one stays if it is used often.
const SIZE_FACTOR: usize = 16;
/// A round of learning ends when one key in so many has been evicted, within these bounds.
const ROUNDS_PER_TURNOVER: usize = 16;
const ROUND_EVICTIONS: (usize, usize) = (256, 16_384);
/// How much of what has been learned is left after all keys have been replaced once.
const KEPT_PER_TURNOVER: f32 = 0.85;
/// A round counts with at most this many times the usual length, so that a quiet hour does not outweigh busy minutes.
const LENGTH_FACTOR: f32 = 4.0;
/// The prior chance of a hit per tick is `PRIOR_RATE * (count + 1) / (age + PRIOR_TICKS)`.
const PRIOR_RATE: f32 = 0.3;
const PRIOR_TICKS: f32 = 6.0;
/// The prior weighs as much as this many counted hits.
const PRIOR_HITS: f32 = 2.0;
/// This part of the prior is always added. It orders the classes that get no hits.
const PRIOR_SHARE: f32 = 0.04;
/// The weight of the adjacent ages in the estimate for a class.
const NEIGHBOUR_WEIGHT: f32 = 0.5;
/// A burst lasts the keys' median age divided by this.
const BURSTS_PER_AGE: u32 = 32;
/// With more keys than this, only a sample of the hits is counted.
const COUNTED_KEYS: usize = 16_384;

/// A number for each class.
type Classes<T> = [[T; AGES]; COUNTS];

/// What has been learned about the keys of a scope.
pub(super) struct Model {
    /// The expected ticks per hit.
    costs: Classes<f32>,
    /// The hits of all rounds, and the ticks that keys have spent waiting for them; both fade.
    hits: Classes<f32>,
    waited: Classes<f32>,
    /// The usual length of a round; 0 before the first.
    usual_ticks: f32,
    /// How many keys may be evicted; 0 until they are counted.
    keys: usize,
    /// The cap on the size of a key in its score: see [`SIZE_FACTOR`].
    max_key_bytes: usize,
    rounds: usize,
    round: Round,
}

/// What has been seen since the last round of learning.
struct Round {
    /// The sampled keys.
    seen: Classes<u32>,
    evictions: usize,
    /// The tick and the node's misses at its start.
    tick: u32,
    misses: u64,
}

impl Round {
    /// Starts a round at `tick`, and discards the hits that have been counted.
    fn start(state: &State, adaptive: &Adaptive, tick: u32) -> Round {
        adaptive.count_hits_anew(state.stats.worker_count());
        Round { seen: [[0; AGES]; COUNTS], evictions: 0, tick, misses: misses(state) }
    }

    /// The median age of the sampled keys, of which there are `total`.
    fn median_age(&self, total: u32) -> u32 {
        let mut below = 0;
        let reaches_half = |range: &usize| {
            below += self.seen.iter().map(|ages| ages[*range]).sum::<u32>();
            below >= total / 2
        };
        first_age((0..AGES).find(reaches_half).unwrap_or(0))
    }
}

/// One thread's copy of what the [`Model`] has learned, and the samples that it has yet to hand in.
pub(super) struct Sampler {
    costs: Classes<f32>,
    max_key_bytes: usize,
    seen: Classes<u32>,
    /// Evictions since it last handed its samples to the model.
    evictions: usize,
    /// After this many evictions it hands them in, and copies the costs again.
    due: usize,
}

impl Sampler {
    pub(super) fn new(state: &State, scope: Scope, now_ms: i64) -> Box<Sampler> {
        Box::new(
            state
                .eviction
                .of(scope)
                .model
                .lock()
                .get_or_insert_with(|| Model::new(state, scope, now_ms))
                .sampler(),
        )
    }

    /// Counts `entry` as sampled at `tick`, and tells how good a candidate it is.
    #[inline]
    pub(super) fn sample(&mut self, entry: &Entry, tick: u32) -> u64 {
        let age = adaptive::age(entry.clock(), tick);
        let (count, range) = (usize::from(adaptive::count(entry.clock())), age_range(age));
        self.seen[count][range] += 1;
        if age < PROTECTED_TICKS {
            return age.into();
        }
        let bytes = entry.weight().min(self.max_key_bytes) + BYTES_PER_ITEM;
        // Positive numbers have the same order as their bits.
        (self.costs[count][range] * bytes as f32).to_bits().into()
    }

    /// Counts an eviction. The caller must not hold a partition.
    pub(super) fn count_eviction(&mut self, state: &State, scope: Scope, now_ms: i64) {
        self.evictions += 1;
        if self.evictions >= self.due
            && let Some(Some(model)) = state.eviction.of(scope).model.try_lock().as_deref_mut()
        {
            model.take_in(self, state, scope, now_ms);
            *self = model.sampler();
        }
    }
}

impl Model {
    /// A model of `scope` that knows only the prior.
    fn new(state: &State, scope: Scope, now_ms: i64) -> Box<Model> {
        let adaptive = state.eviction.adaptive(scope);
        Box::new(Model {
            costs: std::array::from_fn(|count| std::array::from_fn(|range| 1.0 / prior(count, range))),
            hits: [[0.0; AGES]; COUNTS],
            waited: [[0.0; AGES]; COUNTS],
            usual_ticks: 0.0,
            keys: 0,
            max_key_bytes: 0,
            rounds: 0,
            round: Round::start(state, adaptive, adaptive.tick(now_ms)),
        })
    }

    /// How many evictions a round has.
    fn due(&self) -> usize {
        (self.keys / ROUNDS_PER_TURNOVER).clamp(ROUND_EVICTIONS.0, ROUND_EVICTIONS.1)
    }

    fn sampler(&self) -> Sampler {
        let due = if self.keys == 0 { 1 } else { self.due().div_ceil(2) };
        Sampler {
            costs: self.costs,
            max_key_bytes: self.max_key_bytes,
            seen: [[0; AGES]; COUNTS],
            evictions: 0,
            due,
        }
    }

    /// Adds what a `sampler` has seen to the round, and learns if that ends it.
    fn take_in(&mut self, sampler: &Sampler, state: &State, scope: Scope, now_ms: i64) {
        if self.keys == 0 {
            self.count_keys(state, scope);
        }
        self.round.evictions += sampler.evictions;
        for (sum, seen) in self.round.seen.as_flattened_mut().iter_mut().zip(sampler.seen.as_flattened()) {
            *sum += seen;
        }
        let due = self.due();
        if self.round.evictions < due {
            return;
        }
        let adaptive = state.eviction.adaptive(scope);
        let tick = adaptive.tick(now_ms);
        let ticks = adaptive::age(self.round.tick, tick);
        if ticks == 0 && self.round.evictions < due * ROUNDS_PER_TURNOVER {
            return;
        }
        // While no read misses, as during a bulk load, nothing shows which keys should have been kept.
        if ticks > 0 && misses(state) != self.round.misses {
            self.learn(adaptive, ticks as f32);
        }
        self.round = Round::start(state, adaptive, tick);
        self.rounds += 1;
        if self.rounds.is_multiple_of(ROUNDS_PER_TURNOVER) {
            self.count_keys(state, scope);
        }
    }

    /// Counts the keys, skipping the partitions that are in use.
    fn count_keys(&mut self, state: &State, scope: Scope) {
        let policies: Vec<_> =
            scope.range(state).filter_map(|db| Some((db, scope.policy(state, db)?))).collect();
        let (mut all, mut evictable) = (0, 0);
        for partition in (0..=u8::MAX).filter_map(|number| state.keyspace.try_enter(number)) {
            for (db, policy) in &policies {
                all += partition.dbs[*db].len();
                if policy.order == Ranking::Adaptive && partition.is_led() {
                    evictable += super::sample::evictable(&partition.dbs[*db], *policy);
                }
            }
        }
        // The count falls by at most half, as a skipped partition may hold most of the keys.
        self.keys = evictable.max(self.keys / 2).max(1);
        state.eviction.adaptive(scope).count_one_of(self.hits_per_sample());
        self.max_key_bytes =
            (scope.limit(state) / all.max(1)).saturating_mul(SIZE_FACTOR).min(usize::MAX / 2);
    }

    fn hits_per_sample(&self) -> u32 {
        (self.keys / COUNTED_KEYS).clamp(1, 1 << 16) as u32
    }

    /// Adds the present round, which took `ticks`, to what is known, and computes the costs again.
    fn learn(&mut self, adaptive: &Adaptive, ticks: f32) {
        let usual = if self.usual_ticks == 0.0 { ticks } else { self.usual_ticks };
        let counted = ticks.min(usual * LENGTH_FACTOR);
        self.usual_ticks = usual + (counted - usual) / LENGTH_FACTOR;
        let turnover = (self.round.evictions as f32 / self.keys as f32).min(1.0);
        // Fade faster after an unusually short round, or the long rounds of a quiet time would outweigh the busy ones.
        let kept = KEPT_PER_TURNOVER.powf(turnover) * (ticks * 2.0 * LENGTH_FACTOR / usual).min(1.0);
        let samples: u32 = self.round.seen.as_flattened().iter().sum();
        let ticks_per_sample = counted * self.keys as f32 / samples.max(1) as f32;
        let prior_hits = PRIOR_HITS * self.hits_per_sample() as f32;
        for (count, new_hits) in adaptive.hits().iter().enumerate() {
            let (hits, waited) = (&mut self.hits[count], &mut self.waited[count]);
            for range in 0..AGES {
                let new = new_hits[range] as f32 * (counted / ticks);
                hits[range] = faded(hits[range], kept) + new;
                waited[range] =
                    faded(waited[range], kept) + self.round.seen[count][range] as f32 * ticks_per_sample;
            }
            self.costs[count] = costs(&rates(count, hits, waited, prior_hits));
        }
        adaptive.set_burst(self.round.median_age(samples) / BURSTS_PER_AGE);
    }
}

fn misses(state: &State) -> u64 {
    state.stats.sum(|worker| &worker.misses)
}

/// The part `kept` of `sum`. It does not fade into subnormal numbers, on which processors are slow.
fn faded(sum: f32, kept: f32) -> f32 {
    if sum < 1e-3 { 0.0 } else { sum * kept }
}

fn prior(count: usize, range: usize) -> f32 {
    PRIOR_RATE * (count + 1) as f32 / (first_age(range) as f32 + PRIOR_TICKS)
}

/// The chance of a hit per tick for keys with `count`, by age. The prior counts as `prior_hits`.
fn rates(count: usize, hits: &[f32; AGES], waited: &[f32; AGES], prior_hits: f32) -> [f32; AGES] {
    std::array::from_fn(|range| {
        // Uses at age 0 are not counted.
        let smooth = |of: &[f32; AGES]| match of.get(range + 1) {
            Some(next) if range > 1 => of[range] + NEIGHBOUR_WEIGHT * (of[range - 1] + next),
            _ => of[range],
        };
        let prior = prior(count, range);
        (smooth(hits) + prior_hits) / (smooth(waited) + prior_hits / prior) + PRIOR_SHARE * prior
    })
}

/// The prospects of a key over a span of ages.
#[derive(Clone, Copy)]
struct Span {
    /// The chance of a hit.
    hits: f32,
    /// The expected time until that hit or the end of the span.
    ticks: f32,
}

/// The cost at each age: the expected ticks per hit, if a key is kept until the age that makes this lowest.
fn costs(rates: &[f32; AGES]) -> [f32; AGES] {
    let mut costs = [0.0; AGES];
    // The spans that follow each other after the present age, the next one last. Each is worse than the one before it.
    let mut later: Vec<Span> = Vec::with_capacity(AGES);
    for (range, rate) in rates.iter().enumerate().rev() {
        let width = (first_age(range + 1) - first_age(range)) as f32;
        let ticks = width / (1.0 + rate * width);
        let mut span = Span { hits: rate * ticks, ticks };
        while let Some(next) = later.pop_if(|next| next.hits * span.ticks > span.hits * next.ticks) {
            let reached = 1.0 - span.hits;
            span = Span { hits: span.hits + reached * next.hits, ticks: span.ticks + reached * next.ticks };
        }
        later.push(span);
        costs[range] = span.ticks / span.hits;
    }
    costs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_evidence_old_and_rarely_used_keys_cost_most() {
        let of = |count| costs(&rates(count, &[0.0; AGES], &[0.0; AGES], PRIOR_HITS));
        assert!(of(0).is_sorted() && of(0).iter().zip(of(3)).all(|(rare, frequent)| *rare > frequent));
    }

    #[test]
    fn in_a_loop_keys_cost_less_the_closer_their_turn_is() {
        let mut rates = [1e-6; AGES];
        rates[20] = 0.5;
        let costs = costs(&rates);
        assert!(costs[..=20].is_sorted_by(|younger, older| younger > older), "{costs:?}");
        assert!(costs[21] > 1000.0 * costs[0]);
    }
}
