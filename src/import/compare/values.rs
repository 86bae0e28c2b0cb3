//! Tells how two dumps differ. Servers encode the same value in different ways, so the values are compared.

use crate::client::deployment::Dump;
use crate::state::unix_ms;
use crate::store::rdb::{self, Leniency, Value};
use crate::store::types::Limits;
use crate::store::types::hash::Hash;
use crate::store::types::json::{Kind, Node};
use crate::store::types::stream::{Stream, StreamId};
use crate::store::value::Object;

/// The size of the version and the checksum that end a dump.
const FOOTER_BYTES: usize = 10;

/// How the source's and the target's `dumps` of a key differ, if they do.
pub(super) fn difference(dumps: [Option<&Dump>; 2], tolerance_ms: u64) -> Option<String> {
    let (source, target) = match dumps.map(|dump| dump.filter(|dump| !has_no_live_field(dump))) {
        [None, None] => return None,
        [Some(_), None] => return Some("missing in the target".into()),
        [None, Some(_)] => return Some("only in the target".into()),
        [Some(source), Some(target)] => (source, target),
    };
    let [theirs, ours] =
        [source, target].map(|dump| &dump.payload[..dump.payload.len().saturating_sub(FOOTER_BYTES)]);
    if theirs != ours {
        let [Some(theirs), Some(ours)] = [source, target].map(value) else {
            return Some("the dumps differ, and one is of a type that Shoal lacks".into());
        };
        let (kind, other) = (type_name(&theirs), type_name(&ours));
        if kind != other {
            return Some(format!("a {kind} in the source, a {other} in the target"));
        }
        if !are_equal(&theirs, &ours, tolerance_ms) {
            return Some(format!("the {kind} differs"));
        }
    }
    let left =
        |dump: &Dump| dump.expires_at.map_or("never".into(), |at_ms| format!("in {} ms", at_ms - unix_ms()));
    let is_close =
        are_close([source, target].map(|dump| dump.expires_at.map(i64::unsigned_abs)), tolerance_ms);
    (!is_close).then(|| format!("expires {} in the source, {} in the target", left(source), left(target)))
}

fn value(dump: &Dump) -> Option<Value> {
    rdb::restore(&dump.payload, &Limits::default(), Leniency { any_version: true, ..Leniency::default() })
        .ok()
}

/// Whether this is a hash whose fields have all expired. Each server removes it in its own time.
fn has_no_live_field(dump: &Dump) -> bool {
    let is_due =
        |value| matches!(value, Value::Object(Object::Hash(hash)) if includes(&Hash::new(), &hash, 0));
    rdb::is_empty_hash(&dump.payload)
        || rdb::has_expiring_fields(&dump.payload) && value(dump).is_some_and(is_due)
}

fn are_close(expiries: [Option<u64>; 2], tolerance_ms: u64) -> bool {
    match expiries {
        [Some(a), Some(b)] => a.abs_diff(b) <= tolerance_ms,
        [a, b] => a == b,
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::String(_) => "string",
        Value::Object(Object::List(_)) => "list",
        Value::Object(Object::Set(_)) => "set",
        Value::Object(Object::ZSet(_)) => "sorted set",
        Value::Object(Object::Hash(_)) => "hash",
        Value::Object(Object::Stream(_)) => "stream",
        Value::Object(Object::Json(_)) => "JSON document",
        Value::Object(Object::Bloom(_)) => "Bloom filter",
    }
}

fn are_equal(a: &Value, b: &Value, tolerance_ms: u64) -> bool {
    match (a, b) {
        (Value::String(a), Value::String(b)) => a == b || is_same_estimator(a, b),
        (Value::Object(a), Value::Object(b)) => match (a, b) {
            (Object::List(a), Object::List(b)) => a.iter().eq(b.iter()),
            (Object::Set(a), Object::Set(b)) => {
                a.len() == b.len() && a.iter().all(|member| b.contains(member))
            }
            (Object::ZSet(a), Object::ZSet(b)) => a.iter().eq(b.iter()),
            (Object::Hash(a), Object::Hash(b)) => {
                includes(a, b, tolerance_ms) && includes(b, a, tolerance_ms)
            }
            (Object::Stream(a), Object::Stream(b)) => is_same_stream(a, b),
            (Object::Json(a), Object::Json(b)) => is_same_json(a.root(), b.root()),
            (Object::Bloom(a), Object::Bloom(b)) => a == b,
            _ => false,
        },
        _ => false,
    }
}

/// Servers differ in the order of members after one is removed, and Redis does not always parse a number to the nearest double.
fn is_same_json(a: Node, b: Node) -> bool {
    match (a.kind(), b.kind()) {
        _ if a.len() != b.len() => false,
        (Kind::Array, Kind::Array) => a.elements().zip(b.elements()).all(|(a, b)| is_same_json(a, b)),
        (Kind::Object, Kind::Object) => {
            a.items().all(|a| b.member(&a.name_bytes()).is_some_and(|(_, b)| is_same_json(a.value, b)))
        }
        (Kind::Float, _) | (_, Kind::Float) => {
            a.as_f64().zip(b.as_f64()).is_some_and(|(a, b)| (a - b).abs() <= a.abs() * 4.0 * f64::EPSILON)
        }
        _ => a.equals(b),
    }
}

/// Whether these are HyperLogLogs that differ only in the count that a read stores in bytes 8 to 15.
fn is_same_estimator(a: &[u8], b: &[u8]) -> bool {
    a.starts_with(b"HYLL") && a.len() > 16 && a.get(..8) == b.get(..8) && a.get(16..) == b.get(16..)
}

/// Whether `all` has each field of `part` that has not expired.
fn includes(all: &Hash, part: &Hash, tolerance_ms: u64) -> bool {
    let (now_ms, mut digits) = (unix_ms().unsigned_abs(), itoa::Buffer::new());
    part.iter().all(|(field, value)| {
        let field = field.as_bytes(&mut digits);
        let expiries = [part, all].map(|hash| hash.stored_expiry(field).flatten());
        expiries[0].is_some_and(|at_ms| at_ms <= now_ms)
            || all.get(field) == Some(value) && are_close(expiries, tolerance_ms)
    })
}

/// Compares entries, last ids, and each group's position and pending entries. Times and counters of reads differ even
/// between a Redis and its replica.
fn is_same_stream(a: &Stream, b: &Stream) -> bool {
    let same_entries = (a.last_id, a.len()) == (b.last_id, b.len())
        && (a.range(StreamId::MIN, StreamId::MAX).zip(b.range(StreamId::MIN, StreamId::MAX)))
            .all(|(a, b)| a.id == b.id && a.pairs.eq(b.pairs));
    same_entries
        && a.groups().keys().eq(b.groups().keys())
        && a.groups().values().zip(b.groups().values()).all(|(a, b)| {
            let [ours, theirs] =
                [a, b].map(|group| group.pending().iter().map(|(id, pending)| (id, &pending.consumer)));
            a.last_id == b.last_id && ours.eq(theirs)
        })
}
