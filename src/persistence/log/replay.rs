//! Applies the records of a log to the partitions, as a replica applies its stream.
//!
//! No partition has a role meanwhile, so nothing expires and no effects are written.

use crate::cluster::metadata::{Setting, Settings};
use crate::command::script::function;
use crate::engine::clock::Clock;
use crate::engine::replay::Replayer;
use crate::engine::table;
use crate::ordered::CollectTree;
use crate::persistence::settings;
use crate::state::State;
use crate::state::keyspace::Guard;
use crate::state::keyspace::partition::Unsharded;
use crate::state::log::RECORD_HEAD;
use crate::state::log::item::Item;
use crate::state::replication::effect::Reader;
use crate::state::replication::restored::{Description, Restored, Source};
use crate::state::replication::{Replication, Role};
use crate::state::stats::Stats;
use std::collections::BTreeMap;

const SENSELESS: &str =
    "a record cannot be applied: it is of a later version of Shoal, or `databases` was higher";

/// Checks that this version knows the `items` of a record.
pub(super) fn probe(items: &[u8]) -> Result<(), &'static str> {
    let mut reader = Reader(items);
    while !reader.0.is_empty() {
        Item::read(&mut reader).ok_or(SENSELESS)?;
    }
    Ok(())
}

/// The loading of a node's copies.
pub(crate) struct Replay<'s> {
    state: &'s State,
    replayer: Replayer,
    /// Discarded counters.
    stats: Stats,
    /// The latest values of the settings that have changed since the base.
    settings: BTreeMap<Setting, Option<Vec<u8>>>,
    /// How the keys are filed.
    sharding: Unsharded,
}

impl<'s> Replay<'s> {
    /// Takes the role off every partition.
    pub(crate) fn new(state: &'s State) -> Replay<'s> {
        state
            .keyspace
            .each(|_, partition| partition.replication = Some(Box::new(Replication::new(Role::None, 0))));
        let (replayer, stats) = (Replayer::new(state), Stats::new(0, table::len()));
        Replay { state, replayer, stats, settings: BTreeMap::new(), sharding: state.keyspace.unsharded() }
    }

    /// Takes what a snapshot, whose keys are loaded, says about its copies.
    pub(crate) fn describe(&mut self, description: &Description) -> Result<(), &'static str> {
        self.sharding = description.sharding;
        (0..=u8::MAX).zip(&description.copies).try_for_each(|(number, copy)| match copy {
            Some((last, ledger)) => self.item(Item::Entry(number, *last, ledger)),
            None => self.item(Item::Drop(number)),
        })
    }

