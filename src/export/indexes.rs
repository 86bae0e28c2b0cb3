//! Gives a follower the search indexes and their aliases.
//!
//! Definitions belong to no partition, so they have no place among the entries. Whenever entries have been written, the
//! follower is told how the present definitions differ from its own. A flush that comes late thus loses none.

use super::stream::Stream;
use crate::client::shown;
use crate::persistence::outline::Outline;
use crate::state::State;
use crate::state::export::{Dialect, Feed, standby, write_command};
use shoal_protocol::resp::OwnedArgs;

/// What a follower has been told, or was warned of.
pub(super) struct Indexes {
    told: Outline,
    /// The version of the definitions, if they are known to be these.
    version: Option<u64>,
}

impl Indexes {
    /// Those of a follower whose snapshot has this `outline`, which only Shoal can read.
    pub(super) fn after_snapshot(feed: &Feed, outline: Outline) -> Indexes {
        Indexes {
            told: if feed.dialect == Dialect::Shoal { outline } else { Outline::default() },
            version: None,
        }
    }

    /// Adds what has changed to the `stream`.
    pub(super) fn write_changes(&mut self, state: &State, feed: &Feed, stream: &mut Stream) {
        // Redis drops its indexes with the keys of any database. A standby makes its own again.
        if std::mem::take(&mut stream.has_flushed) && feed.has_modules && feed.dialect != Dialect::Shoal {
            self.told = self.told.definitions().filter(|definition| definition.db() != 0).collect();
            self.version = None;
        }
        let version = Some(state.search.version());
        if version != self.version {
            let now = Outline::of(state);
            self.told.steps_to(&now).iter().for_each(|(db, step)| write(feed, *db, step, stream));
            *self = Indexes { told: now, version };
        }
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
