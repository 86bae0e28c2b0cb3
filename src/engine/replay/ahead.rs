//! Decodes the large collections among effects on another thread, before a worker applies these effects.
//!
//! Building a hash of millions of fields takes seconds. Whoever can wait has that done here, and the result is *offered*:
//! an effect with the same bytes then takes it. One that finds no offer decodes its value itself, so nothing depends on this.

use crate::engine::encoding;
use crate::memory::{self, For};
use crate::state::State;
use crate::state::replication::effect::{self, Effect, Effects, Put};
use crate::state::sync::elsewhere::{self, Turn};
use crate::store::db::Ready;
use crate::store::rdb::{self, Reader, Value};
use crate::store::types::Limits;
use crate::store::value::Object;
use bytes::Bytes;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::{Arc, LazyLock, Weak};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// A shorter value is decoded by its worker.
pub(crate) const MIN_BYTES: usize = 1 << 20;
/// Decoding ahead needs free memory of this many times the size of the effects, as the decoded value exists beside
/// several copies of them.
const ROOM_IN_COPIES: usize = 8;

/// The values of some effects, each with the fingerprint of its bytes.
type Decoded = Mutex<Vec<(u128, Object)>>;

/// Any worker may get the entry that finishes a prepared change, so all of them share this.
static OFFERED: Mutex<Vec<Weak<Decoded>>> = Mutex::new(Vec::new());

/// Offers decoded values until it is dropped.
pub(crate) struct Offer {
    state: Arc<State>,
    values: Arc<Decoded>,
}

impl Drop for Offer {
    fn drop(&mut self) {
        OFFERED.lock().retain(|other| other.as_ptr() != Arc::as_ptr(&self.values));
        for (_, unused) in self.values.lock().drain(..) {
            drop(self.state.lazyfree.dispose(unused, true));
        }
    }
}

/// Decodes and offers the large values in `effects`, if there are any.
pub(crate) async fn decode(state: &Arc<State>, effects: Bytes) -> Option<Offer> {
    decode_in(None, state, effects).await
}

async fn decode_in(turn: Option<Turn>, state: &Arc<State>, effects: Bytes) -> Option<Offer> {
    let values: Vec<Bytes> =
        large_values(&effects, true).into_iter().map(|value| effects.slice_ref(value)).collect();
    let needed = ROOM_IN_COPIES * effects.len();
    if values.is_empty() || !memory::fits(For::Work, needed) {
        return None;
    }
    let limits = encoding::limits(state);
    let work = move || Vec::from_iter(values.into_iter().filter_map(|value| decode_value(&value, &limits)));
    let values = Arc::new(Mutex::new(elsewhere::compute("decode", turn, work).await?));
    OFFERED.lock().push(Arc::downgrade(&values));
    Some(Offer { state: Arc::clone(state), values })
}

/// [`decode`] for `effects` that are lent to the other thread. They are lost if this is cancelled.
pub(crate) async fn decode_lent(state: &Arc<State>, effects: &mut Vec<u8>) -> Option<Offer> {
    if large_values(effects, true).is_empty() {
        return None;
    }
    let turn = elsewhere::turn().await;
    let lent = Bytes::from(std::mem::take(effects));
    let offer = decode_in(Some(turn), state, lent.clone()).await;
    *effects = lent.into();
    offer
}

/// Prepares the large value that `effects` store under `key` of database `db`, for a command that moves it: its
/// encoding and, if `with_copy`, a decoded copy. The effects are lent as in [`decode_lent`].
pub(crate) async fn ready_lent(
    state: &State,
    effects: &mut Vec<u8>,
    (db, key): (usize, &[u8]),
    with_copy: bool,
) -> Option<Ready> {
    let (range, is_object) = value_of(effects, db, key).filter(|(range, _)| range.len() >= MIN_BYTES)?;
    let turn = elsewhere::turn().await;
    if !memory::has_room(2 * ROOM_IN_COPIES * range.len()) {
        return None;
    }
    let lent = Bytes::from(std::mem::take(effects));
    let limits = encoding::limits(state);
    let value = lent.slice(range);
    let work = move || {
        let mut encoded = effect::buffer_for(value.len());
        encoded.extend_from_slice(&value);
        let copy = if with_copy && is_object { decode_object(&value, &limits) } else { None };
        Ready { encoded: Some(encoded), copy }
    };
    let ready = elsewhere::compute("decode", Some(turn), work).await;
    *effects = lent.into();
    ready
}

/// Takes the value of `put`, if it is offered.
#[inline]
pub(super) fn take(put: &Put<'_>) -> Option<Object> {
    if is_large(put) { take_offered(put.value) } else { None }
}

#[cold]
fn take_offered(value: &[u8]) -> Option<Object> {
    let offers: Vec<_> = OFFERED.lock().iter().filter_map(Weak::upgrade).collect();
    let wanted = (!offers.is_empty()).then(|| fingerprint(value))?;
    offers.iter().find_map(|values| {
        let mut values = values.lock();
        let at = values.iter().position(|(other, _)| *other == wanted)?;
        Some(values.swap_remove(at).1)
    })
}

#[inline]
fn is_large(put: &Put<'_>) -> bool {
    put.is_object() && put.value.len() >= MIN_BYTES
}

/// The large collections that `effects` store. If `with_prepared`, this includes those in the changes of prepared
/// transactions.
fn large_values(effects: &[u8], with_prepared: bool) -> Vec<&[u8]> {
    let mut values = Vec::new();
    let mut effects = Effects::new(effects);
    while let Some(Ok(effect)) = effects.next() {
        match effect {
            Effect::Put(put) if is_large(&put) => values.push(put.value),
            Effect::Prepare { change, .. } if with_prepared => {
                values.extend(large_values(change.effects().unwrap_or_default(), false));
            }
            _ => {}
        }
    }
    values
}

/// Where `effects` have the value of `key` in database `db`, and whether it is an object.
fn value_of(effects: &[u8], db: usize, key: &[u8]) -> Option<(Range<usize>, bool)> {
    let mut all = Effects::new(effects);
    loop {
        if let Effect::Put(put) = all.next()?.ok()?
            && (put.db, put.key) == (db, key)
        {
            let start = put.value.as_ptr().addr() - effects.as_ptr().addr();
            return Some((start..start + put.value.len(), put.is_object()));
        }
    }
}

fn decode_value(value: &[u8], limits: &Limits) -> Option<(u128, Object)> {
    Some((fingerprint(value), decode_object(value, limits)?))
}

/// The object that an effect holds as this `value`.
pub(crate) fn decode_object(value: &[u8], limits: &Limits) -> Option<Object> {
    match rdb::take_value(&mut Reader::new(value), limits)? {
        Value::Object(object) => Some(object),
        Value::String(_) => None,
    }
}

/// Effects are copied on their way, so their address does not identify them.
fn fingerprint(value: &[u8]) -> u128 {
    static SEED: LazyLock<u64> = LazyLock::new(|| fastrand::u64(..));
    xxh3_128_with_seed(value, *SEED)
}
