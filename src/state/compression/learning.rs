//! When a database gets a new dictionary, and what that is trained on.
//!
//! The first comes as early as possible. Further attempts follow after pauses that double, or at an *alarm*: when new strings shrink less than
//! expected. A new dictionary is taken only if it is clearly better on samples that it has not seen, as a sweep then visits all keys.
//!
//! The samples may be of more kinds than one dictionary has room for, as when a file is loaded. Each kind then gets its own
//! (`kinds.rs`), and the attempt goes on with more samples, taken from the strings that shrink least.

use super::encoders::Encoders;
use super::kinds;
use crate::memory::aside;
use crate::store::compression::{Encoder, Frame};

/// The samples for the first dictionary and for later ones, in bytes.
const FIRST_SAMPLES_BYTES: usize = 256 << 10;
const SAMPLES_BYTES: usize = 1 << 20;
/// An attempt that goes on doubles its samples up to this.
const MAX_SAMPLES_BYTES: usize = 8 << 20;
/// So many will do in a cache that is full, and for one kind.
const MIN_SAMPLES_BYTES: usize = 64 << 10;
/// zstd refuses fewer samples, less the one for judging.
const MIN_SAMPLES: usize = 9;
/// A dictionary has one byte for so many of its samples, or of those of one kind, up to a size.
const SAMPLE_BYTES_PER_BYTE: usize = 16;
const KIND_BYTES_PER_BYTE: usize = 4;
const MAX_DICTIONARY_BYTES: usize = 64 << 10;
/// Training ends after so many kinds that have gained nothing.
const MAX_FAILED_KINDS: usize = 3;
/// A string is a sample unless it shrinks more than the others by this factor.
const SAMPLING_FACTOR: f32 = 1.125;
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

/// What dictionaries are trained on and judged by. The strings lie one after another.
#[derive(Default)]
pub(super) struct Samples {
    bytes: Vec<u8>,
    lens: Vec<usize>,
}

/// The result of a training.
#[derive(Default)]
pub(super) struct Lesson {
    /// New encoders, and the factor by which they make the samples smaller.
    pub(super) better: Option<(Encoders, f32)>,
    /// Whether more samples may yield dictionaries for more kinds.
    is_incomplete: bool,
}

impl Samples {
    fn add(&mut self, plain: &[u8]) {
        let sample = &plain[..plain.len().min(MAX_SAMPLE_BYTES)];
        aside(|| {
            self.bytes.extend_from_slice(sample);
            self.lens.push(sample.len());
        });
    }

    /// Trains a dictionary for all samples, and then one for each kind that still lacks much. This takes long.
    pub(super) fn improve_on(self, present: &Encoders) -> Lesson {
        aside(|| {
            let mut rest = &self.bytes[..];
            let all = Vec::from_iter(self.lens.iter().filter_map(|len| rest.split_off(..*len)));
            let mut better = train(present, &all, SAMPLE_BYTES_PER_BYTE);
            let kinds = kinds::sort(&all, better.as_ref().unwrap_or(present));
            let (mut gained, mut failed, mut untried_bytes) = (0, 0, 0);
            for kind in kinds {
                let bytes = kind.iter().map(|sample| sample.len()).sum::<usize>();
                if kind.len() < MIN_SAMPLES || bytes < MIN_SAMPLES_BYTES {
                    untried_bytes += bytes;
                } else if failed == gained + MAX_FAILED_KINDS {
                    break;
                } else if let Some(new) =
                    train(better.as_ref().unwrap_or(present), &kind, KIND_BYTES_PER_BYTE)
                {
                    (better, gained) = (Some(new), gained + 1);
                } else {
                    failed += 1;
                }
            }
            let with_gain = |new: Encoders| {
                let gain = judge(present, &all) as f32 / judge(&new, &all).max(1) as f32;
                (new, gain)
            };
            let is_incomplete = gained > 0 || failed == 0 && 8 * untried_bytes > self.bytes.len();
            Lesson { better: better.map(with_gain), is_incomplete }
        })
    }
}

