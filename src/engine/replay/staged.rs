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
            StagedEffect::Text { staged, len, offset, text } => match held[0].1.patches_with(staged) {
                Some(patches) => patches.write_text(staged, len, offset, text)?,
                None => values(&mut held)?.write_text(staged, len, offset, text)?,
            },
            StagedEffect::Begin { staged, shape } => values(&mut held)?.begin(staged, shape, &limits),
            StagedEffect::Patch { staged, db, key } => held[0].1.open_patch(staged, db, key, &limits)?,
            StagedEffect::PatchGroup { staged, stream, group } => {
                held[0].1.patches_with(stream)?.open_group(staged, stream, group)?
            }
            StagedEffect::Members { staged, count, body } => match held[0].1.patches_with(staged) {
                Some(patches) => patches.set_members(staged, count, body, &limits)?,
                None => values(&mut held)?.set_members(staged, count, body, &limits)?,
            },
            StagedEffect::Node { staged, stamp, body } => match held[0].1.patches_with(staged) {
                Some(patches) => patches.add_node(staged, stamp, body)?,
                None => values(&mut held)?.add_node(staged, stamp, body)?,
            },
            StagedEffect::Adopt(Adopt { staged, db, key, layout }) => {
                let value = held[0].1.finish_staged(staged, layout, &limits)?;
                let table = &mut held[0].1.dbs[db];
                let entry = table.remove(hash(key), key)?.with_value(value);
                table.insert(entry, clock.unix_ms);
            }
            StagedEffect::Expect { staged, db, bytes } => {
                values(&mut held)?.expect(staged, db, bytes);
                held[0].1.dbs.touch(db);
            }
            StagedEffect::Release { staged } => {
                if let Some(patches) = held[0].1.patches_with(staged) {
                    patches.release(staged);
                }
                if let Some(db) = values(&mut held)?.release(staged, &state.lazyfree) {
                    held[0].1.dbs.touch(db);
                }
            }
        }
        Some(held)
    }
}

/// The staged values of the partition that is held; `None` if it is not replicated.
fn values<'h>(held: &'h mut Held<'_>) -> Option<&'h mut Staged> {
    Some(&mut held[0].1.replication.as_mut()?.staged)
}
