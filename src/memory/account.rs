//! The memory budget of requests: each has an [`Account`], and the node keeps their sum.
//!
//! An account *books* memory that it is about to allocate, so that nobody else counts on it. It *holds* its replies, those that
//! it has and those that it expects. The budget is *used up* once the accounts have a quarter as much as is free. Large requests
//! then wait (`line.rs`), and the other three quarters let those finish that have begun.
//!
//! Waits cannot form a cycle. A request waits only at its client's node, with no locks. To book, it waits with an empty account.
//! To hold, it waits while it holds nothing, and only for what others hold.
//!
//! Invariant: an account of few bytes is empty, so that small requests write to nothing that workers share.

use super::line::{self, Line, Precedence, Verdict};
use super::reserve::{USED_UP, note_pressure};
use super::room::measure_before;
use super::{ALWAYS_ALLOWED, Copies, For, SMALL_BYTES, bytes_aside, room};
use crate::process::uptime_ns;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// Replies up to this length are in no account, and never wait.
pub(crate) const SMALL_REPLY_BYTES: usize = 64 << 10;
/// The budget is one part in this many of the free memory.
const BUDGET_DIVISOR: usize = 4;

/// The sums of all accounts.
static BOOKED: AtomicUsize = AtomicUsize::new(0);
static HELD: AtomicUsize = AtomicUsize::new(0);
/// What was held when a line was stuck, as by a slow reader. Others then run one at a time, instead of waiting for it.
static TOLERATED: AtomicUsize = AtomicUsize::new(0);

/// The memory of a request or of other work, which counts until this is dropped.
#[derive(Default)]
#[must_use = "the memory counts only while the account lives"]
pub(crate) struct Account {
    booked: usize,
    held: usize,
}

impl Account {
    /// An account with `bytes` booked, if they are free. For work that has begun, and cannot wait.
    #[inline]
    pub(crate) fn of(bytes: usize) -> Option<Account> {
        let mut account = Account::default();
        measure_before(bytes);
        (bytes <= SMALL_BYTES || account.book(bytes, room(For::Work))).then_some(account)
    }

    /// The same for work that can be undone and tried again. The error tells whether that would help.
    pub(crate) fn or_later(bytes: usize) -> Result<Account, Verdict> {
        Account::of(bytes)
            .ok_or_else(|| if bytes <= room(For::Work) / 2 { Verdict::Wait } else { Verdict::Never })
    }

    /// Gives back everything, and returns what to book again. More could keep its own request from getting memory [later](Account::or_later).
    pub(crate) fn make_way(&mut self) -> usize {
        let booked = self.booked;
        self.settle(0);
        booked.min(budget())
    }

    /// [`Account::of`] for work that may be left out, and is once the budget is used up.
    pub(crate) fn within_budget(bytes: usize) -> Option<Account> {
        let mut account = Account::default();
        account.book_within_budget(bytes).then_some(account)
    }

    /// An account that holds `bytes` of replies for another node; `None` if that node should ask again. Its request has been
    /// admitted there, so it may exceed this node's budget. Otherwise two busy nodes would refuse each other for ever.
    pub(crate) fn for_peer(bytes: usize) -> Option<Account> {
        let mut account = Account::default();
        if bytes > SMALL_REPLY_BYTES && HELD.load(Relaxed) > BUDGET_DIVISOR * budget() {
            return None;
        }
        account.hold(bytes);
        Some(account)
    }

    /// Raises its booking to `bytes`, for work that runs in slices beside any number of others; false if these are not free.
    pub(crate) fn raise_to(&mut self, bytes: usize) -> bool {
        // About half of such a booking has been allocated already.
        let most = || room(For::Request(BOOKED.load(Relaxed) / 2)) / 2 * 3;
        bytes <= self.booked.max(SMALL_REPLY_BYTES / 2) || self.book(bytes - self.booked, most())
    }

    /// Books `bytes` for a new request, if it is its turn.
    pub(crate) fn book_in_turn(&mut self, bytes: usize, precedence: &mut Precedence) -> Verdict {
        measure_before(bytes);
        let room = room(For::Work);
        if bytes > room.saturating_add(HELD.load(Relaxed)) {
            return Verdict::Never;
        }
        let book = |is_stuck| {
            tolerate_if(is_stuck);
            if is_stuck { self.book(bytes, room) } else { self.book_within_budget(bytes) }
        };
        Line::Book.ask(precedence, book)
    }

    /// Holds the memory for replies of about `bytes`; false if the request has to wait.
    /// Whether the replies fit at all shows when they are written.
    pub(crate) fn expect_in_turn(&mut self, bytes: usize, precedence: &mut Precedence) -> bool {
        let may_begin = |is_stuck| {
            tolerate_if(is_stuck);
            HELD.load(Relaxed) <= most_held()
        };
        let is_admitted = self.held > 0 || Line::Hold.ask(precedence, may_begin) == Verdict::Admitted;
        if is_admitted {
            self.expect(bytes);
        }
        is_admitted
    }

    /// The same for a request that is running, and whose replies grow. If this fails, it has to give them up.
    pub(crate) fn try_expect(&mut self, bytes: usize) -> bool {
        let is_covered = self.held >= Copies::Reply.of(bytes).min(budget());
        let may_grow = is_covered || HELD.load(Relaxed).saturating_sub(self.held) <= most_held();
        may_grow && self.expect_in_turn(bytes, &mut Precedence::Behind)
    }