/// The `present` encoders and a new one, if that makes these `samples` a tenth smaller.
fn train(present: &Encoders, samples: &[&[u8]], bytes_per_byte: usize) -> Option<Encoders> {
    let (mut bytes, mut lens) = (Vec::new(), Vec::new());
    for sample in samples.chunks(JUDGING_EVERY).flat_map(|some| some.iter().take(JUDGING_EVERY - 1)) {
        if bytes.len() < SAMPLES_BYTES {
            bytes.extend_from_slice(sample);
            lens.push(sample.len());
        }
    }
    let new =
        present.with(Encoder::train(&bytes, &lens, MAX_DICTIONARY_BYTES.min(bytes.len() / bytes_per_byte))?);
    let (before, after) = (judge(present, samples), judge(&new, samples));
    (10 * after <= 9 * before && after > 0).then_some(new)
}

/// The compressed size of the `samples` that are kept back from training.
fn judge(encoders: &Encoders, samples: &[&[u8]]) -> usize {
    let size =
        |plain: &&[u8]| Frame::of(plain, encoders.choose(plain)).map_or(plain.len(), |frame| frame.size());
    samples.iter().skip(JUDGING_EVERY - 1).step_by(JUDGING_EVERY).map(size).sum()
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
    /// The strings since sampling began, or those of the present window of a pause.
    recent: Sizes,
    /// What those among them take that are samples.
    sampled_bytes: usize,
    /// How many bytes of samples are to be taken; 0 once fewer had to do.
    wanted_bytes: usize,
    /// Whether the present attempt has yielded a dictionary.
    has_gained: bool,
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
        Learning {
            phase,
            recent: Sizes::default(),
            sampled_bytes: 0,
            wanted_bytes: FIRST_SAMPLES_BYTES,
            has_gained: false,
            cause: Cause::First,
            routines: 0,
            alarms: 0,
        }
    }
}

