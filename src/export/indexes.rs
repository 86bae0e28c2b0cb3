//! Gives a follower the search indexes and their aliases.
//!
//! Definitions belong to no partition, so they have no place among the entries. Whenever entries have been written, the
//! follower is told how the present definitions differ from its own. A flush that comes late thus loses none.

use super::stream::Stream;
use crate::client::shown;
use crate::persistence::outline::Outline;
use crate::state::State;
use crate::state::export::{Dialect, Feed, standby, write_command};
use crate::state::search::Definitions;
use shoal_protocol::resp::OwnedArgs;
use std::sync::Arc;

/// What a follower has been told, or was warned of.
pub(super) enum Indexes {
    /// What a snapshot or a flush has left it with.
    Left(Outline),
    /// A version of this node's definitions, so only later changes need to be compared.
    Told(Arc<Definitions>),
}

impl Indexes {
    /// Those of a follower whose snapshot has this `outline`, which only Shoal can read.
    pub(super) fn after_snapshot(feed: &Feed, outline: Outline) -> Indexes {
        Indexes::Left(if feed.dialect == Dialect::Shoal { outline } else { Outline::default() })
    }

    /// Adds what has changed to the `stream`.
    pub(super) fn write_changes(&mut self, state: &State, feed: &Feed, stream: &mut Stream) {
        // Redis drops its indexes with the keys of any database. A standby makes its own again.
        if std::mem::take(&mut stream.has_flushed) && feed.has_modules && feed.dialect != Dialect::Shoal {
            let told: Vec<_> = match self {
                Indexes::Left(outline) => outline.definitions().collect(),
                Indexes::Told(definitions) => definitions.iter().cloned().collect(),
            };
            *self = Indexes::Left(told.into_iter().filter(|definition| definition.db() != 0).collect());
        }
        if matches!(self, Indexes::Told(told) if told.version == state.search.version()) {
            return;
        }
        let now = state.search.now();
        let steps = match &*self {
            Indexes::Left(outline) => outline.steps_to(&now.iter().cloned().collect()),
            Indexes::Told(told) => {
                let changed = now.changed_since(told);
                let outline = |all: &Definitions| -> Outline {
                    changed.iter().flat_map(|(db, name)| all.of_index(*db, name)).cloned().collect()
                };
                outline(told).steps_to(&outline(&now))
            }
        };
        steps.iter().for_each(|(db, step)| write(feed, *db, step, stream));
        *self = Indexes::Told(now);
    }
}

fn write(feed: &Feed, db: usize, step: &OwnedArgs, stream: &mut Stream) {
    let words = Vec::from_iter(step.as_args());
    if feed.dialect == Dialect::Shoal {
        let db = db.to_string();
        write_command(
            &mut stream.bytes,
            &[&["REPLCONF", standby::INDEX, &db].map(str::as_bytes), &words[..]].concat(),
        );
    } else if feed.has_modules && db == 0 {
        stream.select(db);
        write_command(&mut stream.bytes, &words);
    } else {
        let why = if feed.has_modules {
            "Redis has indexes only in database 0"
        } else {
            "it is taken to lack search (repl-modules)"
        };
        let (command, name) = (shown(words[0]), shown(words[1]));
        tracing::warn!(
            "follower {} is not sent {command} \"{name}\" of database {db}: {why}",
            feed.address()
        );
    }
}
