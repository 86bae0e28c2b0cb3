//! Applies the effects of `state/replication/staging.rs`.

use super::Replayer;
use crate::engine::clock::Clock;
use crate::engine::encoding;
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::replication::effect::staged::{Adopt, StagedEffect};
use crate::state::replication::staging::Staged;
use crate::state::stats::WorkerStats;
use crate::store::hasher::hash;

impl Replayer {
    /// Applies an `effect`; `None` if it makes no sense.
    pub(super) fn apply_staged<'s>(
        &mut self,
        state: &'s State,
        stats: &'s WorkerStats,
        mut held: Held<'s>,
        clock: &mut Clock,
        effect: StagedEffect<'_, '_>,
    ) -> Option<Held<'s>> {
        let limits = encoding::limits(state);
        match effect {
            StagedEffect::Refers => {}
            StagedEffect::Command { db, now_ms, args } => {
                clock.unix_ms = now_ms;
                let arguments = values(&mut held)?.lend(args)?;
                held = self.run(state, stats, held, clock, db, arguments.as_args())?;
                values(&mut held)?.give_back(arguments);
            }
            StagedEffect::Text { staged, len, offset, text } => {
                values(&mut held)?.write_text(staged, len, offset, text)?
            }
            StagedEffect::Begin { staged, shape } => values(&mut held)?.begin(staged, shape, &limits),
            StagedEffect::Members { staged, count, body } => {
                values(&mut held)?.set_members(staged, count, body, &limits)?
            }
            StagedEffect::Node { staged, stamp, body } => values(&mut held)?.add_node(staged, stamp, body)?,
            StagedEffect::Adopt(Adopt { staged, db, key, layout }) => {
                let value = values(&mut held)?.finish(staged, layout, &limits)?;
                let table = &mut held[0].1.dbs[db];
                let entry = table.remove(hash(key), key)?.with_value(value);
                table.insert(entry, clock.unix_ms);
            }
            StagedEffect::Release { staged } => values(&mut held)?.release(staged, &state.lazyfree),
        }
        Some(held)
    }
}

/// The staged values of the partition that is held; `None` if it is not replicated.
fn values<'h>(held: &'h mut Held<'_>) -> Option<&'h mut Staged> {
    Some(&mut held[0].1.replication.as_mut()?.staged)
}
