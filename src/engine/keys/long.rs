//! Copies long strings of a request before the partitions of its keys are locked, as a copy under the lock
//! would block all others for that time.

use super::Keys;
use crate::engine::table::command::{Command, flag};
use crate::state::State;
use crate::state::keyspace::Keyspace;
use crate::state::keyspace::partition::partition_of;
use crate::store::entry::Payload;
use crate::store::long::Long;
use crate::store::prepared;
use shoal_protocol::resp::Args;
use std::sync::Arc;

/// Length in bytes above which copying takes longer than most commands.
const LONG: usize = 16 * 1024;

/// Copies made in advance.
#[derive(Default)]
pub(crate) struct Longs(Vec<(*const [u8], Arc<Long>)>);

impl Longs {
    /// Whether a request may have strings to [copy](Longs::copy).
    #[inline(always)]
    pub(in crate::engine) fn are_copied_ahead(state: &State, command: &Command, args: Args) -> bool {
        // In a cluster, the value is copied under the lock, as it must also be written for the replicas in order.
        command.flags.has(flag::KEEPS_STRINGS) && args.extent() > LONG && !state.cluster.is_on()
    }

    /// Copies the long ones among the strings `sent` for `key`, which take `extent` bytes together. `None` if
    /// the partition is locked, as the copies would be useless.
    #[inline]
    pub(crate) fn copy<'v>(
        keyspace: &Keyspace,
        key: &[u8],
        extent: usize,
        sent: impl IntoIterator<Item = &'v [u8]>,
    ) -> Option<Longs> {
        if extent > LONG { Longs::copy_each(keyspace, key, sent) } else { Some(Longs::default()) }
    }

    #[cold]
    fn copy_each<'v>(
        keyspace: &Keyspace,
        key: &[u8],
        sent: impl IntoIterator<Item = &'v [u8]>,
    ) -> Option<Longs> {
        keyspace.try_enter(partition_of(key))?;
        let long = sent.into_iter().filter(|text| text.len() > LONG);
        Some(Longs(long.map(|text| (std::ptr::from_ref(text), prepared::shared(text))).collect()))
    }
}

impl Keys<'_> {
    /// Provides the copies for the next command.
    #[inline(always)]
    pub(crate) fn bring(&mut self, longs: Longs) {
        if !longs.0.is_empty() {
            self.rare().longs = longs;
        }
    }

    /// The payload to store for a string that a client `sent`: the copy made in advance, if there is one.
    #[inline]
    pub(crate) fn string<'v>(&mut self, sent: &'v [u8]) -> Payload<'v> {
        if sent.len() > LONG
            && let Some(copy) = self.take_copy(sent)
        {
            return Payload::Shared(copy);
        }
        Payload::string(sent)
    }

    #[cold]
    fn take_copy(&mut self, sent: &[u8]) -> Option<Arc<Long>> {
        let Longs(longs) = &mut self.rare.as_mut()?.longs;
        let at = longs.iter().position(|(of, _)| std::ptr::eq(*of, sent))?;
        Some(longs.swap_remove(at).1)
    }
}
