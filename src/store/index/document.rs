//! Reads the fields of a hash or a JSON document: for an index, and for the reply to a search.

use super::Value;
use super::schema::{Field, Kind, Schema, Source, Storage};
use super::terms::Terms;
use super::vector::Space;
use crate::store::budget::Budget;
use crate::store::entry::{Entry, ValueRef};
use crate::store::types::hash::Hash;
use crate::store::types::json::{self, Json, Node};
use crate::store::types::listpack::Element;
use crate::store::value::Object;
use crate::text::number::parse_f64;
use std::borrow::Cow;

/// The time that it takes to find a field, and for each value that a path visits.
const FIELD_NS: usize = 200;
const VISIT_NS: usize = 20;

/// The value of a key that an index covers.
#[derive(Clone, Copy)]
pub(crate) enum Content<'a> {
    /// Its fields that expire by this Unix time in ms do not exist.
    Hash(&'a Hash, i64),
    Json(&'a Json),
}

/// What it has at a [`Source`].
pub(crate) enum Selected<'a> {
    Nothing,
    Bytes(Cow<'a, [u8]>),
    /// At least one.
    Nodes(Vec<Node<'a>>),
}

impl<'a> Content<'a> {
    /// The content of `entry` at the Unix time `due_ms`, if it has the type that `schema` is for.
    pub(crate) fn of(schema: &Schema, entry: &'a Entry, due_ms: i64) -> Option<Content<'a>> {
        match (schema.storage, entry.value()) {
            (Storage::Hash, ValueRef::Object(Object::Hash(hash)))
                if !hash.are_all_due(due_ms.max(0) as u64) =>
            {
                Some(Content::Hash(hash, due_ms))
            }
            (Storage::Json, ValueRef::Object(Object::Json(json))) => Some(Content::Json(json)),
            _ => None,
        }
    }

    /// What it has at `source`. A path may be too expensive for it.
    pub(crate) fn select(self, source: &Source, budget: &mut Budget) -> Result<Selected<'a>, String> {
        budget.spend(FIELD_NS);
        Ok(match (self, &source.path) {
            (Content::Hash(hash, due_ms), _) => match hash.stored(&source.text) {
                Some((_, Some(at_ms))) if at_ms as i64 <= due_ms => Selected::Nothing,
                Some((value, _)) => Selected::Bytes(value.into()),
                None => {
                    hash.get(&source.text).map_or(Selected::Nothing, |value| Selected::Bytes(bytes_of(value)))
                }
            },
            (Content::Json(json), Some(path)) => {
                let mut visits = json::Budget::of(json);
                let allowed = visits.left();
                let selected = path.select(json, &mut visits);
                budget.spend((allowed - visits.left()) * VISIT_NS);
                let nodes = selected.map_err(|error| error.to_string())?;
                if nodes.is_empty() { Selected::Nothing } else { Selected::Nodes(nodes) }
            }
            (Content::Json(_), None) => Selected::Nothing,
        })
    }

    /// Visits the fields of a hash, with their values.
    pub(crate) fn each_field(self, mut visit: impl FnMut(&[u8], &[u8])) {
        let Content::Hash(hash, due_ms) = self else { return };
        for (name, value) in hash.iter().map(|(name, value)| (bytes_of(name), bytes_of(value))) {
            if expiry_of(hash, &name).is_none_or(|at_ms| at_ms > due_ms) {
                visit(&name, &value);
            }
        }
    }

    /// When the next field expires that the `schema` names, as a Unix time in ms.
    pub(super) fn field_expiry(self, schema: &Schema) -> Option<i64> {
        let Content::Hash(hash, due_ms) = self else { return None };
        let first = hash.next_expiry()? as i64;
        // The key ends with its last field, which is only worth looking for once the first is due.
        let last = || {
            hash.iter().try_fold(first, |last, (name, _)| Some(last.max(expiry_of(hash, &bytes_of(name))?)))
        };
        let end = if first > due_ms { Some(first) } else { last() };
        let times = schema.fields.iter().filter_map(|field| expiry_of(hash, &field.source.text)).chain(end);
        times.filter(|at_ms| *at_ms > due_ms).min()
    }

    /// Its value for each field of `schema`, or why it does not fit that. `old` gives those that it had.
    pub(super) fn values<'v>(
        self,
        schema: &Schema,
        old: impl Fn(usize) -> &'v Value,
        budget: &mut Budget,
    ) -> Result<Vec<Value>, String> {
        let value = |(number, field): (usize, &Field)| {
            let value = match self.select(&field.source, budget)? {
                Selected::Nothing => Some(Value::Missing),
                Selected::Bytes(bytes) => of_bytes(schema, field, old(number), &bytes),
                Selected::Nodes(nodes) => of_nodes(schema, field, old(number), nodes),
            };
            value.ok_or_else(|| misfit(schema, field))
        };
        schema.fields.iter().enumerate().map(value).collect()
    }
}

fn bytes_of(element: Element<'_>) -> Cow<'_, [u8]> {
    match element {
        Element::Str(bytes) => bytes.into(),
        Element::Int(_) => element.to_vec().into(),
    }
}

fn expiry_of(hash: &Hash, name: &[u8]) -> Option<i64> {
    hash.next_expiry().and_then(|_| hash.stored_expiry(name)?).map(|at_ms| at_ms as i64)
}

fn misfit(schema: &Schema, field: &Field) -> String {
    let wanted = match (&field.kind, schema.storage) {
        (Kind::Text, _) => "a string".into(),
        (Kind::Tag(_), _) => "a string or a boolean".into(),
        (Kind::Numeric, _) => "a number".into(),
        (Kind::Vector(space, _), Storage::Hash) => format!("a vector of {} bytes", space.blob_bytes()),
        (Kind::Vector(space, _), Storage::Json) => {
            format!("an array of {} numbers of its type", space.dimensions)
        }
    };
    format!("the field `{}` is not {wanted}", field.name.escape_ascii())
}

fn of_bytes(schema: &Schema, field: &Field, old: &Value, bytes: &[u8]) -> Option<Value> {
    match field.kind {
        Kind::Text | Kind::Tag(_) => Some(of_strings(schema, field, old, &[bytes])),
        Kind::Numeric => parse_f64(bytes).map(|number| Value::Numbers([number].into())),
        Kind::Vector(space, _) => space.decode(bytes).map(Value::Vectors),
    }
}

fn of_strings(schema: &Schema, field: &Field, old: &Value, strings: &[&[u8]]) -> Value {
    let (strings, options) = (if field.options.is_unindexed { &[] } else { strings }, &field.options);
    Value::Terms(match field.kind {
        _ if let Value::Terms(old) = old
            && old.are_of(strings) =>
        {
            old.clone()
        }
        Kind::Tag(separator) => Terms::of_tags(strings, separator, options.keeps_case, options.keeps_empty),
        _ => Terms::of_texts(strings, &schema.stop_words, options.keeps_empty),
    })
}

fn of_nodes<'a>(schema: &Schema, field: &Field, old: &Value, mut nodes: Vec<Node<'a>>) -> Option<Value> {
    if let ([only], Kind::Text | Kind::Tag(_) | Kind::Numeric) = (&*nodes, &field.kind)
        && only.kind() == json::Kind::Array
    {
        nodes = only.elements().collect();
    }
    nodes.retain(|node| node.kind() != json::Kind::Null);
    let string = |node: &Node<'a>| match (node.as_bool(), &field.kind) {
        (Some(flag), Kind::Tag(_)) => Some(flag.to_string().into()),
        _ => node.as_str(),
    };
    match field.kind {
        // A null is not missing, and matches nothing.
        _ if nodes.is_empty() => Some(Value::Numbers(Default::default())),
        Kind::Numeric => nodes.iter().map(|node| node.as_f64()).collect::<Option<_>>().map(Value::Numbers),
        Kind::Vector(space, _) => of_arrays(space, &nodes),
        Kind::Text | Kind::Tag(_) => {
            let strings: Vec<Cow<str>> = nodes.iter().map(string).collect::<Option<_>>()?;
            Some(of_strings(schema, field, old, &Vec::from_iter(strings.iter().map(|text| text.as_bytes()))))
        }
    }
}

fn of_arrays(space: Space, arrays: &[Node]) -> Option<Value> {
    let mut numbers = Vec::with_capacity(space.dimensions);
    for (array, count) in arrays.iter().zip(1..) {
        for element in array.elements().take(space.dimensions + 1) {
            numbers.push(space.element.round(element.as_f64()?)?);
        }
        if array.kind() != json::Kind::Array || numbers.len() != count * space.dimensions {
            return None;
        }
    }
    Some(Value::Vectors(space.vectors(numbers)))
}
