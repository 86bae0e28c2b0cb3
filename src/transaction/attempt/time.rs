//! The one time against which all commands of an attempt set and check TTLs, on whichever nodes they run.
//!
//! It is fixed when the first command is sent, which may be before that command has its locks. If a key expires in
//! between, the attempt would find it missing while other keys with the same TTL still exist. The key's node then answers
//! with a later time, and does not vote (`participant/step.rs`). The next attempt takes its locks first.

use super::Abort;
use crate::state::unix_ms;

#[derive(Default)]
pub(in crate::transaction) struct Time {
    /// Unix time. Until it is fixed, this is the latest time at which a node has granted locks.
    ms: i64,
    is_fixed: bool,
    /// Whether the node of the present step is to fix it.
    is_left_to_node: bool,
    /// Whether the attempt ends if its time turns out to be too early.
    pub(in crate::transaction) may_abort: bool,
}

impl Time {
    /// The time for commands that run now.
    pub(super) fn fix(&mut self) -> i64 {
        if !self.is_fixed {
            self.set(self.ms.max(unix_ms()));
        }
        self.ms
    }

    pub(in crate::transaction) fn set(&mut self, ms: i64) {
        self.ms = ms;
        self.is_fixed = true;
    }

    /// The time to send with steps to this many `nodes`; `None` leaves it open. It is left open for steps without work,
    /// and for a single node, which can read its own clock once it has the locks.
    pub(super) fn for_steps(&mut self, nodes: usize, have_work: bool) -> Option<i64> {
        self.is_left_to_node = have_work && nodes == 1;
        (self.is_fixed || (have_work && nodes > 1)).then(|| self.fix())
    }

    /// Notes the time with which a step was answered.
    pub(super) fn note(&mut self, answered_ms: i64) -> Result<(), Abort> {
        if self.is_fixed {
            return if answered_ms > self.ms && self.may_abort { Err(Abort::Late) } else { Ok(()) };
        }
        if self.is_left_to_node {
            self.set(answered_ms);
        } else {
            self.ms = self.ms.max(answered_ms);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_fixed_by_the_first_work_and_follows_all_earlier_locks() {
        let ahead_ms = unix_ms() + 60_000;
        let mut time = Time { may_abort: true, ..Time::default() };
        assert_eq!(time.for_steps(2, false), None);
        assert_eq!([time.note(ahead_ms), time.note(5)], [Ok(()); 2]);
        assert_eq!(time.for_steps(2, true), Some(ahead_ms));
        assert_eq!([time.note(ahead_ms), time.note(ahead_ms + 1)], [Ok(()), Err(Abort::Late)]);

        let mut time = Time::default();
        assert_eq!(
            (time.for_steps(1, true), time.note(5), time.for_steps(1, false)),
            (None, Ok(()), Some(5))
        );
    }
}
