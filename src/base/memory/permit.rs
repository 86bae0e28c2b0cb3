//! The memory of work in progress: its buffer owns a [`Permit`], and the node keeps their sums.
//!
//! | pool | has | while it is large |
//! |---|---|---|
//! | [`INPUT`] | requests that are still arriving | they are read one at a time (`upload.rs`) |
//! | [`WORK`] | what is about to be allocated, so that nobody else counts on it | large requests wait |
//! | [`REPLIES`] | unsent replies, and those that are expected | large requests wait |
//! | [`CHANGES`] | undo logs and votes | what does not fit beside them waits or starts again |
//! | [`MESSAGES`] | what will be allocated to encode them, and can then neither be refused nor wait | there is that much less room for all else |
//!
//! The *budget* is a quarter of the free memory. Beyond it large requests wait (`line.rs`), and the other three quarters let those
//! finish that have begun.
//!
//! The pools are separate so that waits cannot form a cycle. A request waits only at its client's node, with no locks. It goes from
//! input to work to replies, and waits for a pool only while it has nothing of that or a later one.
//!
//! Invariant: a permit for few bytes is empty, so that small requests write to nothing that workers share.

use super::line::{self, Line, Precedence, Verdict};
use super::reserve::{USED_UP, note_pressure, note_used};
use super::room::measure_before;
use super::{ALWAYS_ALLOWED, Copies, For, SMALL_BYTES, bytes_aside, room};
use crossbeam::utils::CachePadded;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

pub(super) const INPUT: usize = 0;
const WORK: usize = 1;
pub const REPLIES: usize = 2;
pub const CHANGES: usize = 3;
pub const MESSAGES: usize = 4;

/// Replies and other buffers up to this length need no permit, and never wait.
pub const SMALL_REPLY_BYTES: usize = 64 << 10;
/// The same for changes. It is less, as one transaction has a permit in each of its partitions.
const SMALL_CHANGE_BYTES: usize = 4 << 10;
/// The [`window`] of a full node.
pub const MIN_WINDOW_BYTES: usize = ALWAYS_ALLOWED / 4;
/// The budget is one part in this many of the free memory.
const BUDGET_DIVISOR: usize = 4;

static SUMS: [CachePadded<AtomicUsize>; 5] = [const { CachePadded::new(AtomicUsize::new(0)) }; 5];
/// The sum of replies when a line was stuck, as by a slow reader. Others then run one at a time, instead of waiting for it.
static TOLERATED: AtomicUsize = AtomicUsize::new(0);

/// Bytes that count in a pool until this is dropped.
#[derive(Default)]
#[must_use = "the memory counts only while the permit lives"]
pub struct Permit<const POOL: usize = WORK>(usize);

impl<const POOL: usize> Permit<POOL> {
    pub fn bytes(&self) -> usize {
        self.0
    }

    /// Grows or shrinks to `bytes`, whatever others have.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        let least = if POOL == CHANGES { SMALL_CHANGE_BYTES } else { SMALL_REPLY_BYTES };
        let bytes = if bytes > least { bytes } else { 0 };
        if bytes != self.0 {
            self.change(bytes);
        }
    }

    #[inline(never)]
    fn change(&mut self, bytes: usize) {
        SUMS[POOL].fetch_add(bytes.wrapping_sub(self.0), SeqCst);
        self.0 = bytes;
        match POOL {
            REPLIES => review(),
            MESSAGES => note_used(super::used()),
            _ if bytes == 0 => line::wake_first(),
            _ => {}
        }
    }
}

impl<const POOL: usize> Drop for Permit<POOL> {
    #[inline]
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Permit<WORK> {
    /// A permit for `bytes`, if they are free. For work that has begun, and cannot wait.
    #[inline]
    pub fn of(bytes: usize) -> Option<Permit> {
        let mut permit = Permit(0);
        measure_before(bytes);
        (bytes <= SMALL_BYTES || permit.book(bytes, room(For::Work))).then_some(permit)
    }

    /// The same for work that can be undone and tried again. The error tells whether that would help.
    pub fn or_later(bytes: usize) -> Result<Permit, Verdict> {
        Permit::of(bytes)
            .ok_or_else(|| if bytes <= room(For::Work) / 2 { Verdict::Wait } else { Verdict::Never })
    }

    /// [`Permit::of`] for work that may be left out, and is once the budget is used up.
    pub fn within_budget(bytes: usize) -> Option<Permit> {
        let mut permit = Permit(0);
        permit.book_within_budget(bytes).then_some(permit)
    }

    /// Gives back everything, and returns what to book again. More could keep its own request from getting memory [later](Permit::or_later).
    pub fn make_way(&mut self) -> usize {
        let booked = std::mem::take(self).0;
        booked.min(budget())
    }

    /// Grows to `bytes`, for work that runs in slices beside any number of others; false if these are not free.
    pub fn raise_to(&mut self, bytes: usize) -> bool {
        // About half of such work has been allocated already.
        let most = || room(For::Request(sum(WORK) / 2)) / 2 * 3;
        bytes <= self.0.max(SMALL_REPLY_BYTES / 2) || self.book(bytes - self.0, most())
    }

    /// Grows by `bytes` for a new request, if it is its turn.
    pub fn book_in_turn(&mut self, bytes: usize, precedence: &mut Precedence) -> Verdict {
        measure_before(bytes);
        let room = room(For::Work);
        if bytes > room.saturating_add(sum(REPLIES) + sum(CHANGES)) {
            return Verdict::Never;
        }
        let book = |is_stuck| {
            tolerate_if(is_stuck);
            if is_stuck { self.book(bytes, room) } else { self.book_within_budget(bytes) }
        };
        Line::Book.ask(precedence, book)
    }

    fn book_within_budget(&mut self, bytes: usize) -> bool {
        let left = most_replies().checked_sub(sum(REPLIES));
        left.is_some_and(|left| self.book(bytes, room(For::Work).min(bytes.saturating_add(left))))
    }

    /// Grows by `bytes`, unless the pool would then exceed `most`.
    fn book(&mut self, bytes: usize, most: usize) -> bool {
        let with_these = |booked: usize| booked.checked_add(bytes).filter(|all| *all <= most);
        let is_booked = SUMS[WORK].try_update(Relaxed, Relaxed, with_these).is_ok();
        if is_booked {
            self.0 += bytes;
        }
        is_booked
    }
}

impl Permit<REPLIES> {
    /// A permit for `bytes` of replies to another node; `None` if that node should ask again. Its request has been
    /// admitted there, so it may exceed this node's budget. Otherwise two busy nodes would refuse each other for ever.
    pub fn for_peer(bytes: usize) -> Option<Self> {
        let mut permit = Self(0);
        if bytes > SMALL_REPLY_BYTES && sum(REPLIES) > BUDGET_DIVISOR * budget() {
            return None;
        }
        permit.set(bytes);
        Some(permit)
    }

