//! A model of an operator, who does routine things to a cluster and must never lose data by them.
//!
//! A [`Plan`] lists the steps. [`play`] carries them out on a [`Site`], which is real processes or a simulation, as the manual
//! says and with no more care than it asks for. After each step it reads all keys, and compares them with what is promised:
//!
//! - While one node at a time is stopped, or is killed or wiped when that is safe, no acknowledged write is lost.
//! - After all nodes have ended, no key is older than the last SAVE, the last write to a log, an orderly stop with `save`
//!   rules, or what was read after an earlier restart.
//! - Keys without replicas may vanish when a node is killed or all end, but in a cluster they never get older.
//! - A restored backup has exactly the keys of its instant.
//! - A node that is away, or whose clock is wrong, costs a full cache no key, and the others serve all keys within seconds.
//! - No node says that all copies are there unless they are.

mod client;
mod oracle;
mod plan;
mod steps;
mod trouble;

pub use oracle::Cache;
pub use plan::{Action, Persistence, Plan, Step};

use crate::Value;
use oracle::Key;
use plan::Dice;

/// The pause between two looks, in ms.
const POLL_MS: u64 = 50;
const CANNOT: &str = "the site cannot do this";

/// Success, or what has gone wrong.
pub type Outcome<T = ()> = Result<T, String>;

/// A request with the number of its database.
pub type Request = (u8, String);

/// What a node has and says of the partitions.
pub struct Copies {
    /// The number of all partitions.
    pub partitions: usize,
    /// Of how many it has a copy.
    pub held: usize,
    /// How many it says to have fewer than two copies.
    pub with_fewer: usize,
}

/// The machines of a cluster, which are numbered from 0 in the order of their first start. A method that returns an error is
/// tried again, unless it says otherwise.
pub trait Site {
    /// How long the operator waits for anything, in ms.
    fn patience_ms(&self) -> u64;
    /// How long a lease lasts, in ms.
    fn lease_ms(&self) -> u64;
    /// Whether it can do this. Other steps are skipped.
    fn can(&self, action: Action) -> bool;
    /// The keys to use.
    fn keys(&self) -> Vec<(Cache, String)>;
    /// A clock, in ms.
    fn now_ms(&self) -> u64;
    /// Lets time pass.
    fn pause(&mut self, ms: u64);
    /// Records what the operator does, for the report of a failure.
    fn note(&mut self, line: &str);

    /// Starts a process. If its disk names no cluster, it joins that of `others`, or founds one if there are none.
    fn start(&mut self, node: usize, others: &[usize]);
    /// Sends SIGTERM.
    fn stop(&mut self, node: usize);
    /// Whether a process that was stopped has exited with success; `None` while it runs.
    fn exit(&mut self, node: usize) -> Option<bool>;
    /// Kills processes at the same time. With `appendfsync always`, their machines lose power.
    fn kill(&mut self, nodes: &[usize]);
    /// Empties the disk of a node that is down.
    fn wipe(&mut self, node: usize);
    /// Fills a disk, or makes room on it.
    fn set_full(&mut self, node: usize, is_full: bool);
    /// Pauses a process, or lets it go on.
    fn set_paused(&mut self, node: usize, is_paused: bool);
    /// Sets by how many seconds the clock of a machine is wrong.
    fn shift_clock(&mut self, node: usize, seconds: i64);

    /// Succeeds if the node serves.
    fn ready(&mut self, node: usize) -> Outcome;
    /// Succeeds if the node says that it may die.
    fn safe(&mut self, node: usize) -> Outcome;
    /// Succeeds if the node says that no partition is left to move.
    fn settled(&mut self, node: usize) -> Outcome;
    /// How many partitions the node says to have fewer copies than they should, and how many it has itself.
    fn copies(&mut self, node: usize) -> Outcome<Copies>;
    /// Waits until the copies at these nodes are equal, if the site can tell. This is not tried again.
    fn compare_copies(&mut self, _nodes: &[usize]) -> Outcome {
        Ok(())
    }

    /// Sends requests in a pipeline. Those without a reply get an error.
    fn send(&mut self, node: usize, requests: &[Request]) -> Vec<Value>;
    /// Sends SAVE.
    fn save(&mut self, node: usize) -> Outcome;
    /// Has the node begin to rewrite its log.
    fn rewrite(&mut self, _node: usize) -> Outcome {
        Err(CANNOT.into())
    }
    /// Has the cluster drain `node`.
    fn drain(&mut self, via: usize, node: usize) -> Outcome;
    /// Succeeds if the cluster says that `node` is drained.
    fn drained(&mut self, via: usize, node: usize) -> Outcome;
    /// Has the cluster forget `node`.
    fn forget(&mut self, via: usize, node: usize) -> Outcome;

