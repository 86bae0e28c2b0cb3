//! When a database gets a new dictionary, and what that is trained on.
//!
//! The first comes as early as possible. Further attempts follow after pauses that double, or at an *alarm*: when new strings shrink less than
//! expected. A new dictionary is taken only if it is clearly better on samples that it has not seen, as a sweep then visits all keys.

use crate::memory::aside;
use crate::store::compression::{Encoder, Frame};

/// The samples for the first dictionary and for later ones, in bytes.
const FIRST_SAMPLES_BYTES: usize = 256 << 10;
const SAMPLES_BYTES: usize = 1 << 20;
/// So many will do in a cache that is full.
const MIN_SAMPLES_BYTES: usize = 64 << 10;
/// A sample is the beginning of a string, where a dictionary helps most.
const MAX_SAMPLE_BYTES: usize = 16 << 10;
/// One in so many samples is kept back to judge the dictionary.
const JUDGING_EVERY: usize = 6;
/// The pause after a new dictionary, in bytes of new strings, and how often it may double.
const PAUSE_BYTES: usize = 4 << 20;
const MAX_DOUBLINGS: u32 = 8;
/// An alarm is raised if so many bytes of strings take more than expected by this factor. Each doubles the pause before the next.
const WINDOW_BYTES: usize = 256 << 10;
const ALARM_FACTOR: f32 = 1.25;

/// Strings that lie one after another.
#[derive(Default)]
struct Strings {
    bytes: Vec<u8>,
    lens: Vec<usize>,
}

/// What a dictionary is trained on and judged by.
#[derive(Default)]
pub(super) struct Samples {
    training: Strings,
    judging: Strings,
}

impl Samples {
    fn add(&mut self, plain: &[u8]) {
        let count = self.training.lens.len() + self.judging.lens.len();
        let strings =
            if (count + 1).is_multiple_of(JUDGING_EVERY) { &mut self.judging } else { &mut self.training };
        let sample = &plain[..plain.len().min(MAX_SAMPLE_BYTES)];
        aside(|| {
            strings.bytes.extend_from_slice(sample);
            strings.lens.push(sample.len());
        });
    }

    /// A new encoder and the factor that it gains, if it makes strings a tenth smaller than the `present` one. This takes long.
    pub(super) fn improve_on(self, present: &Encoder) -> Option<(Encoder, f32)> {
        let new = Encoder::train(&self.training.bytes, &self.training.lens)?;
        let size = |encoder| {
            let mut rest = &self.judging.bytes[..];
            let each = self.judging.lens.iter().filter_map(|len| rest.split_off(..*len));
            each.map(|plain| Frame::of(plain, encoder).map_or(plain.len(), |frame| frame.size()))
                .sum::<usize>()
        };
        let (before, after) = (size(present), size(&new));
        (10 * after <= 9 * before && after > 0).then(|| (new, before as f32 / after as f32))
    }
}

/// Plain bytes, and what they take in memory.
#[derive(Clone, Copy, Default)]
struct Sizes {
    plain: usize,
    stored: usize,
}

impl Sizes {
    fn add(&mut self, more: Sizes) {
        (self.plain, self.stored) = (self.plain + more.plain, self.stored + more.stored);
    }

    fn ratio(self) -> f32 {
        self.plain as f32 / self.stored as f32
    }
}

enum Phase {
    Sampling(Samples),
    Training,
    /// The bytes of the strings since it began, and the ratio by which they should shrink.
    Pausing {
        seen: usize,
        expected_ratio: f32,
    },
}

/// How far a database is with its next dictionary.
pub(super) struct Learning {
    phase: Phase,
    /// The strings of the samples, or of the present window of a pause.
    recent: Sizes,
    /// Why the latest samples were taken.
    cause: Cause,
    /// How often the pauses before a routine attempt and before an alarm have doubled.
    routines: u32,
    alarms: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    First,
    Routine,
    Alarm,
}

impl Default for Learning {
    fn default() -> Learning {
        let phase = Phase::Sampling(Samples::default());
        Learning { phase, recent: Sizes::default(), cause: Cause::First, routines: 0, alarms: 0 }
    }
}

