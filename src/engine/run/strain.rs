//! Notices that a worker runs one slow command after another, and which commands these are. `worker/line.rs` acts on that.
//!
//! A quick command pays one comparison. Only CPU time counts, so a busy machine changes the order of no requests.

use crate::engine::client::Client;
use crate::engine::table::Row;
use crate::engine::table::command::Group;
use crate::process::{thread_cpu_ns, uptime_ns};
use crate::state::State;
use std::cell::RefCell;
use std::time::Duration;

/// A command that takes longer is slow.
const SLOW_NS: u64 = 250_000;
/// Once slow commands have taken so long together, a break is due.
const SLICE_NS: u64 = 10_000_000;
/// A break lasts this fraction (1/n) of the work before it.
const WORK_PER_BREAK: u64 = 32;
const MAX_BREAK_NS: u64 = 20_000_000;
/// A command that takes longer than this was really slow: a thread is hardly ever preempted for that long.
const LONG_NS: u64 = 100_000_000;
/// After so long without a slow command, the earlier ones are forgotten.
const FORGET_AFTER_NS: u64 = 200_000_000;
/// A JSON command that takes longer ends its client's turn. Each command has a budget of its own, so a pipeline of them
/// would keep other clients waiting.
const LONG_PATH_NS: u64 = 1_000_000;

thread_local! {
    /// `None` in a thread that serves no connections, such as the simulation's, whose runs must not depend on real time.
    static STRAIN: RefCell<Option<Strain>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct Strain {
    /// When the thread's CPU time was last read, and what it was.
    read_ns: u64,
    cpu_ns: u64,
    /// When the last slow command ended.
    ended_ns: u64,
    /// The CPU time of slow commands since the last break.
    spent_ns: u64,
    /// The commands that have been slow, by number.
    rows: Vec<usize>,
}

impl Strain {
    /// Counts a command that has run from `began_ns` until `now_ns`, when the thread has used `cpu_ns` in all.
    fn add(&mut self, row: usize, began_ns: u64, now_ns: u64, cpu_ns: u64) {
        // The CPU time was not read when the command began. So assume that the thread was busy from the last reading
        // until then, and charge the command with the rest. That undercounts a command that has first waited for its
        // partitions, so a very long one is charged with up to its whole duration.
        let used_ns = cpu_ns.saturating_sub(self.cpu_ns);
        let took_ns = now_ns - began_ns;
        let own_ns = if took_ns > LONG_NS {
            used_ns.min(took_ns)
        } else {
            used_ns.saturating_sub(began_ns.saturating_sub(self.read_ns))
        };
        self.read_ns = now_ns;
        self.cpu_ns = cpu_ns;
        // A script or a transaction is also slow if one of its commands was.
        if own_ns <= SLOW_NS && began_ns >= self.ended_ns {
            return;
        }
        if !self.lasts_at(began_ns) {
            self.spent_ns = 0;
            self.rows.clear();
        }
        self.ended_ns = now_ns;
        self.spent_ns += own_ns;
        if !self.rows.contains(&row) {
            self.rows.push(row);
        }
    }

    fn lasts_at(&self, now_ns: u64) -> bool {
        now_ns < self.ended_ns + FORGET_AFTER_NS
    }
}

fn with<R: Default>(work: impl FnOnce(&mut Strain) -> R) -> R {
    STRAIN.with_borrow_mut(|strain| strain.as_mut().map(work).unwrap_or_default())
}

/// Begins to watch the commands of this thread.
pub(crate) fn watch() {
    STRAIN.set(Some(Strain::default()));
}

/// Notes a command that has just run for `nanos` ns, and still holds this many `partitions`. Ends the turn of its
/// `client` if a break is due.
#[inline(always)]
pub(crate) fn note(state: &State, client: &mut Client, row: &Row, partitions: usize, nanos: u64) {
    if nanos > SLOW_NS {
        note_slow(state, client, row, partitions, nanos);
    }
}

#[cold]
#[inline(never)]
fn note_slow(state: &State, client: &mut Client, row: &Row, partitions: usize, nanos: u64) {
    let now_ns = uptime_ns();
    with(|strain| strain.add(row.id, now_ns.saturating_sub(nanos), now_ns, thread_cpu_ns()));
    if partitions > 1 && is_break_due() {
        // The rest holds back other requests for several partitions. It lasts half of the break, and they get the other
        // half.
        state.keyspace.queue.rest(Duration::from_nanos(break_ns() / 2));
    }
    client.pipeline.ends_batch |=
        is_break_due() || (nanos > LONG_PATH_NS && row.command.group == Group::Json);
}

/// Whether other work should come before further slow commands.
pub(crate) fn is_break_due() -> bool {
    with(|strain| strain.spent_ns >= SLICE_NS && strain.lasts_at(uptime_ns()))
}

/// The length of the break that is due.
pub(crate) fn break_ns() -> u64 {
    with(|strain| MAX_BREAK_NS.min(strain.spent_ns / WORK_PER_BREAK))
}

/// Notes that other work has had its time.
pub(crate) fn end_break() {
    with(|strain| strain.spent_ns = 0);
}

/// Whether this command has been slow lately.
pub(crate) fn was_slow(row: &Row) -> bool {
    with(|strain| strain.rows.contains(&row.id) && strain.lasts_at(uptime_ns()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cpu_time_of_recent_commands_counts_and_only_once() {
        const MS: u64 = 1_000_000;
        let mut strain = Strain::default();
        let mut add = |row: usize, began_ms: u64, now_ms: u64, cpu_ms: u64| {
            strain.add(row, began_ms * MS, now_ms * MS, cpu_ms * MS);
            (strain.spent_ns / MS, strain.rows.clone())
        };
        assert_eq!(add(1, 50, 100, 50), (0, vec![]), "the thread has lost its core");
        assert_eq!(add(2, 101, 108, 58), (7, vec![2]));
        assert_eq!(add(3, 100, 108, 58), (7, vec![2, 3]), "the script of that command");
        assert_eq!(add(4, 1108, 1110, 1060), (2, vec![4]), "a second later");
        assert_eq!(add(5, 2000, 2300, 1400), (300, vec![5]), "a long one, after a wait");
    }
}
