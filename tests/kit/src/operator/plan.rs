//! What an operator is going to do: drawn from a seed, or read from the text that a failure prints.
//!
//! Any sequence of steps is a valid plan, as the operator skips those that the state of the cluster forbids. So a plan that
//! fails can be shortened by leaving steps out.

use std::fmt;
use std::str::FromStr;

/// How all nodes keep their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// In memory only.
    None,
    /// In snapshots that the operator asks for.
    Manual,
    /// With the default of `save`: members have a log, and a lone node saves when it stops.
    Rules,
    /// Likewise, with a `save` rule that is due every second.
    Often,
    /// In a log with `appendfsync everysec`.
    Everysec,
    /// In a log with `appendfsync always`.
    Always,
}

const PERSISTENCES: [(Persistence, &str); 6] = [
    (Persistence::None, "none"),
    (Persistence::Manual, "manual"),
    (Persistence::Rules, "rules"),
    (Persistence::Often, "often"),
    (Persistence::Everysec, "everysec"),
    (Persistence::Always, "always"),
];

impl Persistence {
    /// The directives that choose it, with their values.
    pub fn directives(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Persistence::None | Persistence::Manual => &[("save", "")],
            Persistence::Rules => &[],
            Persistence::Often => &[("save", "1 1")],
            Persistence::Everysec => &[("appendonly", "yes"), ("appendfsync", "everysec")],
            Persistence::Always => &[("appendonly", "yes"), ("appendfsync", "always")],
        }
    }

    /// Whether a node that `is_member` of a cluster or not has an append-only log.
    pub fn has_log(self, is_member: bool) -> bool {
        matches!(self, Persistence::Everysec | Persistence::Always) || is_member && self.has_rules()
    }

    /// Whether nodes have a `save` rule.
    pub fn has_rules(self) -> bool {
        matches!(self, Persistence::Rules | Persistence::Often)
    }
}

/// What a step does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sets half of the keys, or all if the step's number is 0.
    Write,
    /// Deletes a quarter of the keys.
    Delete,
    /// Sends SAVE.
    Save,
    /// Has a node rewrite its log.
    Rewrite,
    /// Lets time pass.
    Pause,
    /// Waits until no partition moves.
    Settle,
    /// Stops a node by SIGTERM.
    Stop,
    /// Kills a node, once that is safe.
    Kill,
    /// Starts a node that is down.
    Start,
    /// Stops a node and starts it.
    Restart,
    /// Kills a node and starts it.
    Crash,
    /// Restarts each node in turn.
    Roll,
    /// Stops all nodes at once, and starts them.
    StopAll,
    /// Stops one node after the other, and starts them when all have ended.
    StopEach,
    /// Kills all nodes, and starts them.
    KillAll,
    /// The same, and again while they recover.
    KillAllTwice,
    /// Adds a new node.
    Join,
    /// Begins to drain a node.
    Drain,
    /// Drains a node, stops it and forgets it.
    Forget,
    /// Kills a node once that is safe, and starts it with an empty disk.
    Wipe,
    /// Kills all nodes once one may be lost, and starts them, one with an empty disk.
    KillAllAndWipe,
    /// Wipes a node, and kills another as soon as the status says that nothing is missing.
    WipeAndKill,
    /// Has partitions move, and meanwhile pauses a node again and again for less than its lease.
    Stall,
    /// Pauses a node until the others have taken over.
    Hang,
    /// The same several times in a row.
    Flap,
    /// Sets the clock of a node an hour ahead or back, or right again.
    Clock,
    /// Fills a cache to nine tenths of its quota. The step's number picks the policy.
    Cram,
    /// Fills a node's disk.
    Fill,
    /// Makes room on the full disk.
    Free,
    /// Makes the plain database unsharded, or sharded again.
    Reshard,
    /// Makes a region, or dissolves it.
    Region,
    /// Takes a backup.
    BackUp,
    /// Empties the cluster, and streams the backup into it.
    Restore,
    /// Streams the backup into a new cluster.
    RestoreNew,
    /// Starts a new cluster with the backup as the snapshot of its first node.
    RestoreFile,
}

/// Each action with its name, and its weight in a draw.
const ACTIONS: [(Action, &str, u64); 35] = [
    (Action::Write, "write", 12),
    (Action::Delete, "delete", 9),
    (Action::Save, "save", 7),
    (Action::Rewrite, "rewrite", 4),
    (Action::Pause, "pause", 3),
    (Action::Settle, "settle", 5),
    (Action::Stop, "stop", 3),
    (Action::Kill, "kill", 3),
    (Action::Start, "start", 8),
    (Action::Restart, "restart", 4),
    (Action::Crash, "crash", 3),
    (Action::Roll, "roll", 3),
    (Action::StopAll, "stop-all", 2),
    (Action::StopEach, "stop-each", 2),
    (Action::KillAll, "kill-all", 5),
    (Action::KillAllTwice, "kill-all-twice", 2),
    (Action::Join, "join", 5),
    (Action::Drain, "drain", 2),
    (Action::Forget, "forget", 4),
    (Action::Wipe, "wipe", 3),
    (Action::KillAllAndWipe, "kill-all-and-wipe", 2),
    (Action::WipeAndKill, "wipe-and-kill", 3),
    (Action::Stall, "stall", 4),
    (Action::Hang, "hang", 3),
    (Action::Flap, "flap", 2),
    (Action::Clock, "clock", 4),
    (Action::Cram, "cram", 6),
    (Action::Fill, "fill", 3),
    (Action::Free, "free", 4),
    (Action::Reshard, "reshard", 3),
    (Action::Region, "region", 8),
    (Action::BackUp, "back-up", 4),
    (Action::Restore, "restore", 2),
    (Action::RestoreNew, "restore-new", 2),
    (Action::RestoreFile, "restore-file", 2),
];

