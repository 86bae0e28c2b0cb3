//! The dictionaries of one database on this node, and what else its partitions have in common.

use super::encoders::Encoders;
use super::learning::{Learning, Lesson, Samples};
use crate::state::keyspace::partition::PartitionSet;
use crate::store::compression::Frame;
use crate::store::db::Savings;
use crate::store::entry::{Entry, ValueRef};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// A dictionary that no string uses is kept for so many seconds. Strings that live for moments would otherwise have it trained
/// again and again.
const UNUSED_TIMEOUT_S: u32 = 3;

/// Numbers the sweeps of all databases, as these may be swapped.
static SWEEPS: AtomicU64 = AtomicU64::new(0);

/// Compresses the strings of one database.
pub(super) struct Codec {
    model: Mutex<Model>,
    /// Whether a thread trains for it. This changes under the lock of `model`, but outlasts a flush.
    has_trainer: AtomicBool,
    has_trained: Condvar,
    /// The number of the latest sweep.
    sweep: AtomicU64,
    /// The partitions in which more may be compressed: they are being swept, or have hot strings.
    pub(super) unfinished: Mutex<PartitionSet>,
    /// The [`Savings`] of all partitions.
    keys: AtomicUsize,
    saved_bytes: AtomicUsize,
    /// The memory of their hot strings.
    hot_bytes: AtomicUsize,
}

/// What a partition adds to the sums of a codec.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) savings: Savings,
    pub(super) hot_bytes: usize,
}

/// The dictionaries, and the samples for the next ones. Both contain pieces of users' strings.
#[derive(Default)]
struct Model {
    encoders: Arc<Encoders>,
    learning: Learning,
    /// Complete samples that wait for the trainer.
    samples: Option<Samples>,
    unused_s: u32,
    /// The seconds since the latest dictionary came.
    settled_s: u32,
}

impl Codec {
    pub(super) fn new() -> Codec {
        Codec {
            model: Mutex::default(),
            has_trainer: AtomicBool::new(false),
            has_trained: Condvar::new(),
            sweep: AtomicU64::new(SWEEPS.fetch_add(1, Relaxed)),
            unfinished: Mutex::new(PartitionSet::ALL),
            keys: AtomicUsize::new(0),
            saved_bytes: AtomicUsize::new(0),
            hot_bytes: AtomicUsize::new(0),
        }
    }

    pub(super) fn sweep(&self) -> u64 {
        self.sweep.load(Relaxed)
    }

    pub(super) fn begin_sweep(&self) {
        let mut unfinished = self.unfinished.lock();
        self.sweep.store(SWEEPS.fetch_add(1, Relaxed), Relaxed);
        *unfinished = PartitionSet::ALL;
    }

    /// See [`Compressor::compress`](crate::store::db::Compressor::compress).
    pub(super) fn compress(self: &Arc<Self>, entry: &mut Entry, is_new: bool) {
        let encoders = Arc::clone(&self.model.lock().encoders);
        let plain = match entry.value() {
            ValueRef::Compressed(text) => Cow::Owned(text.plain()),
            _ if let Some(plain) = entry.compressible() => Cow::Borrowed(plain),
            _ => return,
        };
        let encoder = encoders.choose(&plain);
        if matches!(entry.value(), ValueRef::Compressed(text) if text.is_made_by(encoder)) {
            return;
        }
        let frame = Frame::of(&plain, encoder);
        if is_new {
            let mut model = self.model.lock();
            let stored = frame.as_ref().map_or(plain.len(), Frame::size);
            if let Some(samples) = model.learning.note(&plain, stored) {
                self.train(model, samples);
            }
        }
        if let Some(frame) = frame {
            entry.compress(frame);
        }
    }

    /// Trains on the samples so far, if they are enough.
    pub(super) fn hurry(self: &Arc<Self>) {
        let mut model = self.model.lock();
        if let Some(samples) = model.learning.hurry() {
            self.train(model, samples);
        }
    }

