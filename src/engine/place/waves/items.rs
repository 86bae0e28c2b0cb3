//! The waves of memcached's requests. They have no stages, as they cannot be combined.

use super::signal::Kind;
use super::{are_own_changes_noted, current_order, note_own, own_changes_beside, wave_of_signal};
use crate::engine::context::RequestContext;
use crate::engine::memcache;
use crate::engine::place::forwarded::Part;
use crate::state::State;
use crate::state::transaction::fingerprint;

/// A batch with so many waves takes no further request.
pub(crate) const MAX_WAVES: u16 = 256;

/// The earliest wave for the change in `raw` to this `partition`, given the earlier changes that it has to wait for if
/// it is a signal.
pub(crate) fn of_change(context: &mut RequestContext, raw: &[u8], partition: u8) -> u16 {
    let Some(kind) = Kind::of_item(context.state, context.client.db, raw) else { return 0 };
    let own = own_changes_beside(context.client, Some(partition));
    if own.is_none() && context.client.pipeline.forwarded.is_empty() {
        return 0;
    }
    wave_of_signal(context, kind.of_release(context.client), Some(partition), own)
}

/// Whether the change of several items in `raw` has to wait until the earlier requests are answered. Its parts are sent at once, so no wave orders it.
pub(crate) fn is_wide_change_held(context: &RequestContext, raw: &[u8]) -> bool {
    !context.client.pipeline.forwarded.is_empty()
        && Kind::of_item(context.state, context.client.db, raw).is_some()
}

/// Notes that the change in `raw` is about to run in this `partition` of this node.
pub(crate) fn note_own_change(context: &mut RequestContext, raw: &[u8], partition: u8) {
    if are_own_changes_noted(context) {
        let kind = Kind::of_item(context.state, context.client.db, raw).unwrap_or_default();
        note_own(context.client, kind, Some(partition));
    }
}

/// The wave of a request that is about to be forwarded in these `parts`. It is at least `wave`.
pub(crate) fn of_forwarded(context: &mut RequestContext, parts: &[Part], mut wave: u16) -> u16 {
    let (state, db, waves) = (context.state, context.client.db, &mut context.client.pipeline.waves);
    // After a deferred request, later ones for this node have to be forwarded too, so that they do not overtake it.
    waves.has_wide |= wave > 0;
    let changes = parts.iter().any(|part| !part.is_repeatable);
    if !waves.has_wide || (!changes && waves.last == 0) {
        return 0;
    }
    let (order, sharding) = current_order(context);
    for part in parts {
        memcache::each_key(state, &part.requests[0].as_args()[0], |key| {
            wave = wave.max(order.wave_of_key(sharding, db, key, changes));
        });
    }
    context.client.pipeline.waves.last = context.client.pipeline.waves.last.max(wave);
    wave
}

/// The fingerprint of the key of the request in `raw`, if it names exactly one.
pub(super) fn only_key(state: &State, db: usize, raw: &[u8]) -> Option<u64> {
    let mut last = None;
    let mut count = 0;
    memcache::each_key(state, raw, |key| {
        last = Some(fingerprint(db, key));
        count += 1;
    });
    if count == 1 { last } else { None }
}