impl Learning {
    /// Notes that a new string takes `stored` bytes. If that returns samples, train on them, and then call [`Learning::end_training`].
    pub(super) fn note(&mut self, plain: &[u8], stored: usize) -> Option<Samples> {
        let sizes = Sizes { plain: plain.len(), stored };
        match &mut self.phase {
            Phase::Sampling(samples) => {
                self.recent.add(sizes);
                if self.wanted_bytes == FIRST_SAMPLES_BYTES
                    || sizes.ratio() <= self.recent.ratio() * SAMPLING_FACTOR
                {
                    samples.add(plain);
                    self.sampled_bytes += stored;
                }
                return self.take_samples(self.wanted_bytes);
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
                (self.phase, self.wanted_bytes) = (Phase::Sampling(Samples::default()), SAMPLES_BYTES);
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
        self.take_samples(MIN_SAMPLES_BYTES).inspect(|_| self.wanted_bytes = 0)
    }

    fn has_samples(&self, bytes: usize) -> bool {
        matches!(&self.phase, Phase::Sampling(samples) if samples.bytes.len() >= bytes + bytes / (JUDGING_EVERY - 1))
    }

    fn take_samples(&mut self, bytes: usize) -> Option<Samples> {
        match self.has_samples(bytes).then(|| std::mem::replace(&mut self.phase, Phase::Training))? {
            Phase::Sampling(samples) => Some(samples),
            _ => None,
        }
    }

    /// Goes on with the attempt, or pauses.
    pub(super) fn end_training(&mut self, lesson: &Lesson) {
        let (recent, sampled) = (std::mem::take(&mut self.recent), std::mem::take(&mut self.sampled_bytes));
        self.has_gained |= lesson.better.is_some();
        if lesson.is_incomplete && (1..MAX_SAMPLES_BYTES).contains(&self.wanted_bytes) {
            self.wanted_bytes = SAMPLES_BYTES.max(2 * self.wanted_bytes);
            self.phase = Phase::Sampling(Samples::default());
            return;
        }
        // A success lengthens the pauses too. Kinds of strings that take turns would otherwise have the database swept for ever.
        match (self.cause, std::mem::take(&mut self.has_gained)) {
            (Cause::First, true) => {}
            (Cause::Alarm, true) => {
                // Only the routine attempt comes sooner for a new kind, as its first samples were mixed with the old one.
                self.routines = self.routines.min(self.alarms);
                self.alarms += 1;
            }
            (Cause::Alarm, false) => self.alarms += 1,
            (Cause::Routine, true) => self.routines += 1,
            (Cause::First | Cause::Routine, false) => {
                self.routines += 1;
                self.alarms = self.alarms.min(MAX_DOUBLINGS).saturating_sub(1);
            }
        }
        let gain = lesson.better.as_ref().map_or(1.0, |(_, gain)| *gain);
        let expected_ratio = recent.plain as f32 / ((recent.stored - sampled) as f32 + sampled as f32 / gain);
        self.phase = Phase::Pausing { seen: 0, expected_ratio };
    }

    pub(super) fn is_training(&self) -> bool {
        matches!(self.phase, Phase::Training)
    }

    /// Whether no attempt has followed the first.
    pub(super) fn is_first(&self) -> bool {
        self.cause == Cause::First
    }

    /// Whether the first dictionaries are being trained, which usually halves what the strings take.
    pub(super) fn awaits_first(&self) -> bool {
        self.is_first() && self.is_training()
    }
}

#[cfg(all(test, feature = "compression"))]
mod tests {
    use super::*;
    use crate::store::compression::samples::record;

    struct Database {
        learning: Learning,
        encoders: Encoders,
        rng: fastrand::Rng,
    }

    impl Database {
        fn new() -> Database {
            Database {
                learning: Learning::default(),
                encoders: Encoders::default(),
                rng: fastrand::Rng::with_seed(1),
            }
        }

        /// Writes a string of `len` bytes for each of the `kinds`. Returns the number of trainings, and the size of the last 100 strings.
        fn write(&mut self, len: usize, kinds: impl Iterator<Item = u64>) -> (usize, usize) {
            let (mut trainings, mut sizes) = (0, Vec::new());
            for kind in kinds {
                let plain = record(kind, len, &mut self.rng);
                let stored =
                    Frame::of(&plain, self.encoders.choose(&plain)).map_or(plain.len(), |frame| frame.size());
                sizes.push(stored);
                let Some(samples) = self.learning.note(&plain, stored) else { continue };
                let lesson = samples.improve_on(&self.encoders);
                trainings += 1;
                self.learning.end_training(&lesson);
                if let Some((better, _)) = lesson.better {
                    self.encoders = better;
                }
            }
            (trainings, sizes.iter().rev().take(100).sum())
        }
    }

    #[test]
    fn the_dictionary_follows_the_data_and_stays_while_that_does() {
        let mut db = Database::new();
        let mut write = |kind, megabytes: usize| db.write(1024, std::iter::repeat_n(kind, megabytes << 10));
        let [first, later, other] = [write(1, 1), write(1, 19), write(2, 2)];
        assert_eq!([first.0, later.0, other.0], [1, 2, 1]);
        assert!([first.1, later.1, other.1].iter().all(|bytes| *bytes < 100 * 1024 / 3));
        let trainings: usize = (0..30).map(|turn| write(1 + turn % 2, 2).0).sum();
        assert!(trainings < 12, "{trainings} trainings for two kinds that take turns");
    }

    #[test]
    fn kinds_shrink_as_much_when_they_are_mixed_as_when_one_comes_alone() {
        for (kinds, len) in [(8, 14_000), (30, 4000)] {
            let (_, alone) = Database::new().write(len, std::iter::repeat_n(1, (2 << 20) / len));
            let (_, mixed) = Database::new().write(len, (1..=kinds).cycle().take((12 << 20) / len));
            assert!(10 * mixed < 11 * alone, "{kinds} kinds take {mixed} bytes, and one {alone}");
        }
    }
}
