//! Decides whether two replies to a request are equivalent.
//!
//! Invariant: all accepted differences are here or in [`known`](crate::known): here undefined order, times and
//! random values (as specified by the command's row), there all others with their reasons.

use shoal_testkit::Value;

use crate::grammar::Reply;
use crate::known::is_known;
use crate::reference::Reference;

/// The request that is run by `request`, if that is a script that runs its arguments.
pub fn inner(request: &[Vec<u8>]) -> &[Vec<u8>] {
    let runs = |script: &Vec<u8>| script.windows(12).any(|word| word == b"unpack(ARGV)");
    match request {
        [_, script, keys, rest @ ..] if runs(script) => &rest[usize::from(keys == b"1").min(rest.len())..],
        _ => request,
    }
}

/// Whether the replies to `request` are equivalent according to `how`.
pub fn agree(
    against: Reference,
    request: &[Vec<u8>],
    how: Reply,
    reference: &Value,
    subject: &Value,
) -> bool {
    equivalent(how, reference, subject)
        || is_known(against, inner(request), &canonical(how, reference), &canonical(how, subject))
}

/// Whether two replies are equivalent according to `how`, without any known difference.
pub fn equivalent(how: Reply, left: &Value, right: &Value) -> bool {
    let (left, right) = (canonical(how, left), canonical(how, right));
    match how {
        Reply::Shape => shape(&left) == shape(&right),
        // A single call within a transaction: each server decides how far it gets.
        Reply::Scan(_) => left == right || (left.items().len() == 2 && right.items().len() == 2),
        Reply::Near(slack) => same(&left, &right, &|left, right| near(left, right, slack)),
        _ => left == right,
    }
}

/// Sorts the parts of `value` whose order is undefined.
pub fn canonical(how: Reply, value: &Value) -> Value {
    match (how, value) {
        (Reply::Unordered, Value::Array(v) | Value::Set(v)) => {
            let mut items = v.clone();
            items.sort();
            match value {
                Value::Set(_) => Value::Set(items),
                _ => Value::Array(items),
            }
        }
        (Reply::Pairs, Value::Map(v)) => {
            let mut pairs = v.clone();
            pairs.sort();
            Value::Map(pairs)
        }
        (Reply::Pairs, Value::Array(v)) if v.len() % 2 == 0 => {
            let mut pairs: Vec<_> = v.chunks(2).collect();
            pairs.sort();
            Value::Array(pairs.concat())
        }
        // Some commands, such as SORT and SINTER, reply with a set in RESP3.
        (_, Value::Set(v)) => {
            let mut items = v.clone();
            items.sort();
            Value::Set(items)
        }
        _ => value.clone(),
    }
}

/// Reduces a reply to its type and length; errors remain unchanged.
fn shape(value: &Value) -> Value {
    match value {
        Value::Int(_) => Value::Int(0),
        Value::Bulk(_) => Value::Bulk(Vec::new()),
        Value::Double(_) => Value::Double(Vec::new()),
        Value::Array(v) => Value::Array(v.iter().map(shape).collect()),
        Value::Set(v) => Value::Set(v.iter().map(shape).collect()),
        Value::Map(v) => Value::Map(v.iter().map(|(k, v)| (shape(k), shape(v))).collect()),
        other => other.clone(),
    }
}

/// Whether two replies are the same, with `leaf` deciding about unequal elements that are not collections.
pub fn same(left: &Value, right: &Value, leaf: &dyn Fn(&Value, &Value) -> bool) -> bool {
    let all = |a: &[Value], b: &[Value]| a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same(a, b, leaf));
    match (left, right) {
        (Value::Array(a), Value::Array(b)) | (Value::Set(a), Value::Set(b)) => all(a, b),
        (Value::Map(a), Value::Map(b)) => {
            let pair = |((k, v), (l, w)): (&(Value, Value), &(Value, Value))| k == l && same(v, w, leaf);
            a.len() == b.len() && a.iter().zip(b).all(pair)
        }
        (a, b) => a == b || leaf(a, b),
    }
}

/// Whether both are times that differ by `slack` at most. Much smaller integers are counts.
pub fn near(left: &Value, right: &Value, slack: i64) -> bool {
    left.int().zip(right.int()).is_some_and(|(a, b)| a.min(b) > slack / 20 && (a - b).abs() <= slack)
}
