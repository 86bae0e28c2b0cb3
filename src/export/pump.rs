//! The tasks that keep a feed current: one that pulls from each node, and one that watches over them.

use super::indexes::Indexes;
use super::limits::{self, Limits, nanos};
use super::merge::Merge;
use super::pull::{self, Gaps, Question, Summary};
use super::script::Translator;
use super::settings::Settings;
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::engine::encoding;
use crate::memory::{self, Copies};
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::export::{Feed, Positions};
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::recent::EntryId;
use crate::store::extra::Extra;
use crate::worker::Worker;
use crate::worker::tasks::erased;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The pause between two pulls from a node. It doubles while there is nothing.
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_millis(32);
/// How many feeds pull from a node at once. Each answer takes memory at both nodes.
const PULLS_AT_ONCE: usize = 2;
/// How often the nodes and the limits are looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the other nodes are asked for entries that a primary lacks, in ns.
const GAP_NS: u64 = 5_000_000_000;

/// What the tasks share.
struct Pump {
    feed: Arc<Feed>,
    positions: Positions,
    /// Each with the time at which it was found.
    gaps: VecMap<u8, (EntryId, u64)>,
    merge: Merge,
    settings: Settings,
    indexes: Indexes,
    limits: Limits,
    /// When the follower was last sent PING, and when the feed last came closer to the present.
    pinged_ns: u64,
    advanced_ns: u64,
}

/// Fills `feed` with what follows these `positions`. Returns why it has to end.
pub(super) async fn run(
    worker: &Rc<Worker>,
    feed: &Arc<Feed>,
    positions: Positions,
    settings: Settings,
    indexes: Indexes,
) -> String {
    let (cluster, now_ns) = (&worker.state.cluster, worker.state.cluster.now_ns());
    let pump = Rc::new(RefCell::new(Pump {
        feed: Arc::clone(feed),
        positions,
        gaps: VecMap::new(),
        merge: Merge::new(feed.status().as_of_ns),
        settings,
        indexes,
        limits: Limits::default(),
        pinged_ns: now_ns,
        advanced_ns: now_ns,
    }));
    let (mut tasks, mut asked) = (JoinSet::new(), VecSet::new());
    loop {
        let others =
            cluster.serving_nodes().into_iter().filter(|node| cluster.is_on() && *node != cluster.me());
        for node in others.map(Some).chain([None]).filter(|node| asked.insert(*node)) {
            let (worker, pump) = (Rc::clone(worker), Rc::clone(&pump));
            tasks.spawn_local(erased(async move { pull_from(&worker, node, &pump).await.map(|()| node) }));
        }
        let outcome = tokio::select! {
            Some(ended) = tasks.join_next() => {
                ended.unwrap_or_else(|error| Err(error.to_string())).map(|node| _ = asked.remove(&node))
            }
            () = sleep(LOOK_INTERVAL) => pump.borrow_mut().look(&worker.state),
        };
        if let Err(why) = outcome {
            return why;
        }
    }
}

/// Pulls from `node`, or from this one, as long as it serves.
async fn pull_from(worker: &Rc<Worker>, node: Option<NodeId>, pump: &RefCell<Pump>) -> Result<(), String> {
    let (state, feed) = (&*worker.state, Arc::clone(&pump.borrow().feed));
    let (mut first, mut pause) = (0, SHORTEST_PAUSE);
    while node.is_none_or(|node| state.cluster.local_map().serves(node)) {
        let turn = state.exports.pulls.take(node, PULLS_AT_ONCE).await;
        let (question, asked_ns) = (pump.borrow().question(first), state.cluster.now_ns());
        let (summary, entries) = pull::ask(worker, node, feed.number, &question).await?;
        // The entries are turned into commands, which are merged, and appended to the feed.
        if !memory::fits(Copies::Message, entries.len()) {
            // The positions have not moved, so the same entries come again.
            drop((entries, turn));
            limits::check_all(state);
            sleep(LOOK_INTERVAL).await;
            continue;
        }
        let taken = memory::aside(|| pump.borrow_mut().take(state, &question, asked_ns, &summary, &entries));
        // The merge is of no use after a failure, so no other task may add to the feed.
        taken.inspect_err(|why| feed.end(why))?;
        let is_awaited = feed.wanted_ns.get() > feed.status().as_of_ns;
        pause = if entries.is_empty() && !is_awaited { LONGEST_PAUSE.min(pause * 2) } else { SHORTEST_PAUSE };
        if !entries.is_empty() {
            limits::check_all(state);
        }
        drop((entries, turn));
        match summary.next {
            Some(next) => first = next,
            None => _ = timeout(pause, feed.wanted_ns.wait_for(|wanted_ns| wanted_ns > asked_ns)).await,
        }
        worker.give_way().await;
    }
    Ok(())
}

