//! Lets the commands of a transaction that run on copies share their round trips, as a hundred intersections with one
//! large set do, or a hundred moves from one long queue.
//!
//! Invariant: no command runs before a postponed one with which it conflicts on a key.

use super::copies::OnCopies;
use super::{Abort, Attempt, Pending, Reply, Request};
use crate::engine::table::uses::uses;
use crate::state::transaction::Locks;
use crate::transaction::replies::HeldReplies;

/// How many keys the postponed commands may name. Each may be fetched with up to 8 KB.
const MAX_KEYS: usize = 256;

/// Commands that have been submitted, but have not run.
#[derive(Default)]
pub(in crate::transaction) struct Postponed<'a> {
    /// The commands, each with its index in `Attempt::postponed_replies`. The replies of its repeats follow that index.
    commands: Vec<(usize, OnCopies<'a>)>,
    locks: Locks,
    keys: usize,
    /// Whether the last submitted command was postponed, so that the next may join it as a repeat.
    is_latest: bool,
}

impl Attempt {
    /// Like [`Attempt::submit`], but a command on copies runs only in [`Attempt::run_postponed`].
    pub(in crate::transaction) async fn submit_or_postpone<'a>(
        &mut self,
        request: Request<'a>,
        postponed: &mut Postponed<'a>,
        held_replies: &mut HeldReplies,
    ) -> Result<Pending, Abort> {
        let index = self.postponed_replies.len();
        if postponed.is_latest
            && postponed.keys < MAX_KEYS
            && postponed.commands.last_mut().is_some_and(|(_, last)| last.repeat(request))
        {
            self.postponed_replies.push(Reply::default());
            self.has_shared_rounds = true;
            postponed.keys += 1;
            return Ok(Pending::Postponed(index));
        }
        postponed.is_latest = false;
        let locks_in = |attempt: &Attempt| {
            uses(attempt.state(), &attempt.sharding, request.db, request.row.command, request.args)
        };
        if !postponed.commands.is_empty() {
            let is_full = postponed.keys >= MAX_KEYS;
            if is_full || Locks::from_iter(locks_in(self)).excludes(&postponed.locks) {
                self.run_postponed(postponed, held_replies).await?;
            }
        }
        if let Some(pending) = self.dispatch(request).await? {
            return Ok(pending);
        }
        let locks = locks_in(self);
        postponed.is_latest = true;
        self.postponed_replies.push(Reply::default());
        postponed.commands.push((index, OnCopies::new(request)));
        postponed.keys += locks.len();
        postponed.locks.extend(locks);
        Ok(Pending::Postponed(index))
    }

    /// Runs the `postponed` commands, and adds their replies to `held_replies`.
    pub(in crate::transaction) async fn run_postponed(
        &mut self,
        postponed: &mut Postponed<'_>,
        held_replies: &mut HeldReplies,
    ) -> Result<(), Abort> {
        let mut unfinished = std::mem::take(postponed).commands;
        while !unfinished.is_empty() {
            unfinished = Box::pin(self.run_round(unfinished, held_replies)).await?;
        }
        Ok(())
    }

    /// Fetches copies for some of the `commands` at once, and runs these. Returns the unfinished ones.
    async fn run_round<'a>(
        &mut self,
        commands: Vec<(usize, OnCopies<'a>)>,
        held_replies: &mut HeldReplies,
    ) -> Result<Vec<(usize, OnCopies<'a>)>, Abort> {
        let mut asking = Vec::new();
        let mut unfinished = Vec::new();
        for (index, mut command) in commands {
            // Whole values may be large, so only one command at a time gets them.
            if asking.is_empty() || command.operands.are_excerpts() {
                self.ask_for_operands(&mut command).await?;
                asking.push((index, command));
            } else {
                unfinished.push((index, command));
            }
        }
        self.has_shared_rounds |= asking.len() > 1;
        self.flush(|node| asking.iter().any(|(_, command)| command.has_asked(node))).await?;
        for (index, mut command) in asking {
            self.check_budget()?;
            let replies = self.try_on_copies(&mut command).await?;
            if replies.is_empty() {
                // The command goes first in the next round, so that its copies do not pile up with those of others.
                unfinished.insert(0, (index, command));
                continue;
            }
            for (index, mut reply) in (index..).zip(replies) {
                if !held_replies.add(command.request.row.command, &mut reply.bytes) {
                    return Err(Abort::RepliesTooLarge);
                }
                self.postponed_replies[index] = reply;
            }
        }
        Ok(unfinished)
    }
}