    /// Holds the memory for replies of about `bytes`, whatever others have.
    pub(crate) fn expect(&mut self, bytes: usize) {
        // An estimate may be far too high. A little more than the budget is enough to run alone.
        self.hold(Copies::Reply.of(bytes).min(budget() / 4 * 5).max(self.held));
    }

    /// Sets the bytes that it holds.
    #[inline]
    pub(crate) fn hold(&mut self, bytes: usize) {
        let bytes = if bytes > SMALL_REPLY_BYTES { bytes } else { 0 };
        if bytes != self.held {
            HELD.fetch_add(bytes.wrapping_sub(self.held), SeqCst);
            self.held = bytes;
            review();
        }
    }

    pub(crate) fn held(&self) -> usize {
        self.held
    }

    /// Gives back all but the bytes of `unsent` replies.
    #[inline]
    pub(crate) fn settle(&mut self, unsent: usize) {
        if self.booked != 0 {
            BOOKED.fetch_sub(std::mem::take(&mut self.booked), SeqCst);
            line::wake_first();
        }
        self.hold(unsent);
    }

    fn book_within_budget(&mut self, bytes: usize) -> bool {
        let left = most_held().checked_sub(HELD.load(Relaxed));
        left.is_some_and(|left| self.book(bytes, room(For::Work).min(bytes.saturating_add(left))))
    }

    /// Books `bytes`, unless all bookings would then exceed `most`.
    fn book(&mut self, bytes: usize, most: usize) -> bool {
        let with_these = |booked: usize| booked.checked_add(bytes).filter(|all| *all <= most);
        let is_booked = BOOKED.fetch_update(Relaxed, Relaxed, with_these).is_ok();
        if is_booked {
            self.booked += bytes;
        }
        is_booked
    }
}

impl Drop for Account {
    #[inline]
    fn drop(&mut self) {
        self.settle(0);
    }
}

/// About the length of `count` replies, of which the first has so many `bytes`.
pub(crate) fn guess_replies(bytes: usize, count: usize) -> usize {
    /// One long reply in a pipeline of short ones must not use up the budget of a large node.
    const MAX_GUESSED_BYTES: usize = 32 << 20;
    bytes.saturating_mul(count).min(bytes.saturating_add(MAX_GUESSED_BYTES))
}

pub(super) fn budget() -> usize {
    (room(For::Work) / BUDGET_DIVISOR).max(ALWAYS_ALLOWED / 2)
}

/// How many bytes of answers one pipeline should have at once.
pub(crate) fn window() -> usize {
    budget() / 2
}

/// Whether so many `bytes` exceed the [`window`]. For a few, that reads none of the counts that other workers write.
#[inline]
pub(crate) fn fills_window(bytes: usize) -> bool {
    bytes > ALWAYS_ALLOWED / 4 && bytes > window()
}

/// How much may be held when a further request begins.
fn most_held() -> usize {
    budget().max(TOLERATED.load(Relaxed))
}

fn tolerate_if(is_stuck: bool) {
    if is_stuck {
        TOLERATED.store(HELD.load(Relaxed), Relaxed);
    }
}

/// Notes whether replies have used up the budget, which also changes with the free memory, and has the first waiters ask again.
#[inline(never)]
pub(super) fn review() {
    let held = HELD.load(Relaxed);
    if held < TOLERATED.load(Relaxed) {
        TOLERATED.store(held, Relaxed);
    }
    note_pressure(USED_UP, held > budget());
    line::wake_first();
}

/// Whether a link's queue of so many `unsent` bytes must shrink before more is added. No account covers it, but it drains
/// whatever the requests of either node wait for.
pub(crate) fn is_backed_up(unsent: usize) -> bool {
    // Values that are sent from where they are stored take no memory.
    unsent > SMALL_BYTES && unsent.min(bytes_aside()) > budget() / 2
}

/// Whether an answer of `bytes` has to wait, for a request that is not admitted yet. Answers that wait in links for those of a slow
/// node are in no account, so this also looks at all buffers.
pub(crate) fn is_beyond_budget(bytes: usize) -> bool {
    let buffers = bytes_aside();
    (bytes > SMALL_REPLY_BYTES && super::is_used_up()) || (buffers > ALWAYS_ALLOWED && buffers > budget())
}

/// Whether buffers other than so many `own` bytes take more than the budget. Most buffers are freed soon, so what does not fit
/// now may fit later.
pub(crate) fn is_taken_by_others(own: usize) -> bool {
    bytes_aside().saturating_sub(own) > budget()
}

/// Whether [`is_taken_by_others`] holds now, or held at any call of this function in the last half second. A crowd of
/// transactions that has just freed its buffers still has undo logs and votes, which count as data.
pub(crate) fn was_taken_by_others(own: usize) -> bool {
    const MOMENT_NS: u64 = 500_000_000;
    static UNTIL_NS: AtomicU64 = AtomicU64::new(0);
    let now_ns = uptime_ns();
    if is_taken_by_others(own) {
        UNTIL_NS.store(now_ns + MOMENT_NS, Relaxed);
    }
    now_ns < UNTIL_NS.load(Relaxed)
}

/// Whether replies take twice the budget.
pub(crate) fn is_overdrawn() -> bool {
    HELD.load(Relaxed) > 2 * budget()
}

/// The bytes in all accounts.
pub(crate) fn bytes_in_accounts() -> usize {
    BOOKED.load(Relaxed) + HELD.load(Relaxed)
}