    /// Has another thread look for better encoders.
    fn train(self: &Arc<Self>, mut model: MutexGuard<Model>, samples: Samples) {
        /// Many databases must not take all cores at once.
        static TURN: Mutex<()> = Mutex::new(());
        model.samples = Some(samples);
        if self.has_trainer.swap(true, Relaxed) {
            return;
        }
        drop(model);
        let codec = Arc::clone(self);
        let work = move || {
            while let Some((samples, present)) = codec.take_samples() {
                let turn = TURN.lock();
                codec.end_training(&present, samples.improve_on(&present));
                MutexGuard::unlock_fair(turn);
            }
            crate::memory::report();
        };
        if let Err(error) = std::thread::Builder::new().name("dictionary".into()).spawn(work) {
            tracing::warn!("cannot start a thread to train a dictionary: {error}");
            while let Some((_, present)) = self.take_samples() {
                self.end_training(&present, Lesson::default());
            }
        }
    }

    /// The trainer's next samples, and the encoders to improve on. If there are none, it has to end.
    fn take_samples(&self) -> Option<(Samples, Arc<Encoders>)> {
        let mut model = self.model.lock();
        self.has_trainer.store(model.samples.is_some(), Relaxed);
        Some((model.samples.take()?, Arc::clone(&model.encoders)))
    }

    fn end_training(&self, replaced: &Arc<Encoders>, lesson: Lesson) {
        let mut model = self.model.lock();
        // Otherwise the samples are from before a flush.
        if Arc::ptr_eq(&model.encoders, replaced) {
            model.learning.end_training(&lesson);
            if let Some((better, _)) = lesson.better {
                (model.encoders, model.settled_s) = (Arc::new(better), 0);
                self.begin_sweep();
            }
        }
        self.has_trained.notify_all();
    }

    /// Whether a full cache should wait for a dictionary. One that `evicts` is always full, and waits only for the first.
    pub(super) fn is_worth_awaiting(&self, evicts: bool) -> bool {
        let learning = &self.model.lock().learning;
        if evicts { learning.awaits_first() } else { learning.is_training() || learning.may_hurry() }
    }

    /// Whether it has seen few strings beyond the samples for its first dictionaries.
    pub(super) fn is_new(&self) -> bool {
        self.model.lock().learning.is_first()
    }

    /// Whether a sweep or a training is unfinished, or could begin.
    pub(super) fn has_work(&self) -> bool {
        let is_sweeping = !self.unfinished.lock().is_empty();
        is_sweeping || self.is_worth_awaiting(false)
    }

    /// Blocks the thread while a dictionary is being trained.
    pub(super) fn wait_for_training(&self) {
        self.has_trained.wait_while(&mut self.model.lock(), |model| model.learning.is_training());
    }

    /// Drops the dictionaries and the samples, which are users' data. Strings that are left keep their dictionaries.
    pub(super) fn forget(&self) {
        *self.model.lock() = Model::default();
        self.has_trained.notify_all();
    }

    /// Drops the dictionaries that no string has used for a while. Samples stay if they `are_wanted`: short strings shrink only with
    /// a dictionary, and may come slowly. Call this every second.
    pub(super) fn forget_if_unused(&self, are_wanted: bool) {
        let mut model = self.model.lock();
        let has_strings = self.keys.load(Relaxed) + self.hot_bytes() != 0;
        let is_used = has_strings || (are_wanted && !model.encoders.are_trained());
        model.unused_s = if is_used { 0 } else { model.unused_s + 1 };
        if model.unused_s == UNUSED_TIMEOUT_S {
            *model = Model::default();
            self.has_trained.notify_all();
        }
        model.settled_s = model.settled_s.saturating_add(1);
        if model.settled_s > UNUSED_TIMEOUT_S && !model.learning.is_training() {
            model.encoders = Arc::new(model.encoders.in_use());
        }
    }

    /// Replaces what a partition has added `before` by what it has `now`.
    pub(super) fn count(&self, before: Counts, now: Counts) {
        self.keys.fetch_add(now.savings.keys.wrapping_sub(before.savings.keys), Relaxed);
        self.saved_bytes.fetch_add(now.savings.bytes.wrapping_sub(before.savings.bytes), Relaxed);
        self.hot_bytes.fetch_add(now.hot_bytes.wrapping_sub(before.hot_bytes), Relaxed);
    }

    pub(super) fn hot_bytes(&self) -> usize {
        self.hot_bytes.load(Relaxed)
    }

    pub(super) fn savings(&self) -> Savings {
        Savings { keys: self.keys.load(Relaxed), bytes: self.saved_bytes.load(Relaxed) }
    }
}
