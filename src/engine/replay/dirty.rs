//! Which keys an effect makes dirty at a replica that answers reads (`state/replication/read_leases.rs`).

use crate::engine::table::uses::has_unnamed_keys;
use crate::engine::table::{self, spec};
use crate::state::replication::Replication;
use crate::state::replication::effect::Effect;
use crate::state::replication::effect::staged::StagedEffect;

/// Notes the keys that `effect` is about to change.
#[inline(never)]
pub(super) fn note(own: &mut Replication, effect: &Effect) {
    match effect {
        Effect::Command { args, .. } => {
            let args = args.as_args();
            let are_named = table::find(args).is_ok_and(|row| {
                !has_unnamed_keys(row.command, args)
                    && spec::visit(row.command, args, &mut |at, _| own.note_dirty(args.get(at)))
            });
            if !are_named {
                own.note_dirty(None);
            }
        }
        Effect::Put(put) | Effect::Remains(put) | Effect::Amend { put, .. } => own.note_dirty(Some(put.key)),
        Effect::Attach(attach) => own.note_dirty(Some(attach.key)),
        Effect::Staged(StagedEffect::Adopt(adopt)) => own.note_dirty(Some(adopt.key)),
        Effect::Remove { key, .. }
        | Effect::ExpireFields { key, .. }
        | Effect::Lifetime { key, .. }
        | Effect::KeepStale { key, .. }
        | Effect::DropRemains { key, .. } => own.note_dirty(Some(key)),
        Effect::Clear { .. }
        | Effect::Swap { .. }
        | Effect::Filed { .. }
        | Effect::Staged(StagedEffect::Command { .. }) => {
            own.note_dirty(None);
        }
        // Reads look at the locks of a prepared change, and its effects come here when it is finished.
        Effect::Prepare { .. }
        | Effect::Partners(_)
        | Effect::Vote { .. }
        | Effect::Commit { .. }
        | Effect::Finish { .. }
        | Effect::Decide { .. }
        | Effect::Forget { .. }
        | Effect::Notices(_)
        | Effect::Complete { .. }
        | Effect::Quoting { .. }
        | Effect::Move { .. }
        | Effect::Upstream { .. }
        | Effect::Exported(_)
        | Effect::Staged(_) => {}
    }
}
