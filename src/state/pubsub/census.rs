//! Counts the subscribers of a cluster for PUBLISH and PUBSUB, from what the other nodes have told of theirs.

use super::Kind;
use super::neighbour::Neighbour;
use crate::state::State;
use crate::text::glob::Glob;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use shoal_protocol::resp::Output;
use smallvec::SmallVec;
use std::sync::Arc;

/// The subscribers of this node and of some others.
pub(crate) struct Census<'s> {
    state: &'s State,
    others: SmallVec<Arc<Neighbour>, 4>,
}

impl<'s> Census<'s> {
    pub(crate) fn of_node(state: &'s State) -> Census<'s> {
        Census { state, others: SmallVec::new() }
    }

    pub(crate) fn of_cluster(state: &'s State) -> Census<'s> {
        Census { state, others: state.audience.reachable() }
    }

    /// How many clients get a message on `channel`.
    pub(crate) fn receivers(&self, kind: Kind, channel: &[u8]) -> usize {
        let others = self.others.iter().map(|node| node.subscribers.read().receivers(kind, channel));
        self.state.pubsub.receivers(kind, channel) + others.sum::<usize>()
    }

    /// How many clients have this subscription.
    fn listeners(&self, kind: Kind, name: &[u8]) -> usize {
        let others = self.others.iter().map(|node| node.subscribers.read().listeners(kind, name));
        self.state.pubsub.listeners(kind, name) + others.sum::<usize>()
    }

    /// Visits each name of this `kind` that has subscribers and matches `pattern`, once.
    fn each_name(&self, kind: Kind, pattern: Option<&[u8]>, mut visit: impl FnMut(&[u8])) {
        let glob = pattern.map(|pattern| Glob::new(pattern, false));
        let tables = Vec::from_iter(self.others.iter().map(|node| node.subscribers.read()));
        let mut visit_new = |name: &[u8], earlier: usize| {
            let is_known = tables[..earlier].iter().any(|table| table.listeners(kind, name) > 0);
            if !is_known && glob.as_ref().is_none_or(|glob| glob.matches(name)) {
                visit(name);
            }
        };
        for (at, table) in tables.iter().enumerate() {
            table.names(kind).for_each(|name| visit_new(name, at));
        }
        self.state.pubsub.each_name(kind, |name| visit_new(name, tables.len()));
    }
}

/// What PUBLISH or PUBSUB wants to know. Add variants only at the end.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Query {
    /// How many clients get a message on this channel.
    Receivers(Kind, ByteBuf),
    /// How many clients have each of these subscriptions.
    Listeners(Kind, Vec<ByteBuf>),
    /// The names that have subscribers, and match the pattern if there is one.
    Names(Kind, Option<ByteBuf>),
    /// How many patterns have subscribers.
    Patterns,
}

impl Census<'_> {
    /// Writes the reply to a `query`, which is the same in both versions of RESP.
    pub(crate) fn answer(&self, query: &Query, out: &mut Output) {
        let mut count = 0;
        match query {
            Query::Receivers(kind, channel) => out.int(self.receivers(*kind, channel) as i64),
            Query::Listeners(kind, names) => {
                out.array(2 * names.len());
                for name in names {
                    out.bulk(name);
                    out.int(self.listeners(*kind, name) as i64);
                }
            }
            Query::Names(kind, pattern) => {
                let reply = out.deferred_array();
                self.each_name(*kind, pattern.as_ref().map(|pattern| &pattern[..]), |name| {
                    out.bulk(name);
                    count += 1;
                });
                out.set_deferred(reply, count);
            }
            Query::Patterns => {
                self.each_name(Kind::Pattern, None, |_| count += 1);
                out.int(count as i64);
            }
        }
    }
}
