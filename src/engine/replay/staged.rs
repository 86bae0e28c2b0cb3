//! Applies the effects of `state/replication/staging.rs`.

use super::Replayer;
use crate::engine::clock::Clock;
use crate::engine::encoding;
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::replication::effect::Reader;
use crate::state::replication::staging::{Staged, kind};
use crate::state::stats::WorkerStats;

impl Replayer {
    /// Applies an effect of `kind`; `None` if there is no such kind, or the effect makes no sense.
    pub(super) fn apply_staged<'s>(
        &mut self,
        state: &'s State,
        stats: &'s WorkerStats,
        mut held: Held<'s>,
        clock: &mut Clock,
        kind: u8,
        reader: &mut Reader<'_>,
    ) -> Option<Held<'s>> {
        if kind != kind::COMMAND {
            Staged::apply(state, &mut held[0].1, kind, reader, &encoding::limits(state), clock.unix_ms)?;
            return Some(held);
        }
        let db = reader.db(state)?;
        clock.unix_ms = reader.number()? as i64;
        let arguments = held[0].1.replication.as_mut()?.staged.lend(reader)?;
        held = self.run(state, stats, held, clock, db, arguments.as_args())?;
        held[0].1.replication.as_mut()?.staged.give_back(arguments);
        Some(held)
    }
}