impl Pump {
    fn question(&self, first: u8) -> Question {
        let gaps: Gaps = self.gaps.iter().map(|(partition, (until, _))| (*partition, *until)).collect();
        Question { positions: self.positions.clone(), gaps, first }
    }

    /// Takes in the answer to a `question` that was sent at `asked_ns`.
    fn take(
        &mut self,
        state: &State,
        question: &Question,
        asked_ns: u64,
        summary: &Summary,
        entries: &[u8],
    ) -> Result<(), String> {
        self.feed.check()?;
        super::check_source(state, self.feed.dialect)?;
        let has_settings = self.settings.send_changes(state, &self.feed)?;
        // Another node may have answered for a partition meanwhile.
        let is_as_asked =
            |number: &u8| self.positions[usize::from(*number)] == question.positions[usize::from(*number)];
        let unchanged: PartitionSet = (0..=u8::MAX).filter(is_as_asked).collect();
        self.add_entries(state, entries, unchanged)?;
        for partition in summary.current.iter().filter(|partition| unchanged.contains(*partition)) {
            self.gaps.remove(&partition);
            self.merge.mark(partition, asked_ns);
        }
        for (&partition, &until) in
            summary.gaps.iter().filter(|(partition, _)| unchanged.contains(**partition))
        {
            let found_ns = self.gaps.get(&partition).map_or(asked_ns, |(_, found_ns)| *found_ns);
            if asked_ns.saturating_sub(found_ns) > GAP_NS {
                return Err(format!("no node has the changes of partition {partition} that it lacks"));
            }
            self.gaps.insert(partition, (until, found_ns));
        }
        self.indexes.write_changes(state, &self.feed, &mut self.merge.stream);
        let (commands, as_of_ns) = self.merge.take()?;
        self.feed.change(|status| {
            status.append(&commands);
            if has_settings && as_of_ns > status.as_of_ns {
                status.advance_to(as_of_ns);
                self.advanced_ns = asked_ns;
            }
            self.limits.check(state, status, self.merge.waiting_bytes() as u64)
        })
    }

    /// Merges the `entries` of those partitions that are `wanted`.
    fn add_entries(&mut self, state: &State, entries: &[u8], wanted: PartitionSet) -> Result<(), String> {
        let mut translator = Translator {
            dialect: self.feed.dialect,
            has_modules: self.feed.has_modules,
            limits: encoding::limits(state),
            unreplicated: self.settings.unreplicated,
            extras: Default::default(),
        };
        for entry in pull::entries(entries) {
            let (partition, id, effects) = entry.ok_or("a node's answer cannot be understood")?;
            if wanted.contains(partition) {
                let unfit = || format!("a change of partition {partition} cannot be put into commands");
                let entry = translator.entry(effects).ok_or_else(unfit)?;
                self.merge.add(partition, entry)?;
                self.positions[usize::from(partition)] = id;
                self.gaps.remove(&partition);
            }
        }
        if translator.extras[Extra::FieldLifetimes as usize] > 0
            && self.feed.is_unproven.load(Ordering::Relaxed)
        {
            return Err(
                "hash fields have got TTLs, and it has not shown that it can hold them: see repl-dialect"
                    .into(),
            );
        }
        self.feed.leave_out(translator.extras)
    }

    /// Pings the follower when that is due. Fails if the feed has ended or is stuck.
    fn look(&mut self, state: &State) -> Result<(), String> {
        self.feed.check()?;
        let now_ns = state.cluster.now_ns();
        if now_ns - self.pinged_ns >= nanos(state, id::REPL_PING_REPLICA_PERIOD) && self.feed.is_connected() {
            self.pinged_ns = now_ns;
            self.feed.change(|status| status.append_command(&["PING"]));
        }
        if now_ns - self.advanced_ns > nanos(state, id::REPL_TIMEOUT).max(2 * GAP_NS) {
            return Err("some partitions have not handed out their changes within repl-timeout, or there was no memory for them".into());
        }
        Ok(())
    }
}
