//! Commands whose changes can be undone: those of distributed transactions, and of scripts without the script lock.
//!
//! What a command creates, replaces or removes is saved where that happens. What it changes in place is saved before it
//! runs: a small value as a whole, of a large one the part that the request names (`undo/part.rs`). A stream records its own changes.

mod part;

use super::Keys;
use crate::engine::error::{CmdError, TAKES_TOO_MUCH};
use crate::engine::pubsub::Message;
use crate::engine::run::script_run::Remote;
use crate::engine::table::command::{Command, flag};
use crate::engine::table::spec::Usage;
use crate::script::stateful::Loans;
use crate::state::keyspace::events::recording;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Event, fingerprint};
use crate::store::entry::{Entry, ValueRef};
use crate::store::table::Keyed;
use crate::store::types::list::{End, ListLimits};
use crate::store::undo::Part;
use crate::store::value::Object;
use part::Before;
use shoal_protocol::resp::Args;
use std::rc::Rc;

/// What a script has needed but could not get, so that it is undone and starts again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stray {
    /// A partition that it does not hold.
    Partition,
    /// The script lock, or a library with state, which another request had.
    ScriptLock,
    /// The primaries of its keys, as it has run on copies.
    Primary,
}

/// The state of a run that may yet be given up.
#[derive(Default)]
pub(super) struct Tentative {
    /// The messages to publish if the run is kept.
    messages: Vec<Message>,
    /// The events to publish then, each with the number of messages that come before it.
    events: Vec<(usize, Event)>,
    /// Why it is given up, if it is.
    stray: Option<Stray>,
    /// Whether its request has the script lock (`state/scripts.rs`).
    has_script_lock: bool,
    /// The distributed transaction that runs the commands on keys, if there is one.
    remote: Option<Rc<dyn Remote>>,
    /// The libraries whose state it may change.
    loans: Loans,
}

