//! Memory for commands that copy or combine values: a few bytes of request may ask for more than the process has.
//!
//! A command asks before it changes anything, and keeps the [`Permit`] until it returns.

use super::Keys;
use crate::engine::error::{CmdError, NO_ROOM, TAKES_TOO_MUCH};
use crate::memory::{self, Permit, SMALL_BYTES};
use crate::state::State;
use crate::store::entry::{Entry, INLINE_MAX, ValueRef};
use std::sync::Arc;

/// Grants memory to a command. It does not borrow the keys, so the command can hold values meanwhile.
#[derive(Clone, Copy)]
pub(crate) struct Grants<'s> {
    state: &'s State,
    is_replaying: bool,
    /// Whether replicas and the log get the values that the command stores, instead of the command.
    sends_values: bool,
    /// The values that earlier commands of its transaction or script have stored. They are sent when that ends.
    unsent_bytes: usize,
}

impl<'s> Keys<'s> {
    #[inline]
    pub(crate) fn grants(&self) -> Grants<'s> {
        let sends_values = self.held.len() > 1 || self.state.exports.taps.is_on() || self.is_copy();
        let unsent_bytes = self.rare.as_ref().map_or(0, |rare| rare.unsent_bytes);
        Grants { state: self.state, is_replaying: self.is_replaying(), sends_values, unsent_bytes }
    }

    /// Memory to copy the value of `key` to another key if it `stays`, or else to move it there.
    pub(crate) fn grant_for_moving(&self, key: &[u8], stays: bool) -> Result<Permit, CmdError> {
        let Some(entry) = self.peek(key) else { return Ok(Permit::default()) };
        let is_undoable = self.held.iter().any(|(_, partition)| partition.uncommitted.is_some());
        // Keys share a long string.
        let is_cloned = (stays || is_undoable) && matches!(entry.value(), ValueRef::Object(_));
        self.grants().for_change(if is_cloned { entry.weight() } else { 0 }, entry.plain_weight())
    }

    /// Whether there is memory to send replicas and the log the whole value of `key`, as memcached's commands do.
    pub(crate) fn may_resend(&self, key: &[u8]) -> bool {
        let bytes = match self.peek(key) {
            Some(entry) if self.state.writes_effects() => entry.plain_weight(),
            _ => 0,
        };
        let grants = Grants { sends_values: true, ..self.grants() };
        bytes <= INLINE_MAX || (!memory::is_short() && grants.for_change(0, bytes).is_ok())
    }

    /// Memory to change the string at `key` in place, and to extend it to `len` bytes if it is shorter.
    #[inline]
    pub(crate) fn grant_for_editing(&self, key: &[u8], len: usize) -> Result<Permit, CmdError> {
        let bytes = match self.peek(key).map(Entry::value) {
            // A reply, a snapshot or another key shares the bytes, so the edit copies them. Growing that copy copies
            // them again.
            Some(ValueRef::Shared(text)) if Arc::strong_count(text) > 1 => {
                text.len() + if len > text.len() { len } else { 0 }
            }
            Some(ValueRef::Shared(text)) if len <= text.capacity() => 0,
            Some(ValueRef::Compressed(text)) => len.max(text.plain_len()),
            _ => len,
        };
        self.grants().for_replayed_work(bytes).map_err(|_| NO_ROOM)
    }
}

impl Grants<'_> {
    /// Whether the command has already run at a primary or before a restart, so that nothing may refuse it.
    pub(crate) fn is_settled(self) -> bool {
        self.is_replaying || self.state.snapshots.is_loading()
    }

    /// Memory for temporary data of so many `bytes`.
    #[inline]
    pub(crate) fn for_work(self, bytes: usize) -> Result<Permit, CmdError> {
        self.for_change(bytes, 0)
    }

    /// Memory for a command that replicas run too, and that takes so many `bytes` at each.
    #[inline]
    pub(crate) fn for_replayed_work(self, bytes: usize) -> Result<Permit, CmdError> {
        let fits_elsewhere = self.state.replays_at_other_nodes(bytes) || self.is_settled();
        if fits_elsewhere { self.for_work(bytes) } else { Err(TAKES_TOO_MUCH) }
    }

    /// Memory for a new value of so many `bytes`.
    #[inline]
    pub(crate) fn for_value(self, bytes: usize) -> Result<Permit, CmdError> {
        self.for_change(bytes, bytes)
    }

    /// Memory for a command that allocates `bytes` itself, and gives a key a value of `stored` bytes.
    fn for_change(self, bytes: usize, stored: usize) -> Result<Permit, CmdError> {
        let unsent = if stored > 0 { self.unsent_bytes } else { 0 };
        if bytes.max(stored + unsent) <= SMALL_BYTES || self.is_settled() {
            return Ok(Permit::default());
        }
        let is_sent = self.sends_values && self.state.writes_effects();
        // The value is encoded before it becomes an effect. The buffer with the earlier ones may move as it grows.
        let copies = self.state.copies_of_a_change();
        let sent = if is_sent { stored * (1 + copies) + unsent * copies } else { 0 };
        let fits_elsewhere = if is_sent {
            self.state.fits_at_other_nodes(stored + unsent)
        } else {
            self.state.replays_at_other_nodes(bytes.min(stored))
        };
        Permit::of(bytes + sent).filter(|_| fits_elsewhere).ok_or(TAKES_TOO_MUCH)
    }
}