    /// Grows for replies of about `bytes`; false if the request has to wait.
    /// Whether the replies fit at all shows when they are written.
    pub fn expect_in_turn(&mut self, bytes: usize, precedence: &mut Precedence) -> bool {
        let may_begin = |is_stuck| {
            tolerate_if(is_stuck);
            sum(REPLIES) <= most_replies()
        };
        let is_admitted = self.0 > 0 || Line::Hold.ask(precedence, may_begin) == Verdict::Admitted;
        if is_admitted {
            self.expect(bytes);
        }
        is_admitted
    }

    /// The same for a request that is running, and whose replies grow. If this fails, it has to give them up.
    pub fn try_expect(&mut self, bytes: usize) -> bool {
        let is_covered = self.0 >= Copies::Reply.of(bytes).min(budget());
        let may_grow = is_covered || sum(REPLIES).saturating_sub(self.0) <= most_replies();
        may_grow && self.expect_in_turn(bytes, &mut Precedence::Behind)
    }

    /// Grows for replies of about `bytes`, whatever others have.
    pub fn expect(&mut self, bytes: usize) {
        // An estimate may be far too high. A little more than the budget is enough to run alone.
        self.set(Copies::Reply.of(bytes).min(budget() / 4 * 5).max(self.0));
    }
}

/// The bytes of all permits in a `pool`.
#[inline]
pub(super) fn sum(pool: usize) -> usize {
    SUMS[pool].load(Relaxed)
}

/// The bytes of all permits but those of input.
pub fn bytes_in_permits() -> usize {
    [WORK, REPLIES, CHANGES, MESSAGES].into_iter().map(sum).sum()
}

/// About the length of `count` replies, of which the first has so many `bytes`.
pub fn guess_replies(bytes: usize, count: usize) -> usize {
    /// One long reply in a pipeline of short ones must not use up the budget of a large node.
    const MAX_GUESSED_BYTES: usize = 32 << 20;
    bytes.saturating_mul(count).min(bytes.saturating_add(MAX_GUESSED_BYTES))
}

pub(super) fn budget() -> usize {
    (room(For::Work) / BUDGET_DIVISOR).max(2 * MIN_WINDOW_BYTES)
}

/// How many bytes of answers one pipeline should have at once.
pub fn window() -> usize {
    budget() / 2
}

/// Whether so many `bytes` exceed the [`window`]. For a few, that reads none of the counts that other workers write.
#[inline]
pub fn fills_window(bytes: usize) -> bool {
    bytes > MIN_WINDOW_BYTES && bytes > window()
}

/// The most bytes of replies with which a further request begins.
fn most_replies() -> usize {
    budget().max(TOLERATED.load(Relaxed))
}

fn tolerate_if(is_stuck: bool) {
    if is_stuck {
        TOLERATED.store(sum(REPLIES), Relaxed);
    }
}

/// Notes whether replies have used up the budget, which also changes with the free memory, and has the first waiters ask again.
#[inline(never)]
pub(super) fn review() {
    let replies = sum(REPLIES);
    if replies < TOLERATED.load(Relaxed) {
        TOLERATED.store(replies, Relaxed);
    }
    note_pressure(USED_UP, replies > budget());
    line::wake_first();
}

/// Whether a link's queue of so many `unsent` bytes must shrink before more is added. No permit covers it, but it drains
/// whatever the requests of either node wait for.
pub fn is_backed_up(unsent: usize) -> bool {
    // Values that are sent from where they are stored take no memory.
    unsent > SMALL_BYTES && unsent.min(bytes_aside()) > budget() / 2
}

/// Whether an answer of `bytes` has to wait, for a request that is not admitted yet. Answers that wait in links for those of a slow
/// node have no permit, so this also looks at all buffers.
pub fn is_beyond_budget(bytes: usize) -> bool {
    let buffers = bytes_aside();
    (bytes > SMALL_REPLY_BYTES && super::is_used_up()) || (buffers > ALWAYS_ALLOWED && buffers > budget())
}

/// Whether buffers and uncommitted changes take more than the budget, apart from so many `own` bytes. Most of them are freed
/// soon, so what does not fit now may fit later.
pub fn is_taken_by_others(own: usize) -> bool {
    (bytes_aside() + sum(CHANGES)).saturating_sub(own) > budget()
}

/// Whether replies take twice the budget.
pub fn is_overdrawn() -> bool {
    sum(REPLIES) > 2 * budget()
}