/// One thing that the operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// What it is.
    pub action: Action,
    /// Picks the node among those that qualify, and seeds all other choices of the step.
    pub number: u8,
}

/// A cluster, and what is done to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// How the nodes keep their data.
    pub persistence: Persistence,
    /// The number of nodes at first.
    pub nodes: usize,
    /// Whether a client writes while the operator waits.
    pub is_busy: bool,
    /// The steps, in order.
    pub steps: Vec<Step>,
}

impl Plan {
    /// Draws `len` steps. Before them all keys are written and saved, and after them all nodes are killed.
    pub fn draw(seed: u64, len: usize) -> Plan {
        let mut dice = Dice(seed);
        let step = |action| Step { action, number: 0 };
        let mut steps = vec![step(Action::Write), step(Action::Save)];
        // Leaving out a third of the actions makes long runs of the others likelier.
        let weights = ACTIONS.map(|(_, _, weight)| if dice.below(3) == 0 { 0 } else { weight });
        for _ in 0..len {
            let mut left = dice.below(weights.iter().sum::<u64>().max(1));
            let is_hit = |weight: &u64| left.checked_sub(*weight).map(|rest| left = rest).is_none();
            let action = ACTIONS[weights.iter().position(is_hit).unwrap_or(0)].0;
            steps.push(Step { action, number: dice.below(60) as u8 });
        }
        steps.push(step(Action::KillAll));
        Plan {
            persistence: PERSISTENCES[(seed % 6) as usize].0,
            nodes: [1, 2, 3, 3, 3, 3, 4, 4][dice.below(8) as usize],
            is_busy: dice.below(2) == 0,
            steps,
        }
    }

    /// Leaves out steps, and the busy client, for as long as the plan still `fails`.
    pub fn shorten(mut self, mut fails: impl FnMut(&Plan) -> bool) -> Plan {
        // A run that fails may wait for long, so the steps after the failure go at once.
        let prefix = |len: usize| Plan { steps: self.steps[..len].to_vec(), ..self.clone() };
        let len = (1..self.steps.len()).find(|len| fails(&prefix(*len)));
        self.steps.truncate(len.unwrap_or(self.steps.len()));
        loop {
            let before = self.clone();
            for at in (0..self.steps.len()).rev() {
                let step = self.steps.remove(at);
                if !fails(&self) {
                    self.steps.insert(at, step);
                }
            }
            self.is_busy = self.is_busy && !fails(&Plan { is_busy: false, ..self.clone() });
            if self == before {
                return self;
            }
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name, _) = ACTIONS.iter().find(|row| row.0 == self.action).expect("each action has a row");
        if self.number == 0 { write!(out, "{name}") } else { write!(out, "{name} {}", self.number) }
    }
}

impl FromStr for Step {
    type Err = String;

    fn from_str(text: &str) -> Result<Step, String> {
        let (name, number) = text.trim().split_once(' ').unwrap_or((text.trim(), "0"));
        let row =
            ACTIONS.iter().find(|row| row.1 == name).ok_or_else(|| format!("no step is named {name:?}"))?;
        Ok(Step { action: row.0, number: number.parse().map_err(|error| format!("{text:?}: {error}"))? })
    }
}

/// For example `rules 3 busy: write, save, restart 2, kill-all`.
impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name) = PERSISTENCES.iter().find(|row| row.0 == self.persistence).expect("each has a row");
        let steps: Vec<String> = self.steps.iter().map(Step::to_string).collect();
        write!(out, "{name} {}{}: {}", self.nodes, if self.is_busy { " busy" } else { "" }, steps.join(", "))
    }
}

impl FromStr for Plan {
    type Err = String;

    fn from_str(text: &str) -> Result<Plan, String> {
        let wrong = || format!("{text:?} is not like \"rules 3 busy: write, save, restart 2, kill-all\"");
        let (head, steps) = text.split_once(':').ok_or_else(wrong)?;
        let (name, nodes, is_busy) = match head.split_whitespace().collect::<Vec<_>>()[..] {
            [name, nodes] => (name, nodes, false),
            [name, nodes, "busy"] => (name, nodes, true),
            _ => return Err(wrong()),
        };
        Ok(Plan {
            persistence: PERSISTENCES.iter().find(|row| row.1 == name).ok_or_else(wrong)?.0,
            nodes: nodes.parse().ok().filter(|nodes| *nodes > 0).ok_or_else(wrong)?,
            is_busy,
            steps: steps.split(',').map(str::parse).collect::<Result<_, _>>()?,
        })
    }
}

/// Random numbers by SplitMix64, so that a seed means the same plan with every version of every dependency.
pub(super) struct Dice(pub(super) u64);

impl Dice {
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_read_as_it_was_printed() {
        for plan in (0..100).map(|seed| Plan::draw(seed, 20)) {
            assert_eq!(plan.to_string().parse(), Ok(plan));
        }
    }

    #[test]
    fn shortening_keeps_the_steps_that_matter() {
        let plan: Plan = "rules 3 busy: write, save, join 4, roll, kill-all".parse().expect("a plan");
        let has = |plan: &Plan, action| plan.steps.iter().any(|step| step.action == action);
        let short = plan.shorten(|plan| has(plan, Action::Save) && has(plan, Action::Roll));
        assert_eq!(short.to_string(), "rules 3: save, roll");
    }
}
