//! When a database gets a new dictionary, and what that is trained on.
//!
//! The first comes as early as possible. Further attempts follow after pauses that double, and sooner if the strings begin to shrink
//! differently. A new dictionary is taken only if it is clearly better on samples that it has not seen, as a sweep then visits all keys.

use crate::memory::aside;
use crate::store::compression::{Encoder, Frame};

/// The samples for the first dictionary and for later ones, in bytes.
const FIRST_SAMPLES_BYTES: usize = 256 << 10;
const SAMPLES_BYTES: usize = 1 << 20;
/// A sample is the beginning of a string, where a dictionary helps most.
const MAX_SAMPLE_BYTES: usize = 16 << 10;
/// One in so many samples is kept back to judge the dictionary.
const JUDGING_EVERY: usize = 6;
/// The first and the longest pause between attempts, in bytes of new strings.
const PAUSES_BYTES: (usize, usize) = (4 << 20, 1 << 30);
/// The ratio is measured over so many bytes. If it has changed by this factor, a pause ends after one part in so many.
const WINDOW_BYTES: usize = 1 << 20;
const NOTABLE_FACTOR: f32 = 1.15;
const PAUSE_DIVISOR: usize = 16;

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

    /// A new encoder, if it makes strings a tenth smaller than the `present` one. This takes long.
    pub(super) fn improve_on(self, present: &Encoder) -> Option<Encoder> {
        let new = Encoder::train(&self.training.bytes, &self.training.lens)?;
        let size = |encoder| {
            let mut rest = &self.judging.bytes[..];
            let each = self.judging.lens.iter().filter_map(|len| rest.split_off(..*len));
            each.map(|plain| Frame::of(plain, encoder).map_or(plain.len(), |frame| frame.size()))
                .sum::<usize>()
        };
        (10 * size(&new) <= 9 * size(present)).then_some(new)
    }
}

enum Phase {
    Sampling(Samples),
    Training,
    Pausing(Pause),
}

#[derive(Default)]
struct Pause {
    /// The bytes of the strings since it began.
    seen: usize,
    /// Their plain and their stored bytes in the present window.
    window: (usize, usize),
    /// The ratio of these in its first window.
    first_ratio: Option<f32>,
}

impl Pause {
    /// Counts a string; returns whether a pause of `length` bytes is over.
    fn ends_with(&mut self, plain: usize, stored: usize, length: usize) -> bool {
        self.seen += plain;
        self.window = (self.window.0 + plain, self.window.1 + stored);
        if self.window.0 < WINDOW_BYTES {
            return false;
        }
        let (plain, stored) = std::mem::take(&mut self.window);
        let ratio = plain as f32 / stored as f32;
        let change = ratio / *self.first_ratio.get_or_insert(ratio);
        self.seen >= if change.max(1.0 / change) > NOTABLE_FACTOR { length / PAUSE_DIVISOR } else { length }
    }
}

/// How far a database is with its next dictionary.
pub(super) struct Learning {
    phase: Phase,
    /// The trainings that have ended.
    attempts: u32,
}

impl Default for Learning {
    fn default() -> Learning {
        Learning { phase: Phase::Sampling(Samples::default()), attempts: 0 }
    }
}

impl Learning {
    /// Notes that a new string takes `stored` bytes. If that returns samples, train on them, and then call [`Learning::end_training`].
    pub(super) fn note(&mut self, plain: &[u8], stored: usize) -> Option<Samples> {
        match &mut self.phase {
            Phase::Sampling(samples) => {
                samples.add(plain);
                let wanted = if self.attempts == 0 { FIRST_SAMPLES_BYTES } else { SAMPLES_BYTES };
                let full = (samples.training.bytes.len() >= wanted).then(|| std::mem::take(samples))?;
                self.phase = Phase::Training;
                return Some(full);
            }
            Phase::Training => {}
            Phase::Pausing(pause) => {
                let length = PAUSES_BYTES.0.saturating_mul(2usize.saturating_pow(self.attempts - 1));
                if pause.ends_with(plain.len(), stored, length.min(PAUSES_BYTES.1)) {
                    self.phase = Phase::Sampling(Samples::default());
                }
            }
        }
        None
    }

    pub(super) fn end_training(&mut self) {
        (self.phase, self.attempts) = (Phase::Pausing(Pause::default()), self.attempts + 1);
    }

    /// Whether the first dictionary is being trained, which usually halves what the strings take.
    pub(super) fn awaits_first(&self) -> bool {
        self.attempts == 0 && matches!(self.phase, Phase::Training)
    }

    /// Whether that or the second is, which is the first of full size.
    pub(super) fn awaits_early(&self) -> bool {
        self.attempts <= 1 && matches!(self.phase, Phase::Training)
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
                encoder = better.unwrap_or(std::mem::take(&mut encoder));
                learning.end_training();
            }
            counts
        };
        assert_eq!([write(1, 1), write(1, 19), write(2, 4)], [(1, 1), (2, 0), (1, 1)]);
    }
}
