//! Steps in which one node is full, late or wrong about the time, and the checks that this costs the others nothing.

use super::Standing::Up;
use super::oracle::Key;
use super::steps::MAX_MEMBERS;
use super::{Action, Operator, Outcome, POLL_MS, Request};

const POLICIES: [&str; 6] =
    ["noeviction", "allkeys-lru", "volatile-lru", "allkeys-lfu", "volatile-ttl", "allkeys-adaptive"];
/// The crammed cache: its database, its quota, and about what each of its keys takes of that.
const CRAMMED_DB: u8 = 5;
const QUOTA_BYTES: usize = 2 << 20;
const KEY_BYTES: usize = 1100;
/// A failover takes at most so many leases. That is generous, but less than the cluster waits for a node that has ended.
const FAILOVER_LEASES: u64 = 10;

impl Operator<'_> {
    /// Ends the troubles that the cluster need not bear along with `action`.
    pub(super) fn prepare_for(&mut self, action: Action) -> Outcome {
        use Action::*;
        // Of fewer than three clocks, nobody can tell which is wrong.
        let keeps_members = matches!(
            action,
            Write | Delete | Save | Rewrite | Pause | Settle | Join | Stall | Clock | Cram | Region | Reshard
        );
        let is_back_soon = matches!(action, Restart | Crash | Roll | Hang | Flap | Wipe | WipeAndKill);
        if !keeps_members && !is_back_soon {
            self.set_clock(None);
        }
        let keeps_memory =
            keeps_members || is_back_soon || matches!(action, Stop | Kill | Start | Fill | Free);
        if self.crammed > 0 && (action == Cram || !keeps_memory) {
            self.crammed = 0;
            self.order(CRAMMED_DB, "FLUSHDB")?;
        }
        Ok(())
    }

    pub(super) fn set_clock(&mut self, wrong: Option<usize>) {
        let seconds = if self.dice.below(2) == 0 { 3600 } else { -3600 };
        let before = std::mem::replace(&mut self.wrong_clock, wrong);
        for (node, seconds) in
            before.map(|node| (node, 0)).into_iter().chain(wrong.map(|node| (node, seconds)))
        {
            self.site.note(&format!("the clock of n{node} is off by {seconds} s"));
            self.site.shift_clock(node, seconds);
        }
    }

    pub(super) fn cram(&mut self, number: u8) -> Outcome {
        self.settle()?;
        let policy = POLICIES[usize::from(number) % POLICIES.len()];
        self.order(0, &format!("CACHE SET crammed db={CRAMMED_DB} maxmemory={QUOTA_BYTES} policy={policy}"))?;
        self.crammed = QUOTA_BYTES / KEY_BYTES * 9 / 10 * self.members().len() / 2;
        let value = "x".repeat(900);
        let set = |nth| (CRAMMED_DB, format!("SET crammed:{nth} {value} EX 3000"));
        let sets: Vec<Request> = (0..self.crammed).map(set).collect();
        sets.chunks(200)
            .try_for_each(|sets| self.until("the cache is filled", |this| this.ask(sets)).map(drop))
    }

    pub(super) fn check_crammed(&mut self) -> Outcome {
        let asks: Vec<Request> =
            (0..self.crammed).map(|nth| (CRAMMED_DB, format!("EXISTS crammed:{nth}"))).collect();
        let mut found = 0;
        for asks in asks.chunks(1000) {
            let replies = self.until("the crammed cache is served", |this| this.ask(asks))?;
            found += replies.iter().filter(|reply| reply.int() == Some(1)).count();
        }
        if found == self.crammed {
            Ok(())
        } else {
            Err(format!("{found} of {} crammed keys are left", self.crammed))
        }
    }

    /// Checks that no node claims more copies than the running ones have. News may take a moment to reach it.
    pub(super) fn check_status(&mut self) -> Outcome {
        if self.members().len() < 2 {
            return Ok(());
        }
        let deadline_ms = self.site.now_ms() + FAILOVER_LEASES * self.site.lease_ms();
        loop {
            let told = self.until("all nodes give their status", |this| {
                this.running().into_iter().map(|node| this.site.copies(node)).collect::<Outcome<Vec<_>>>()
            })?;
            let held: usize = told.iter().map(|node| node.held).sum();
            let Some(wrong) = told.iter().find(|node| held + node.with_fewer < 2 * node.partitions) else {
                return Ok(());
            };
            if self.site.now_ms() > deadline_ms {
                return Err(format!(
                    "the nodes have {held} copies, but one says \"{} with fewer\"",
                    wrong.with_fewer
                ));
            }
            self.site.pause(POLL_MS);
        }
    }

    /// Checks that all keys are served soon after a node has gone at `began_ms`.
    pub(super) fn check_failover(&mut self, began_ms: u64) -> Outcome {
        self.check()?;
        let took_ms = self.site.now_ms() - began_ms;
        let is_soon = took_ms <= FAILOVER_LEASES * self.site.lease_ms();
        if is_soon { Ok(()) } else { Err(format!("the keys are served only after {took_ms} ms")) }
    }

    pub(super) fn wipe_and_kill(&mut self, node: usize) -> Outcome {
        self.kill(node)?;
        self.wipe(node);
        self.start(node)?;
        // As the manual says for a rolling restart, and without a look at `/health/safe`.
        self.settle()?;
        let others: Vec<usize> = self.running().into_iter().filter(|other| *other != node).collect();
        let other = others[self.dice.below(others.len() as u64) as usize];
        self.take_down(other, "killed");
        self.site.kill(&[other]);
        self.keys.iter_mut().for_each(Key::lose_node);
        let killed_ms = self.site.now_ms();
        self.start(other)?;
        self.check_failover(killed_ms)
    }

    pub(super) fn stall(&mut self, node: usize) -> Outcome {
        if self.members().len() < MAX_MEMBERS && self.dice.below(2) == 0 {
            self.join()?;
        } else {
            self.await_safety()?;
            self.restart(node)?;
        }
        let stalled = self.any();
        for _ in 0..4 {
            let ms = self.dice.below(self.site.lease_ms() / 2);
            self.site.note(&format!("n{stalled} stalls for {ms} ms"));
            self.site.set_paused(stalled, true);
            self.site.pause(ms);
            self.site.set_paused(stalled, false);
            for _ in 0..3 {
                self.set_some(8)?;
                self.site.pause(POLL_MS);
            }
        }
        Ok(())
    }

    /// Pauses a node until the others serve its keys, so many `times`.
    pub(super) fn hang(&mut self, node: usize, times: usize) -> Outcome {
        self.await_safety()?;
        for _ in 0..times {
            self.take_down(node, "paused");
            self.site.set_paused(node, true);
            self.keys.iter_mut().for_each(Key::lose_node);
            self.site.pause(self.site.lease_ms() * 3 / 2);
            self.check_failover(self.site.now_ms())?;
            self.check_status()?;
            self.site.set_paused(node, false);
            self.until_serving(&format!("n{node} serves"), |this| this.site.ready(node))?;
            self.nodes[node] = Up;
        }
        Ok(())
    }
}
