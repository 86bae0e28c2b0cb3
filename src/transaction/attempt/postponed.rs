//! Lets the commands of a transaction that run on copies share their round trips, as a hundred intersections with one large set do,
//! or a hundred moves from one long queue.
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
    /// Each with the index of its reply, which those of its repeats follow.
    commands: Vec<(usize, OnCopies<'a>)>,
    locks: Locks,
    keys: usize,
    /// Whether no other command has been submitted since the last of them.
    is_latest: bool,
}

impl Attempt {
    /// Like [`Attempt::submit`], but a command on copies runs only in [`Attempt::catch_up`].
    pub(in crate::transaction) async fn submit_or_postpone<'a>(
        &mut self,
        request: Request<'a>,
        postponed: &mut Postponed<'a>,
        held: &mut HeldReplies,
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
        let locks = |this: &Attempt| {
            uses(this.state(), &this.sharding, request.db, request.row.command, request.args)
        };
        if !postponed.commands.is_empty()
            && (postponed.keys >= MAX_KEYS || Locks::from_iter(locks(self)).excludes(&postponed.locks))
        {
            self.catch_up(postponed, held).await?;
        }
        if let Some(pending) = self.dispatch(request).await? {
            return Ok(pending);
        }
        let locks = locks(self);
        postponed.is_latest = true;
        self.postponed_replies.push(Reply::default());
        postponed.commands.push((index, OnCopies::new(request, self.way)));
        postponed.keys += locks.len();
        postponed.locks.extend(locks);
        Ok(Pending::Postponed(index))
    }

    /// Runs the `postponed` commands, and counts their replies as `held`.
    pub(in crate::transaction) async fn catch_up(
        &mut self,
        postponed: &mut Postponed<'_>,
        held: &mut HeldReplies,
    ) -> Result<(), Abort> {
        let mut left = std::mem::take(postponed).commands;
        while !left.is_empty() {
            left = Box::pin(self.run_round(left, held)).await?;
        }
        Ok(())
    }

    /// Fetches copies for some of the `commands` at once, and runs these. Returns the unfinished ones.
    async fn run_round<'a>(
        &mut self,
        commands: Vec<(usize, OnCopies<'a>)>,
        held: &mut HeldReplies,
    ) -> Result<Vec<(usize, OnCopies<'a>)>, Abort> {
        let (mut asking, mut left) = (Vec::new(), Vec::new());
        for (index, mut command) in commands {
            // Whole values may be large, so only one command at a time gets them.
            if asking.is_empty() || command.operands.are_excerpts() {
                self.ask_for_operands(&mut command).await?;
                asking.push((index, command));
            } else {
                left.push((index, command));
            }
        }
        self.has_shared_rounds |= asking.len() > 1;
        self.flush(|node| asking.iter().any(|(_, command)| command.has_asked(node))).await?;
        for (index, mut command) in asking {
            self.check_budget()?;
            let replies = self.try_on_copies(&mut command).await?;
            if replies.is_empty() {
                // It goes on first, so that its copies do not pile up with those of others.
                left.insert(0, (index, command));
                continue;
            }
            for (index, mut reply) in (index..).zip(replies) {
                if !held.add(command.request.row.command, &mut reply.bytes) {
                    return Err(Abort::RepliesTooLarge);
                }
                self.postponed_replies[index] = reply;
            }
        }
        Ok(left)
    }
}
