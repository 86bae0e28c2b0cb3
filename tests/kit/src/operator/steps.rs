//! When the operator may take a step, and how.

use super::Standing::{Down, Draining, Full, Gone, Up};
use super::oracle::Key;
use super::{Action, Operator, Outcome, POLL_MS, Persistence, Step};

/// The most members of a cluster.
pub(super) const MAX_MEMBERS: usize = 5;

impl Operator<'_> {
    /// Whether the manual allows this now, and it has something to act on.
    pub(super) fn may(&self, action: Action) -> bool {
        let persistence = self.plan.persistence;
        let has = |standing| self.nodes.contains(&standing);
        // Two sound nodes must stay, for the copies and for the majority.
        let can_spare_one = self.with(&[Up]).len() >= 3;
        let is_sound = can_spare_one && self.members() == self.with(&[Up]);
        // Snapshots that are saved by hand stay where they are when partitions move, so each disk may have a last copy.
        let loses_disk = matches!(
            action,
            Action::Wipe | Action::KillAllAndWipe | Action::WipeAndKill | Action::Forget | Action::Fill
        );
        match action {
            _ if loses_disk && persistence == Persistence::Manual => false,
            Action::Write | Action::Delete | Action::Pause | Action::BackUp => true,
            Action::StopAll | Action::StopEach | Action::KillAll | Action::KillAllTwice => true,
            Action::Settle => !has(Full),
            Action::Reshard => !has(Full) && !has(Down),
            Action::Region => self.members().len() > 1 && !has(Down),
            Action::Save => persistence != Persistence::None,
            Action::Rewrite => self.has_log(),
            Action::Stop | Action::Kill | Action::Restart | Action::Crash | Action::Roll => can_spare_one,
            Action::Wipe | Action::KillAllAndWipe => can_spare_one && !has(Down) && !has(Full),
            Action::WipeAndKill | Action::Stall | Action::Hang | Action::Flap => is_sound,
            Action::Clock | Action::Cram => is_sound,
            Action::Drain => can_spare_one && !has(Down),
            Action::Forget => (can_spare_one || has(Draining)) && !has(Down) && !has(Full),
            Action::Fill => can_spare_one && !has(Full) && persistence != Persistence::None,
            Action::Free => has(Full),
            Action::Start => has(Down),
            Action::Join => self.members().len() < MAX_MEMBERS,
            Action::Restore => self.backup.is_some() && !has(Full),
            Action::RestoreNew | Action::RestoreFile => self.backup.is_some(),
        }
    }

    /// Whether the nodes log each write before they acknowledge it.
    pub(super) fn has_log(&self) -> bool {
        self.plan.persistence.has_log(self.members().len() > 1)
    }

    pub(super) fn take(&mut self, step: Step) -> Outcome {
        let pick = |nodes: Vec<usize>| nodes[usize::from(step.number) % nodes.len()];
        let node = pick(self.running());
        match step.action {
            Action::Write => self.set_some(if step.number == 0 { 1 } else { 2 }),
            Action::Delete => self.delete_some(),
            Action::Save => self.save(node),
            Action::Rewrite => {
                let node = pick(self.with(&[Up]));
                self.until("a rewrite begins", |this| this.site.rewrite(node))
            }
            Action::Pause => (0..step.number).try_for_each(|_| {
                self.site.pause(POLL_MS);
                self.keep_busy()
            }),
            Action::Settle => self.settle(),
            Action::Stop => self.stop(node),
            Action::Kill => self.kill(node).and_then(|()| self.check_failover(self.site.now_ms())),
            Action::Start => self.start(pick(self.with(&[Down]))),
            Action::Restart => self.restart(node),
            Action::Crash => self.kill(node).and_then(|()| self.start(node)),
            Action::Roll => self.running().into_iter().try_for_each(|node| self.restart(node)),
            Action::StopAll => self.stop_all(usize::MAX).and_then(|()| self.start_all()),
            Action::StopEach => self.stop_all(1).and_then(|()| self.start_all()),
            Action::KillAll => {
                self.kill_all();
                self.start_all()
            }
            Action::KillAllTwice => {
                self.kill_all();
                self.spawn_all();
                self.site.pause(u64::from(step.number) * POLL_MS);
                self.kill_all();
                self.start_all()
            }
            Action::Join => self.join(),
            Action::Drain => self.drain(pick(self.with(&[Up]))),
            Action::Forget => self.forget(self.with(&[Draining]).pop().unwrap_or(node)),
            Action::Wipe => {
                self.kill(node)?;
                self.wipe(node);
                self.start(node)
            }
            Action::KillAllAndWipe => {
                self.await_safety()?;
                self.kill_all();
                self.wipe(node);
                self.start_all()
            }
            Action::WipeAndKill => self.wipe_and_kill(node),
            Action::Stall => self.stall(node),
            Action::Hang => self.hang(node, 1),
            Action::Flap => self.hang(node, 4),
            Action::Clock => {
                self.set_clock(self.wrong_clock.is_none().then_some(node));
                Ok(())
            }
            Action::Cram => self.cram(step.number),
            Action::Fill => {
                self.set_full(pick(self.with(&[Up])), true);
                Ok(())
            }
            Action::Free => {
                self.set_full(pick(self.with(&[Full])), false);
                Ok(())
            }
            Action::Reshard => self.reshard(),
            Action::Region => self.change_region(step.number),
            Action::BackUp => {
                self.until("a backup is taken", |this| this.site.back_up(node))?;
                self.backup = Some(self.keys.clone());
                Ok(())
            }
            Action::Restore => self.flush().and_then(|()| self.restore()),
            Action::RestoreNew => {
                let size = self.give_up_cluster();
                self.found(size).and_then(|()| self.restore())
            }
            Action::RestoreFile => self.restore_file(),
        }
    }

    fn save(&mut self, node: usize) -> Outcome {
        // SAVE may fail beside a full disk. If it does not, it counts.
        if !self.nodes.contains(&Full) {
            self.until("SAVE succeeds", |this| this.site.save(node))?;
        } else if self.site.save(node).is_err() {
            return Ok(());
        }
        self.keys.iter_mut().for_each(Key::save);
        Ok(())
    }

    pub(super) fn settle(&mut self) -> Outcome {
        self.until_serving("the cluster settles", |this| {
            this.running().into_iter().try_for_each(|node| this.site.settled(node))
        })
    }

    pub(super) fn await_safety(&mut self) -> Outcome {
        self.until_serving("all nodes are safe", |this| {
            let running = this.running();
            running
                .into_iter()
                .try_for_each(|node| this.site.safe(node).map_err(|why| format!("n{node}: {why}")))
        })?;
        self.doubts_voters = false;
        Ok(())
    }

    // One node.

    fn spawn(&mut self, node: usize) {
        if node == self.nodes.len() {
            self.nodes.push(Down);
        }
        let others: Vec<usize> = self.members().into_iter().filter(|other| *other != node).collect();
        self.site.note(&format!("n{node} is started"));
        self.site.set_full(node, false);
        self.site.start(node, &others);
    }

    pub(super) fn start(&mut self, node: usize) -> Outcome {
        self.spawn(node);
        let what = format!("n{node} serves");
        if self.running().is_empty() {
            self.until(&what, |this| this.site.ready(node))?;
        } else {
            self.until_serving(&what, |this| this.site.ready(node))?;
        }
        self.nodes[node] = Up;
        Ok(())
    }

    /// Notes that the process of a node ends. A drain ends with it, so the cluster may choose other voters.
    pub(super) fn take_down(&mut self, node: usize, how: &str) {
        self.site.note(&format!("n{node} is {how}"));
        self.doubts_voters |= self.nodes[node] == Draining;
        self.nodes[node] = Down;
    }

    fn stop(&mut self, node: usize) -> Outcome {
        if self.doubts_voters || self.nodes.contains(&Down) {
            self.await_safety()?;
        }
        self.stop_now(node)
    }

    fn stop_now(&mut self, node: usize) -> Outcome {
        let may_fail = self.nodes[node] == Full;
        self.take_down(node, "stopped");
        self.site.stop(node);
        let is_clean = self.until_serving(&format!("n{node} ends"), |this| this.exit(node))?;
        if is_clean || may_fail { Ok(()) } else { Err(format!("n{node} has exited with an error")) }
    }

    fn exit(&mut self, node: usize) -> Outcome<bool> {
        self.site.exit(node).ok_or_else(|| "it runs".into())
    }

    pub(super) fn restart(&mut self, node: usize) -> Outcome {
        self.stop(node).and_then(|()| self.start(node))
    }

    pub(super) fn kill(&mut self, node: usize) -> Outcome {
        self.await_safety()?;
        self.take_down(node, "killed");
        self.site.kill(&[node]);
        self.keys.iter_mut().for_each(Key::lose_node);
        Ok(())
    }

    pub(super) fn wipe(&mut self, node: usize) {
        self.site.note(&format!("n{node} loses its disk"));
        self.site.wipe(node);
        self.doubts_voters = true;
    }

    fn set_full(&mut self, node: usize, is_full: bool) {
        self.site.note(&format!("the disk of n{node} {}", if is_full { "is full" } else { "has room" }));
        self.site.set_full(node, is_full);
        self.nodes[node] = if is_full { Full } else { Up };
    }

    // Members.

    /// Starts a new cluster.
    pub(super) fn found(&mut self, size: usize) -> Outcome {
        (0..size).try_for_each(|_| self.join())
    }

    pub(super) fn join(&mut self) -> Outcome {
        self.doubts_voters |= self.with(&[Up]).len() < 3;
        self.start(self.nodes.len())
    }

    fn drain(&mut self, node: usize) -> Outcome {
        self.site.note(&format!("n{node} is to be drained"));
        self.nodes[node] = Draining;
        self.until("the drain begins", |this| {
            let via = this.any();
            this.site.drain(via, node)
        })
    }

    fn forget(&mut self, node: usize) -> Outcome {
        self.drain(node)?;
        let via = self.with(&[Up])[0];
        self.until_serving(&format!("n{node} is drained"), |this| this.site.drained(via, node))?;
        self.stop_now(node)?;
        self.nodes[node] = Gone;
        self.until(&format!("n{node} is forgotten"), |this| this.site.forget(via, node))
    }

    // All nodes.

    /// The nodes in a random order.
    fn shuffled(&mut self, mut nodes: Vec<usize>) -> Vec<usize> {
        for last in (1..nodes.len()).rev() {
            nodes.swap(last, self.dice.below(last as u64 + 1) as usize);
        }
        nodes
    }

    /// Stops all nodes, so many at a time.
    fn stop_all(&mut self, at_once: usize) -> Outcome {
        // A lone node that cannot save does not stop, and no other node promises to keep its data then.
        self.with(&[Full]).into_iter().for_each(|node| self.set_full(node, false));
        for group in self.shuffled(self.running()).chunks(at_once) {
            for node in group {
                self.take_down(*node, "stopped");
                self.site.stop(*node);
            }
            for node in group {
                // The last ones may have nobody to give their keys without replicas to, and say so by their exit status.
                self.until(&format!("n{node} ends"), |this| this.exit(*node))?;
            }
        }
        if self.plan.persistence.has_rules() {
            self.keys.iter_mut().for_each(Key::save);
        }
        self.lose_all_nodes();
        Ok(())
    }

    fn kill_all(&mut self) {
        let running = self.running();
        running.iter().for_each(|node| self.take_down(*node, "killed"));
        self.site.kill(&running);
        self.lose_all_nodes();
    }

    fn lose_all_nodes(&mut self) {
        let is_alone = self.members().len() == 1;
        self.keys.iter_mut().for_each(|key| key.lose_all_nodes(is_alone));
    }

    fn spawn_all(&mut self) {
        for node in self.shuffled(self.members()) {
            self.spawn(node);
            self.nodes[node] = Up;
            let gap_ms = if self.dice.below(4) == 0 { self.dice.below(1500) } else { 0 };
            self.site.pause(gap_ms);
        }
    }

    fn start_all(&mut self) -> Outcome {
        self.spawn_all();
        for node in self.running() {
            self.until(&format!("n{node} serves"), |this| this.site.ready(node))?;
        }
        Ok(())
    }

    // Backups.

    /// Kills all nodes for good; returns how many there were.
    fn give_up_cluster(&mut self) -> usize {
        let size = self.members().len();
        self.kill_all();
        self.nodes.fill(Gone);
        self.keys.iter_mut().for_each(|key| *key = Key::new(key.cache, key.name.clone()));
        size
    }

    fn restore(&mut self) -> Outcome {
        // The busy client may have written while a new cluster was founded.
        if self.plan.is_busy {
            self.flush()?;
        }
        let node = self.any();
        self.site.restore(node)?;
        let has_log = self.has_log();
        for (key, saved) in self.keys.iter_mut().zip(self.backup.iter().flatten()) {
            key.restore(saved);
            if has_log {
                key.save();
            }
        }
        Ok(())
    }

    fn restore_file(&mut self) -> Outcome {
        let size = self.give_up_cluster();
        self.site.place_backup(self.nodes.len())?;
        for (key, saved) in self.keys.iter_mut().zip(self.backup.iter().flatten()) {
            key.restore(saved);
            key.save();
        }
        self.found(size)
    }
}