impl Keys<'_> {
    /// Makes all changes of the held partitions undoable, and confines the run to them. It ends with
    /// [`Keys::end_undoable`].
    pub(crate) fn begin_undoable(&mut self, known: u64) {
        if !self.looks_only {
            self.held.iter_mut().for_each(|(number, partition)| partition.begin_undoable(*number, None));
        }
        self.cover(self.held_set(), known);
        self.rare().tentative = Some(Tentative::default());
    }

    /// Ends an undoable run. If it has strayed, its changes are undone. Otherwise they are kept, and its messages and
    /// events are published in their order.
    pub(crate) fn end_undoable(&mut self) -> Result<(), Stray> {
        let Some(mut tentative) = self.rare.as_mut().and_then(|rare| rare.tentative.take()) else {
            return Ok(());
        };
        for at in 0..self.held.len() {
            let uncommitted = self.held[at].1.uncommitted.as_mut();
            let deferred = uncommitted.map(|own| std::mem::take(&mut own.deferred)).unwrap_or_default();
            self.rare().ready.keys.extend(deferred);
        }
        if let Some(stray) = tentative.stray {
            self.held.iter_mut().for_each(|(_, partition)| partition.undo());
            self.dirty = 0;
            return Err(stray);
        }
        tentative.loans.keep();
        let state = self.state;
        let mut changed = Vec::new();
        for (_, partition) in &mut self.held {
            if let Some(uncommitted) = &partition.uncommitted
                && !tentative.messages.is_empty()
            {
                changed.extend(uncommitted.changed().map(|(db, key)| fingerprint(*db, key)));
            }
            partition.keep_changes(state);
        }
        let mut messages = tentative.messages.into_iter().enumerate().peekable();
        for (before, event) in &tentative.events {
            while let Some((_, message)) = messages.next_if(|(at, _)| at < before) {
                self.publish(message);
            }
            self.notify(event.class, &event.name, event.db, &event.key);
        }
        messages.for_each(|(_, message)| self.publish(message));
        if let Some(notice) = self.notices().next() {
            notice.keys.extend(changed);
        }
        Ok(())
    }

    /// Makes these the keys of a command or script that the coordinator of a distributed transaction runs itself. They
    /// hold no partition; a script's commands on keys go to `remote`.
    pub(crate) fn coordinate(&mut self, remote: Option<Rc<dyn Remote>>) {
        self.rare().tentative = Some(Tentative { remote, ..Tentative::default() });
    }

    /// Takes the messages that wait for the end of a distributed transaction.
    pub(crate) fn take_messages(&mut self) -> Vec<Message> {
        self.tentative_mut().map(|tentative| std::mem::take(&mut tentative.messages)).unwrap_or_default()
    }

    #[inline]
    fn tentative(&self) -> Option<&Tentative> {
        self.rare.as_ref()?.tentative.as_ref()
    }

    fn tentative_mut(&mut self) -> Option<&mut Tentative> {
        self.rare.as_mut()?.tentative.as_mut()
    }

    /// Whether the run may yet be given up.
    #[inline]
    pub(crate) fn is_tentative(&self) -> bool {
        self.tentative().is_some()
    }

    /// The distributed transaction that a script is part of, if any.
    #[inline]
    pub(crate) fn remote(&self) -> Option<Rc<dyn Remote>> {
        self.tentative()?.remote.clone()
    }

    /// The libraries that the run has borrowed, if it may yet be given up.
    pub(crate) fn loans(&mut self) -> Option<&mut Loans> {
        self.tentative_mut().map(|tentative| &mut tentative.loans)
    }

    /// Publishes a message once the run is certain.
    pub(crate) fn defer(&mut self, mut message: Message) {
        let Some(tentative) = self.tentative_mut() else { return self.publish(message) };
        if let Some(remote) = &tentative.remote {
            remote.place(&mut message);
        }
        tentative.messages.push(message);
    }

    /// Whether the run holds partitions, and has to take the script lock before it waits for others.
    pub(crate) fn lacks_script_lock(&self) -> bool {
        self.tentative().is_some_and(|tentative| !tentative.has_script_lock && tentative.remote.is_none())
    }

    /// Records that the request has the script lock for the rest of its run.
    pub(crate) fn note_script_lock(&mut self) {
        if let Some(tentative) = self.tentative_mut() {
            tentative.has_script_lock = true;
        }
    }

    /// Gives up the run of a script: it must run again, in a way that gives it what it lacks.
    pub(crate) fn stray(&mut self, stray: Stray) {
        let stray = if self.looks_only { Stray::Primary } else { stray };
        if let Some(tentative) = self.tentative_mut() {
            tentative.stray.get_or_insert(stray);
        }
    }

    /// Whether the run was given up.
    #[inline]
    pub(crate) fn has_strayed(&self) -> bool {
        self.tentative().is_some_and(|tentative| tentative.stray.is_some())
    }

    /// The numbers of the held partitions.
    pub(crate) fn held_set(&self) -> PartitionSet {
        self.held.iter().map(|(number, _)| *number).collect()
    }

    /// Calls `run`, which runs this command on undoable partitions, and keeps its events for their commit. Fails instead if
    /// there is no memory to undo the command.
    pub(crate) fn undoably<R>(
        &mut self,
        command: &Command,
        args: Args,
        run: impl FnOnce(&mut Self) -> R,
    ) -> Result<R, CmdError> {
        self.save_before(command, args)?;
        Ok(self.holding_events(run))
    }

    /// Calls `run`, and keeps its events for the commit of its partitions.
    #[inline]
    pub(crate) fn holding_events<R>(&mut self, run: impl FnOnce(&mut Self) -> R) -> R {
        let (result, events) = recording(|| run(self));
        let sharding = self.state.keyspace.sharding();
        for event in events {
            let at = self.index_of(sharding.partition_of(event.db, &event.key));
            let tentative = self.rare.as_mut().and_then(|rare| rare.tentative.as_mut());
            match (at.and_then(|at| self.held[at].1.uncommitted.as_mut()), tentative) {
                (Some(uncommitted), Some(run)) if uncommitted.owner.is_none() => {
                    run.events.push((run.messages.len(), event));
                }
                (Some(uncommitted), _) => uncommitted.events.push(event),
                (None, _) => self.notify(event.class, &event.name, event.db, &event.key),
            }
        }
        result
    }

    /// Saves what a command may change in place, in those partitions that are undoable.
    pub(crate) fn save_before(&mut self, command: &Command, args: Args) -> Result<(), CmdError> {
        if !command.may_change() || command.flags.has(flag::SCRIPT) {
            return Ok(());
        }
        let mut has_saved = true;
        for spec in command.keys {
            // XREADGROUP calls its keys read-only, as in Redis. Overwritten keys are saved when that happens.
            let is_source = command.keys.len() > 1 && spec.usage.contains(&Usage::RO);
            if !is_source && !spec.usage.contains(&Usage::NotKey) {
                let is_replaced = spec.usage.iter().any(|usage| matches!(usage, Usage::OW | Usage::RM));
                spec.visit(args, &mut |at| has_saved &= self.save_key(command, args, at, is_replaced));
            }
        }
        if has_saved { Ok(()) } else { Err(TAKES_TOO_MUCH) }
    }

    /// Saves what the command may change of the key in argument `at`. Returns false if there is no memory for that.
    fn save_key(&mut self, command: &Command, args: Args, at: usize, is_replaced: bool) -> bool {
        let (key, db, grants) = (&args[at], self.db, self.grants());
        let Some((place, h)) = self.held_at(key) else { return true };
        let partition = &mut *self.held[place].1;
        partition.save_copy_of_remains(db, h, key);
        let (Some(uncommitted), Some(entry)) = (&mut partition.uncommitted, partition.dbs[db].find(h, key))
        else {
            return true;
        };
        if entry.is_expired(self.due_ms) || uncommitted.has_saved(db, key) {
            // The checkpoint of an earlier command will be applied to the saved copy, which lacks this command's changes.
            if let ValueRef::Object(Object::Stream(stream)) = entry.value() {
                stream.stop_recording();
            }
            return true;
        }
        if entry.field_expiry().is_some_and(|at_ms| at_ms <= self.now_ms) {
            uncommitted.note_expired(db, key);
        }
        match part::before(self.state, command, args, at, entry, is_replaced) {
            Before::Whole => {
                let Ok(_memory) = grants.for_work(part::bytes_of_copy(entry)) else { return false };
                uncommitted.save_copy(db, entry);
            }
            Before::Parts(parts) => parts.into_iter().for_each(|part| uncommitted.save_part(db, entry, part)),
        }
        true
    }

    /// Saves that the running command has removed `members` from the set at `key`. If that has emptied the set, call
    /// this before removing the key.
    pub(crate) fn save_removed_members(&mut self, key: &[u8], members: &[Vec<u8>]) {
        let db = self.db;
        let (partition, h) = self.enter(key);
        if let (Some(uncommitted), Some(entry)) = (&mut partition.uncommitted, partition.dbs[db].find(h, key))
        {
            let members = members.iter().map(|member| (member.clone(), true)).collect();
            uncommitted.save_part(db, entry, Part::Members(members));
        }
    }

    /// Saves that the running command is about to move `count` elements between these ends of the list at `key`.
    pub(crate) fn save_rotation(
        &mut self,
        key: &[u8],
        [from, to]: [End; 2],
        count: usize,
        limits: ListLimits,
    ) {
        let db = self.db;
        let (partition, h) = self.enter(key);
        if let (Some(uncommitted), Some(entry)) = (&mut partition.uncommitted, partition.dbs[db].find(h, key))
            && let ValueRef::Object(Object::List(list)) = entry.value()
            && !uncommitted.has_saved(db, key)
        {
            let rest = list.len() - count;
            uncommitted.save_part(db, entry, Part::of_list(list, from, count, rest, limits));
            uncommitted.save_part(db, entry, Part::of_list(list, to, 0, rest, limits));
        }
    }

    /// Saves `key` of the held partition `at`, which is undoable, before [`Keys::put`] replaces its value. An object is
    /// saved once it is displaced: this returns a stand-in for its entry.
    #[cold]
    pub(super) fn save_before_put(&mut self, at: usize, h: u32, key: &[u8]) -> Option<Entry> {
        let partition = &mut *self.held[at].1;
        let uncommitted = partition.uncommitted.as_mut()?;
        match partition.dbs[self.db].find(h, key) {
            None => uncommitted.save(self.db, key, None),
            Some(entry) if part::is_string(entry) => {
                uncommitted.save_copy(self.db, entry);
                None
            }
            Some(entry) => Some(entry.with_value(crate::store::entry::Payload::Int(0))),
        }
    }

    /// Disposes of an entry of database `db` that was taken out of the held partition `at`, unless it is needed to
    /// undo that.
    #[inline]
    pub(super) fn bury_entry(&mut self, at: usize, db: usize, entry: Entry, in_thread: bool) {
        let entry = match &mut self.held[at].1.uncommitted {
            Some(uncommitted) => uncommitted.save(db, &Box::<[u8]>::from(entry.key()), Some(entry)),
            None => Some(entry),
        };
        if let Some(dead) = entry.and_then(|entry| self.state.lazyfree.dispose_entry(entry, in_thread)) {
            self.rare().dead.push(dead);
        }
    }
}
