//! Finds long values in the answer to a forwarded request, so that its record can *quote* them: refer to their keys
//! instead of copying them. See `state/replication/quotes.rs`.
//!
//! What commands have read is only a hint. A value is quoted if the answer has the very bytes that it has at the request's end.

use super::Keys;
use crate::engine::client::Client;
use crate::engine::table::command::Command;
use crate::engine::table::spec;
use crate::state::caches::bit;
use crate::state::replication::effect;
use crate::state::replication::quotes::{Quoting, Source};
use crate::store::entry::{Entry, INLINE_MAX, ValueRef};
use crate::store::types::listpack::Element;
use crate::store::value::Object;
use shoal_protocol::resp::{Args, Output};

/// The most values that one answer is searched for.
const MAX_SOURCES: usize = 64;
/// Hashes with more fields are only searched for those that a command names.
const MAX_SEARCHED_FIELDS: usize = 128;

impl Keys<'_> {
    /// Notes the long values of a command that has given `client` a long reply.
    #[cold]
    pub(in crate::engine) fn note_long_reply(&mut self, client: &Client, command: &Command, args: Args) {
        spec::visit(command, args, &mut |at, _| {
            if let Some(key) = args.get(at) {
                self.note_read(client, key, args.from(at + 1));
            }
        });
    }

    /// Notes that the answer for `client` may have the value of `key`. Of a hash, that is the fields among `names`, or all
    /// if there are no names.
    #[cold]
    pub(crate) fn note_read(&mut self, client: &Client, key: &[u8], names: Args) {
        if self.held.len() != 1 || client.peer().is_none_or(|peer| peer.attempt.request == 0) {
            return;
        }
        let is_long = |value: Element| matches!(value, Element::Str(text) if text.len() > INLINE_MAX);
        let fields: Vec<Option<Vec<u8>>> = match self.peek(key).map(Entry::value) {
            Some(ValueRef::Shared(_)) => vec![None],
            Some(ValueRef::Compressed(text)) if text.plain_len() > INLINE_MAX => vec![None],
            Some(ValueRef::Object(Object::Hash(hash))) if !names.is_empty() => {
                let long = names.iter().filter(|name| hash.get(name).is_some_and(is_long));
                long.map(|name| Some(name.to_vec())).collect()
            }
            Some(ValueRef::Object(Object::Hash(hash))) if hash.len() <= MAX_SEARCHED_FIELDS => hash
                .iter()
                .filter(|(_, value)| is_long(*value))
                .map(|(name, _)| Some(name.to_vec()))
                .collect(),
            _ => return,
        };
        let db = self.db;
        let read = &mut self.rare().read;
        let room = MAX_SOURCES - read.len();
        read.extend(fields.into_iter().take(room).map(|field| Source { db, key: key.to_vec(), field }));
    }

    /// Records `out` as the answer to `request`, if that can be done with quotes.
    #[cold]
    pub(super) fn record_quoting(&mut self, request: u64, out: &Output) -> Option<()> {
        let mut sources = std::mem::take(&mut self.rare.as_mut()?.read);
        let [(_, partition)] = &mut *self.held else { return None };
        let partition = &mut **partition;
        if partition.may_replicas_lack_keys() {
            return None;
        }
        let own = partition.replication.as_mut().filter(|own| !own.has_changed())?;
        sources.retain(|source| own.unreplicated & bit(source.db) == 0);
        let quoting = Quoting::of(&Vec::from_iter(out.chunks()), sources, &partition.dbs)?;
        if own.is_copied() {
            effect::write_quoting(own.effects(), request, &quoting);
        }
        own.completions.add_quoted(request, quoting.resolve(&partition.dbs, usize::MAX));
        own.tidy_completions(&self.state.cluster);
        Some(())
    }
}
