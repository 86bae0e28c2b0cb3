//! Which commands of a script are only queued, so that the script goes on without a round trip.
//!
//! - If the script ignores a reply, the command is expected not to fail.
//! - If a command on one key has returned the same number or nil many times in a row, it is expected to do so again.
//!   That happens in loops such as `n = n + redis.call('DEL', key)`, and across the combined scripts of a pipeline, for
//!   example if each checks that its job has no lock.
//!
//! The participant checks every expectation before the commit. If one was wrong, the next attempt expects less.

use super::lookahead::Lookahead;
use crate::engine::table::command::{Merge, Spread};
use crate::engine::table::{self, Row};
use crate::state::transaction::Expect;
use crate::text::number::parse_i64;
use hashbrown::HashMap;
use shoal_protocol::resp::{Args, Output, Proto};

/// How often in a row a command must have given a number before that is expected.
const STREAK: u32 = 64;
/// The same in a combined transaction. It is short, so a wrong expectation wastes little.
const COMBINED_STREAK: u32 = 4;
/// The most keys of one command whose counts are guessed one by one.
const MAX_COUNTED_KEYS: usize = 8;
/// Stands for nil among the numbers.
const NIL: i64 = i64::MIN;

/// What the scripts of one request may assume about replies that they do not wait for.
#[derive(Default)]
pub(super) struct Foresight {
    /// Set if numbers must not be guessed, as after a wrong expectation.
    guesses_nothing: bool,
    /// Set if every reply is waited for, as after a failure that no guessed number explains.
    waits_for_all: bool,
    is_combined: bool,
    /// Whether a number has been guessed since the last wrong expectation.
    has_guessed: bool,
    /// The last number that each command has returned, and how often in a row. The map's key is the command's row and
    /// the key's position in the script's call, which is 0 unless the call is [split](Foresight::counts_by_key).
    streaks: HashMap<(usize, usize), (i64, u32)>,
    pub(super) lookahead: Lookahead,
}

impl Foresight {
    /// Whether a script may go on while its commands are still queued.
    pub(super) fn queues(&self) -> bool {
        !self.waits_for_all
    }

    /// Makes scripts wait for every reply from now on.
    pub(super) fn stop(&mut self) {
        self.waits_for_all = true;
    }

    /// For the scripts of combined requests. Numbers are guessed only if some `have_strayed`, as the mirror otherwise
    /// answers without a round trip.
    pub(super) fn of_combined(have_strayed: bool) -> Foresight {
        Foresight { is_combined: true, guesses_nothing: !have_strayed, ..Foresight::default() }
    }

    /// Whether a number has been guessed. If so, a failed attempt may succeed when it is repeated without guesses.
    pub(super) fn has_guessed(&self) -> bool {
        self.has_guessed
    }

    /// Records that an attempt has failed in a command that was only queued. The next one guesses no numbers or, if
    /// this one has guessed none, waits for every reply.
    pub(super) fn expect_less(&mut self) {
        self.waits_for_all = !std::mem::take(&mut self.has_guessed);
        self.guesses_nothing = true;
    }

    /// Whether a command counts a few keys, as DEL does, and is best run for one at a time, so that each count can be guessed.
    pub(super) fn counts_by_key(&self, row: &Row, args: Args, wanted: Expect) -> bool {
        let guesses =
            self.is_combined && !self.guesses_nothing && !self.waits_for_all && wanted == Expect::Reply;
        guesses
            && row.command.spread == Spread::Keys(1, Merge::Sum)
            && (2..=MAX_COUNTED_KEYS).contains(&(args.len() - 1))
    }

    /// What to expect of a command for the key at this `place`. `wanted` is what the script needs to know of its reply.
    pub(super) fn expect(&mut self, row: &Row, place: usize, args: Args, wanted: Expect) -> Expect {
        if self.waits_for_all {
            return Expect::Reply;
        }
        let has_one_key = !table::is_whole(row.command) && (row.only_key > 0 || args.len() == 2);
        let may_guess = wanted == Expect::Reply && has_one_key && !self.guesses_nothing;
        if may_guess
            && let Some(&(number, count)) = self.streaks.get(&(row.id, place))
            && count >= if self.is_combined { COMBINED_STREAK } else { STREAK }
        {
            self.has_guessed = true;
            return Expect::Number(number);
        }
        wanted
    }

    /// Records the reply of a command for the key at this `place`.
    pub(super) fn note(&mut self, row: &Row, place: usize, reply: &[u8]) {
        match number_in(reply) {
            Some(number) => {
                let (last, count) = self.streaks.entry((row.id, place)).or_default();
                *count = if *last == number { count.saturating_add(1) } else { 1 };
                *last = number;
            }
            None => {
                self.streaks.remove(&(row.id, place));
            }
        }
    }
}

/// The value of an integer reply in wire format, or [`NIL`]; `None` for any other reply.
pub(super) fn number_in(reply: &[u8]) -> Option<i64> {
    if matches!(reply, b"$-1\r\n" | b"_\r\n") {
        return Some(NIL);
    }
    parse_i64(reply.strip_prefix(b":")?.strip_suffix(b"\r\n")?).filter(|number| *number != NIL)
}

/// The reply that has this `number`.
pub(super) fn reply_of(number: i64, proto: Proto) -> Vec<u8> {
    let mut out = Output::new(proto);
    if number == NIL {
        out.null()
    } else {
        out.int(number)
    }
    out.take_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_protocol::resp::OwnedArgs;

    #[test]
    fn each_wrong_expectation_makes_the_next_attempt_expect_less() {
        let [one, two]: [OwnedArgs; 2] = ["del a", "del a b"].map(|line| line.split(' ').collect());
        let row = table::find(one.as_args()).expect("a command");
        let mut foresight = Foresight::default();
        for reply in std::iter::repeat_n(":0\r\n", 50).chain(std::iter::repeat_n(":1\r\n", STREAK as usize)) {
            assert_eq!(foresight.expect(row, 0, one.as_args(), Expect::Reply), Expect::Reply);
            foresight.note(row, 0, reply.as_bytes());
        }
        assert_eq!(foresight.expect(row, 0, two.as_args(), Expect::Reply), Expect::Reply);
        for expected in
            [[Expect::Number(1), Expect::Success], [Expect::Reply, Expect::Success], [Expect::Reply; 2]]
        {
            assert_eq!(
                [Expect::Reply, Expect::Success].map(|wanted| foresight.expect(
                    row,
                    0,
                    one.as_args(),
                    wanted
                )),
                expected
            );
            foresight.expect_less();
        }
    }
}
