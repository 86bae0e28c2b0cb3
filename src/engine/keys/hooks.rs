//! Where features attach to the keys of a request: once its partitions are locked, and around each of its commands.

use super::{Keys, Purpose, tracking};
use crate::engine::client::{Caller, Client, Waiting};
use crate::engine::context::Flow;
use crate::engine::place::changes_at_once;
use crate::engine::table::command::{Command, Spread};
use crate::state::warm::Refusal;
use shoal_protocol::resp::Args;

impl Keys<'_> {
    /// Gets ready for a request that runs on this node; `None` unless it has to wait for a fetch or a switch of mode.
    #[inline(always)]
    pub(in crate::engine) fn prepare(
        &mut self,
        client: &mut Client,
        command: &Command,
        args: Args,
    ) -> Option<Flow> {
        if self.state.warm.is_on() {
            if self.awaits_switch(self.db, command) {
                return Some(Flow::Contended);
            }
            if self.need_fetches(self.db, command, args, &mut client.request.fetches) {
                return Some(Flow::Wait(client.request.fetches.ticket()));
            }
            if let Some(query) = (command.inspect.lists)(self.state, client, args)
                && client.request.fetches.need_listing(&self.state.warm, query)
            {
                return Some(Flow::Wait(client.request.fetches.ticket()));
            }
        }
        if let Caller::Peer(peer) = &client.caller {
            if let Some(cover) = peer.cover {
                self.cover(cover, peer.known);
            }
            // Only a node of 0.4.0 splits such a change.
            if peer.attempt.request != 0
                && (matches!(command.spread, Spread::Keys(..)) || changes_at_once(command))
            {
                self.answer_in_shares();
            }
        }
        self.looks_only = std::mem::take(&mut client.request.reads_copy);
        self.prefetch();
        None
    }

    #[inline(always)]
    pub(in crate::engine) fn before_command(
        &mut self,
        client: &mut Client,
        command: &Command,
        args: Args,
    ) -> Result<(), Refusal> {
        if self.is_cache() {
            self.purpose = match Purpose::of(command, args) {
                // A script acts on what it reads: it would extend a lock that has expired.
                Purpose::Read if client.request.in_script => Purpose::Other,
                purpose => purpose,
            };
            if client.request.waiting == Waiting::Denied {
                self.continue_run(command, args);
            }
        }
        if self.state.warm.is_on() { self.load_all(command, args, &mut client.request) } else { Ok(()) }
    }

    #[inline(always)]
    pub(in crate::engine) fn after_command(
        &mut self,
        client: &Client,
        command: &Command,
        args: Args,
        has_succeeded: bool,
    ) {
        // It may have removed an expired key, and a follower must not be sent a command that fails.
        if !has_succeeded && self.state.exports.taps.is_on() {
            self.note_states();
        }
        self.note_effects(command, args);
        if let Some(tracked) = &client.tracking {
            tracking::remember(self, tracked, command, args);
        }
    }
}