impl Learning {
    /// Notes that a new string takes `stored` bytes. If that returns samples, train on them, and then call [`Learning::end_training`].
    pub(super) fn note(&mut self, plain: &[u8], stored: usize) -> Option<Samples> {
        let sizes = Sizes { plain: plain.len(), stored };
        match &mut self.phase {
            Phase::Sampling(samples) => {
                samples.add(plain);
                self.recent.add(sizes);
                let wanted = if self.cause == Cause::First { FIRST_SAMPLES_BYTES } else { SAMPLES_BYTES };
                return self.take_samples(wanted);
            }
            Phase::Training => {}
            Phase::Pausing { seen, expected_ratio } => {
                *seen += sizes.plain;
                self.recent.add(sizes);
                if self.recent.plain < WINDOW_BYTES {
                    return None;
                }
                let is_worse = std::mem::take(&mut self.recent).ratio() * ALARM_FACTOR < *expected_ratio;
                self.cause = if is_worse && *seen >= WINDOW_BYTES << self.alarms.min(MAX_DOUBLINGS) {
                    Cause::Alarm
                } else if *seen >= PAUSE_BYTES << self.routines.min(MAX_DOUBLINGS) {
                    Cause::Routine
                } else {
                    return None;
                };
                self.phase = Phase::Sampling(Samples::default());
            }
        }
        None
    }

    /// Whether [`Learning::hurry`] would return samples.
    pub(super) fn may_hurry(&self) -> bool {
        self.has_samples(MIN_SAMPLES_BYTES)
    }

    /// Returns the samples so far, as [`Learning::note`] does, if they are of any use. No more come while writes are refused.
    pub(super) fn hurry(&mut self) -> Option<Samples> {
        self.take_samples(MIN_SAMPLES_BYTES)
    }

    fn has_samples(&self, bytes: usize) -> bool {
        matches!(&self.phase, Phase::Sampling(samples) if samples.training.bytes.len() >= bytes)
    }

    fn take_samples(&mut self, bytes: usize) -> Option<Samples> {
        match self.has_samples(bytes).then(|| std::mem::replace(&mut self.phase, Phase::Training))? {
            Phase::Sampling(samples) => Some(samples),
            _ => None,
        }
    }

    /// If there is a new dictionary, strings take less by the factor `gain`.
    pub(super) fn end_training(&mut self, gain: Option<f32>) {
        // A success lengthens the pauses too. Kinds of strings that take turns would otherwise have the database swept for ever.
        match (self.cause, gain) {
            (Cause::First, Some(_)) => {}
            (Cause::Alarm, Some(_)) => {
                // Only the routine attempt comes sooner for a new kind, as its first samples were mixed with the old one.
                self.routines = self.routines.min(self.alarms);
                self.alarms += 1;
            }
            (Cause::Alarm, None) => self.alarms += 1,
            (Cause::Routine, Some(_)) => self.routines += 1,
            (Cause::First | Cause::Routine, None) => {
                self.routines += 1;
                self.alarms = self.alarms.min(MAX_DOUBLINGS).saturating_sub(1);
            }
        }
        let expected_ratio = std::mem::take(&mut self.recent).ratio() * gain.unwrap_or(1.0);
        self.phase = Phase::Pausing { seen: 0, expected_ratio };
    }

    pub(super) fn is_training(&self) -> bool {
        matches!(self.phase, Phase::Training)
    }

    /// Whether the first dictionary is being trained, which usually halves what the strings take.
    pub(super) fn awaits_first(&self) -> bool {
        self.cause == Cause::First && self.is_training()
    }
}

#[cfg(all(test, feature = "compression"))]
mod tests {
    use super::*;
    use crate::store::compression::tests::record;

    #[test]
    fn the_dictionary_follows_the_data_and_stays_while_that_does() {
        let (mut learning, mut encoder, mut rng) =
            (Learning::default(), Encoder::default(), fastrand::Rng::with_seed(1));
        // Returns the numbers of trainings and of new dictionaries.
        let mut write = |kind, megabytes: usize| {
            let mut counts = (0, 0);
            for _ in 0..megabytes << 10 {
                let plain = record(kind, 1024, &mut rng);
                let stored = Frame::of(&plain, &encoder).map_or(plain.len(), |frame| frame.size());
                let Some(samples) = learning.note(&plain, stored) else { continue };
                let better = samples.improve_on(&encoder);
                counts = (counts.0 + 1, counts.1 + usize::from(better.is_some()));
                learning.end_training(better.as_ref().map(|(_, gain)| *gain));
                encoder = better.map_or(std::mem::take(&mut encoder), |(new, _)| new);
            }
            counts
        };
        assert_eq!([write(1, 1), write(1, 19), write(2, 2)], [(1, 1), (2, 0), (1, 1)]);
        let trainings: usize = (0..30).map(|turn| write(1 + turn % 2, 2).0).sum();
        assert!(trainings < 12, "{trainings} trainings for two kinds that take turns");
    }
}
