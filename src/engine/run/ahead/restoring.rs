//! Has another thread decode a long payload of RESTORE, and encode its value for the effect.

use super::{Ahead, Pause, SLICE_BYTES, grant};
use crate::config::id;
use crate::engine::client::Client;
use crate::engine::encoding;
use crate::memory::{Permit, aside};
use crate::state::State;
use crate::state::replication::effect;
use crate::state::sync::elsewhere::Job;
use crate::store::entry::ValueRef;
use crate::store::rdb::{self, Leniency, RestoreError, Room, Value};
use shoal_protocol::resp::Args;
use std::sync::atomic::Ordering;

/// A shorter payload is decoded by its worker.
const MIN_BYTES: usize = 256 << 10;

/// The work on one payload.
pub(in crate::engine::run) enum Restoring {
    /// The thread needs a payload of its own.
    Copying {
        payload: Vec<u8>,
        is_sent: bool,
        memory: Permit,
    },
    Decoding(Job<Option<Restored>>),
    Over(Option<Restored>),
}

/// What has been made of a payload.
pub(crate) struct Restored {
    payload: Vec<u8>,
    pub(crate) value: Result<Value, RestoreError>,
    /// The value as an effect holds it.
    pub(crate) encoded: Option<Vec<u8>>,
}

/// The checks that RESTORE skips.
pub(crate) fn leniency(state: &State) -> Leniency {
    // The dumps of an import, or of a Redis's log, are refused only for their types.
    let is_foreign = state.import.is_following() || state.snapshots.is_loading();
    Leniency {
        any_version: is_foreign || state.config.choice(id::RDB_VERSION_CHECK) == "relaxed",
        any_checksum: state.skip_checksums.load(Ordering::Relaxed),
    }
}

/// Takes what `client` has made of `payload`. An earlier transaction of its pipeline may ask with another.
pub(crate) fn take(client: &mut Client, payload: &[u8]) -> Option<Restored> {
    let Ahead::Restoring(restoring) = client.request.progress.as_mut()?.ahead.as_mut()? else { return None };
    let Restoring::Over(restored) = &mut **restoring else { return None };
    restored.take_if(|restored| restored.payload == payload)
}

impl Restoring {
    /// The work on a `payload` whose value `is_sent` as an effect; `None` if there is little, or no memory for it.
    pub(super) fn plan(state: &State, payload: &[u8], is_sent: bool) -> Option<Restoring> {
        if payload.len() < MIN_BYTES {
            return None;
        }
        let memory = grant(state, payload.len())?;
        Some(Restoring::Copying { payload: aside(|| Vec::with_capacity(payload.len())), is_sent, memory })
    }

    /// Goes on; `None` once the command can run.
    pub(super) fn step(&mut self, state: &State, args: Args) -> Option<Pause> {
        match self {
            Restoring::Copying { payload, is_sent, memory } => {
                if let Some(slice) = args.get(3)?.get(payload.len()..)?.chunks(SLICE_BYTES).next() {
                    payload.extend_from_slice(slice);
                    return Some(Pause::Turn);
                }
                // From here on, a `Room` watches the memory.
                drop(std::mem::take(memory));
                *self = Restoring::Decoding(decode(state, std::mem::take(payload), *is_sent));
                self.step(state, args)
            }
            Restoring::Decoding(job) => {
                let restored = match job.result() {
                    Ok(restored) => restored,
                    Err(ticket) => return Some(Pause::Wait(ticket)),
                };
                *self = Restoring::Over(restored.flatten());
                None
            }
            Restoring::Over(_) => None,
        }
    }
}

/// Starts the thread. Its result is `None` if memory ran out. The command then decodes the payload itself, which may
/// still succeed, as it needs no second copy of that.
fn decode(state: &State, payload: Vec<u8>, is_sent: bool) -> Job<Option<Restored>> {
    let (limits, leniency) = (encoding::limits(state), leniency(state));
    let copies = if is_sent { 1 + state.copies_of_a_change() } else { 0 };
    Job::start("decode", move || {
        let room = Room::with_copies(copies);
        let value = rdb::restore_within(&payload, &limits, leniency, &room);
        let encoded = value.as_ref().ok().filter(|_| is_sent).and_then(encode);
        (!room.is_exceeded()).then_some(Restored { payload, value, encoded })
    })
}

fn encode(value: &Value) -> Option<Vec<u8>> {
    let bytes = match value {
        Value::String(text) => text.len(),
        Value::Object(object) => object.weight(),
    };
    let _memory = Permit::of(2 * bytes)?;
    let mut out = effect::buffer_for(bytes);
    match value {
        Value::String(text) => out.extend_from_slice(text),
        Value::Object(object) => aside(|| rdb::append_value(ValueRef::Object(object), false, &mut out)),
    }
    Some(out)
}