    /// Takes a backup, in place of the previous one.
    fn back_up(&mut self, _node: usize) -> Outcome {
        Err(CANNOT.into())
    }
    /// Streams the backup into the cluster. This is not tried again.
    fn restore(&mut self, _node: usize) -> Outcome {
        Err(CANNOT.into())
    }
    /// Makes the backup the snapshot of a node that has never run. This is not tried again.
    fn place_backup(&mut self, _node: usize) -> Outcome {
        Err(CANNOT.into())
    }
}

/// What the operator knows of a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Up,
    Draining,
    /// It runs on a full disk.
    Full,
    /// It has been told to stop, or is down, and will be started again.
    Down,
    /// It is no member any more.
    Gone,
}

struct Operator<'a> {
    site: &'a mut dyn Site,
    plan: &'a Plan,
    /// Seeded anew by each step, so that leaving one out changes the others little.
    dice: Dice,
    nodes: Vec<Standing>,
    keys: Vec<Key>,
    /// The keys at the last backup.
    backup: Option<Vec<Key>>,
    /// The last value that was written. Each is used once.
    value: u64,
    /// Whether the voters may be other than the nodes that run, so that a stop could cost the majority.
    doubts_voters: bool,
    /// The node whose clock is wrong.
    wrong_clock: Option<usize>,
    /// The number of keys in the crammed cache, for as long as none of them may be evicted.
    crammed: usize,
}

/// Carries out the plan on a site without nodes. The error names the step after which a promise was broken.
pub fn play(plan: &Plan, site: &mut dyn Site) -> Outcome {
    let keys = site.keys().into_iter().map(|(cache, name)| Key::new(cache, name)).collect();
    let mut operator = Operator {
        site,
        plan,
        dice: Dice(0),
        nodes: Vec::new(),
        keys,
        backup: None,
        value: 0,
        doubts_voters: false,
        wrong_clock: None,
        crammed: 0,
    };
    operator.found(plan.nodes).and_then(|()| operator.settle()).map_err(|why| format!("at first: {why}"))?;
    for (nth, step) in plan.steps.iter().enumerate() {
        if operator.site.can(step.action) && operator.may(step.action) {
            operator.site.note(&format!("step {}: {step}", nth + 1));
            operator.dice = Dice(u64::from(step.number));
            let outcome = operator
                .prepare_for(step.action)
                .and_then(|()| operator.take(*step))
                .and_then(|()| operator.check())
                .and_then(|()| operator.check_crammed())
                .and_then(|()| operator.check_status());
            outcome.map_err(|why| format!("step {} ({step}): {why}", nth + 1))?;
        }
    }
    let running = operator.running();
    if running.len() > 1 {
        operator.site.compare_copies(&running).map_err(|why| format!("at the end: {why}"))?;
    }
    Ok(())
}

impl Operator<'_> {
    fn with(&self, standings: &[Standing]) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| standings.contains(&self.nodes[*node])).collect()
    }

    fn running(&self) -> Vec<usize> {
        self.with(&[Standing::Up, Standing::Draining, Standing::Full])
    }

    fn members(&self) -> Vec<usize> {
        self.with(&[Standing::Up, Standing::Draining, Standing::Full, Standing::Down])
    }

    /// Any node that runs.
    fn any(&mut self) -> usize {
        let running = self.running();
        running[self.dice.below(running.len() as u64) as usize]
    }

    /// Tries until `attempt` succeeds.
    fn until<T>(&mut self, what: &str, mut attempt: impl FnMut(&mut Self) -> Outcome<T>) -> Outcome<T> {
        let deadline_ms = self.site.now_ms() + self.site.patience_ms();
        loop {
            match attempt(self) {
                Err(why) if self.site.now_ms() > deadline_ms => return Err(format!("{what}: never: {why}")),
                Err(_) => self.site.pause(POLL_MS),
                done => return done,
            }
        }
    }

    /// [`Operator::until`] for a cluster that should serve meanwhile.
    fn until_serving<T>(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(&mut Self) -> Outcome<T>,
    ) -> Outcome<T> {
        let outcome = self.until(what, |this| match this.keep_busy() {
            Ok(()) => attempt(this).map(Ok),
            Err(why) => Ok(Err(why)),
        });
        outcome?
    }
}