    /// Applies the items of a record.
    pub(super) fn record(&mut self, items: &[u8]) -> Result<(), &'static str> {
        let mut reader = Reader(items);
        while !reader.0.is_empty() {
            self.item(Item::read(&mut reader).ok_or(SENSELESS)?)?;
        }
        Ok(())
    }

    fn item(&mut self, item: Item) -> Result<(), &'static str> {
        let (keyspace, lazyfree) = (&self.state.keyspace, &self.state.lazyfree);
        match item {
            Item::Entry(number, id, effects) => {
                let mut partition = self.apply(number, effects)?;
                partition.drop_fallback(lazyfree);
                let own = own(&mut partition);
                if own.is_whole {
                    own.made_in = id.epoch;
                    own.sequence = id.sequence;
                    own.history.advance(id);
                } else {
                    own.begin_at(id);
                }
            }
            Item::Part(number, effects) => drop(self.apply(number, effects)?),
            Item::Begin(number) => keyspace.enter(number).begin_catch_up(true, lazyfree),
            Item::Resume(number) => {
                let mut partition = keyspace.enter(number);
                if !own(&mut partition).is_whole {
                    return Err("a record builds on a copy that the log does not have");
                }
                partition.begin_catch_up(false, lazyfree);
            }
            Item::FallBack(number) => keyspace.enter(number).fall_back(lazyfree),
            Item::Drop(number) => {
                let mut partition = keyspace.enter(number);
                partition.drop_fallback(lazyfree);
                partition.empty(lazyfree);
                own(&mut partition).is_whole = false;
            }
            Item::Settings(bytes) => {
                self.settings.extend(postcard::from_bytes::<Settings>(bytes).or(Err(SENSELESS))?)
            }
            Item::Sharding(bits) => self.sharding = Unsharded(bits),
            Item::Refile(bits) => {
                let dbs = Vec::from_iter(self.sharding.differences(Unsharded(bits), keyspace.databases()));
                self.sharding = Unsharded(bits);
                keyspace.refile(&dbs, self.sharding);
            }
            Item::Synced(_) => {}
        }
        Ok(())
    }

    fn apply(&mut self, number: u8, effects: &[u8]) -> Result<Guard<'_>, &'static str> {
        self.state.keep_up_with_log();
        let guard = self.state.keyspace.enter(number);
        let applied = self.replayer.apply_and_hold(self.state, self.stats.worker(0), number, guard, effects);
        let mut guard = applied.or(Err(SENSELESS))?;
        // The records of requests are of no use, as those from before the log's base are missing.
        if let Some(own) = guard.replication.as_mut().filter(|own| own.completions.has_grown()) {
            own.completions.restart(0);
        }
        Ok(guard)
    }

    /// The partitions that the log leaves in the middle of a catch-up, which [`Replay::finish`] undoes.
    pub(super) fn interrupted(&self) -> Vec<u8> {
        (0..=u8::MAX).filter(|number| self.state.keyspace.enter(*number).has_fallback()).collect()
    }

    /// Ends the loading. The copies of a member of a cluster come from `source`, and are served once they are confirmed.
    /// Any other node serves all that it has. Returns whether keys had to move to other partitions for that.
    pub(crate) fn finish(self, source: Option<Source>) -> Result<bool, String> {
        let (state, now_ns) = (self.state, self.state.cluster.now_ns());
        state.cluster.borrowed.unless_replaced(|| {
            self.apply_settings()?;
            state.keyspace.begin_with(Unsharded(state.config.unsharded()));
            Ok(())
        })?;
        let (unsharded, mut had_regions) = (Unsharded(state.config.unsharded()), false);
        for number in 0..=u8::MAX {
            let mut partition = state.keyspace.enter(number);
            partition.fall_back(&state.lazyfree);
            if !own(&mut partition).is_whole {
                partition.empty(&state.lazyfree);
            }
            let own = own(&mut partition);
            own.staged.clear(&state.lazyfree);
            own.completions.restart(now_ns);
            // The log has the keys that a move has brought, but not what has become of them since.
            own.moving = None;
            own.restored =
                source.map(|source| Restored { source, behind_since_ns: None, sharding: self.sharding });
            if source.is_none() {
                *own = Replication::alone();
                // Only the cluster knew the outcome of a transaction that is prepared.
                if let count @ 1.. = partition.claims().len() {
                    tracing::warn!(
                        "{count} unfinished transactions are left out of partition {number}: only its cluster could end them"
                    );
                }
                partition.drop_ledger();
                had_regions |= std::mem::take(&mut partition.filing.has) != 0;
            }
        }
        let is_changed = |db: &usize| had_regions || self.sharding.contains(*db) != unsharded.contains(*db);
        let dbs =
            Vec::from_iter((0..state.keyspace.databases()).filter(|db| source.is_none() && is_changed(db)));
        state.keyspace.refile(&dbs, unsharded);
        Ok(!dbs.is_empty())
    }

    fn apply_settings(&self) -> Result<(), String> {
        let state = self.state;
        if self.settings.is_empty() {
            return Ok(());
        }
        let mut all: BTreeMap<_, _> = function::libraries(state).into_iter().flatten().collect_tree();
        all.extend(self.settings.clone());
        state.search.load(&all.extract_if(.., |setting, _| setting.is_of_search()).collect_tree());
        let mut libraries = BTreeMap::new();
        for (setting, value) in &all {
            match (setting, value) {
                (Setting::Library(name), Some(code)) => drop(libraries.insert(&**name, &**code)),
                (Setting::Directive(name), Some(value)) => {
                    settings::apply_later(state, name, &String::from_utf8_lossy(value))?;
                }
                _ => {}
            }
        }
        while !function::adopt(state, &mut Clock::new(), libraries.clone()) {
            std::thread::yield_now();
        }
        Ok(())
    }
}

/// Has all partitions append to the log again. It must say that the `interrupted` catch-ups were undone, or the next entry would pass
/// for their end.
pub(super) fn resume_logging(state: &State, interrupted: &[u8]) {
    state.keyspace.each(|_, partition| partition.start_logging(&state.log));
    for number in interrupted {
        own(&mut state.keyspace.enter(*number)).log(Item::FallBack(*number));
    }
}

fn own<'p>(partition: &'p mut Guard<'_>) -> &'p mut Replication {
    partition.replication.as_deref_mut().expect("a replay gives every partition one")
}

/// For the simulation: starts a member with `appendfsync always` from the `records` that [`store`] has given it before.
pub fn restore(state: &State, mut records: &[u8]) {
    let mut interrupted = Vec::new();
    if !records.is_empty() {
        let mut replay = Replay::new(state);
        while let Some((head, rest)) = records.split_at_checked(RECORD_HEAD) {
            let (items, rest) = rest.split_at(super::format::length(head) as usize);
            replay.record(items).expect("records of this version");
            records = rest;
        }
        interrupted = replay.interrupted();
        replay.finish(Some(Source::Log)).expect("no settings");
    }
    state.log.set_on(true);
    state.log.note_complete(true);
    resume_logging(state, &interrupted);
}

/// For the simulation: moves all records that are queued to `disk`, where they count as synced.
pub fn store(state: &State, disk: &mut Vec<u8>) {
    let mut records = Vec::new();
    let end = state.log.take(Some(&mut records)).end;
    disk.append(&mut records);
    state.log.note_written(end);
    state.log.note_synced(end);
}
