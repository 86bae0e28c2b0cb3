//! Reads the fields of a hash or a JSON document: for an index, and for the reply to a search.

use super::Value;
use super::draft::Unfinished;
use super::geo::{self, POSITION_NS, parse_position};
use super::schema::{Field, Kind, Schema, Source, Storage};
use super::terms::Strings;
use super::vector::Space;
use crate::budget::Budget;
use crate::entry::{Entry, ValueRef};
use crate::types::hash::Hash;
use crate::types::json::{self, Json, Node, PathError, VISIT_NS};
use crate::types::listpack::Element;
use crate::value::Object;
use shoal_base::memory;
use shoal_base::text::number::parse_f64;
use smallvec::SmallVec;
use std::borrow::Cow;

/// The time that it takes to find a field, and to read an element of a vector.
const FIELD_NS: usize = 200;
const ELEMENT_NS: usize = 16;
/// The memory for an element while its vector is made.
const ELEMENT_BYTES: usize = 12;

/// The value of a key that an index covers.
#[derive(Clone, Copy)]
pub enum Content<'a> {
    /// Its fields that expire by this Unix time in ms do not exist.
    Hash(&'a Hash, i64),
    Json(&'a Json),
}

/// What it has at a [`Source`].
pub enum Selected<'a> {
    Nothing,
    Bytes(Cow<'a, [u8]>),
    /// At least one.
    Nodes(SmallVec<Node<'a>, 1>),
}

/// What it has for a [`Field`].
pub(super) enum Input<'a> {
    Value(Value),
    /// They are yet to be split into terms.
    Strings(Strings<'a>),
}

/// Is asked before so many bytes are allocated.
type Take<'t> = &'t mut dyn FnMut(usize) -> Result<(), Unfinished>;

impl<'a> Content<'a> {
    /// The content of `entry` at the Unix time `due_ms`, if it has the type that `schema` is for.
    pub fn of(schema: &Schema, entry: &'a Entry, due_ms: i64) -> Option<Content<'a>> {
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

    /// What it has at `source`. Each path has its own limit, as callers can pause or stop between them.
    pub fn select(self, source: &Source, budget: &mut Budget) -> Result<Selected<'a>, PathError> {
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
                let visits = &mut json::Budget::of(json);
                // Matches are copied or printed next, which counts too: a large one may come many times.
                let selected = path.select(json, visits).and_then(|nodes| {
                    let further: usize = nodes.iter().skip(1).map(|node| node.text_len()).sum();
                    visits.spend(further / 8).map(|()| nodes)
                });
                budget.spend(visits.spent() * VISIT_NS);
                let nodes = selected?;
                if nodes.is_empty() { Selected::Nothing } else { Selected::Nodes(nodes) }
            }
            (Content::Json(_), None) => Selected::Nothing,
        })
    }

    /// Visits the fields of a hash, with their values.
    pub fn each_field(self, mut visit: impl FnMut(&[u8], &[u8])) {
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

    /// Whether it is left out of an index although there is the time and the memory to read it.
    pub fn is_misfit(self, schema: &Schema, budget: &mut Budget) -> bool {
        let take = &mut |bytes| if memory::has_room(bytes) { Ok(()) } else { Err(Unfinished::Needs(bytes)) };
        schema.fields.iter().any(|field| {
            !budget.is_overdrawn()
                && matches!(self.input(schema, field, budget, take), Err(Unfinished::Misfit(_)))
        })
    }

    /// Reads a `field` of `schema`.
    pub(super) fn input(
        self,
        schema: &Schema,
        field: &Field,
        budget: &mut Budget,
        take: Take,
    ) -> Result<Input<'a>, Unfinished> {
        let input = match self.select(&field.source, budget) {
            // Unlike a misfit, this is tried again when there is room.
            Err(PathError::NoMemory(bytes)) => return Err(Unfinished::Needs(bytes)),
            Err(error) => return Err(Unfinished::Misfit(error.to_string())),
            Ok(Selected::Nothing) => Some(Input::Value(Value::Missing)),
            Ok(Selected::Bytes(bytes)) => of_bytes(field, bytes, budget, take)?,
            Ok(Selected::Nodes(nodes)) => match (&*nodes, &field.kind) {
                ([only], Kind::Text | Kind::Tag(_) | Kind::Numeric | Kind::Geo)
                    if only.kind() == json::Kind::Array =>
                {
                    of_nodes(field, only.elements(), budget, take)?
                }
                _ => {
                    // They are allocated already, but belong to what the document needs.
                    take(nodes.capacity() * size_of::<Node>())?;
                    of_nodes(field, nodes.iter().copied(), budget, take)?
                }
            },
        };
        input.ok_or_else(|| Unfinished::Misfit(misfit(schema, field)))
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
        (Kind::Geo, _) => "a longitude and a latitude within 85.05 degrees of the equator".into(),
        (Kind::Vector(space, _), Storage::Hash) => format!("a vector of {} bytes", space.blob_bytes()),
        (Kind::Vector(space, _), Storage::Json) => {
            format!("an array of {} numbers of its type", space.dimensions)
        }
    };
    format!("the field `{}` is not {wanted}", field.name[..field.name.len().min(256)].escape_ascii())
}

/// `None` if they do not fit the `field`.
fn of_bytes<'a>(
    field: &Field,
    bytes: Cow<'a, [u8]>,
    budget: &mut Budget,
    take: Take,
) -> Result<Option<Input<'a>>, Unfinished> {
    Ok(match field.kind {
        Kind::Text | Kind::Tag(_) if field.options.is_unindexed => Some(Input::Strings(Strings::default())),
        Kind::Text | Kind::Tag(_) => Some(Input::Strings(Strings::one(bytes))),
        Kind::Numeric => {
            budget.spend(bytes.len());
            parse_f64(&bytes).map(|number| Input::Value(Value::Numbers([number].into())))
        }
        Kind::Geo => parse_position(&bytes).map(|geohash| Input::Value(Value::Numbers([geohash].into()))),
        Kind::Vector(space, _) if bytes.len() != space.blob_bytes() => None,
        Kind::Vector(space, _) => {
            take(space.dimensions * ELEMENT_BYTES)?;
            budget.spend(space.dimensions * ELEMENT_NS);
            space.decode(&bytes).map(|vectors| Input::Value(Value::Vectors(vectors)))
        }
    })
}

/// `None` if they do not fit the `field`.
fn of_nodes<'a>(
    field: &Field,
    nodes: impl ExactSizeIterator<Item = Node<'a>> + Clone,
    budget: &mut Budget,
    take: Take,
) -> Result<Option<Input<'a>>, Unfinished> {
    budget.spend(2 * nodes.len() * VISIT_NS);
    let nodes = nodes.filter(|node| node.kind() != json::Kind::Null);
    // A path may select a large value many times, so all is measured before any is copied.
    let (mut count, mut len, mut longest) = (0, 0, 0);
    for node in nodes.clone() {
        let own = match (&field.kind, node.kind()) {
            (Kind::Text | Kind::Tag(_), json::Kind::String) => node.len(),
            (Kind::Tag(_), json::Kind::Boolean) => "false".len(),
            (Kind::Numeric, json::Kind::Integer | json::Kind::Float) => 1,
            (Kind::Geo, json::Kind::String) if node.len() <= geo::MAX_BYTES => 1,
            (Kind::Vector(space, _), json::Kind::Array) if node.len() == space.dimensions => node.len(),
            _ => return Ok(None),
        };
        (count, len, longest) = (count + 1, len + own, own.max(longest));
    }
    Ok(match field.kind {
        // A null is not missing, and matches nothing.
        _ if count == 0 => Some(Input::Value(Value::Numbers(Default::default()))),
        Kind::Numeric => {
            take(count * size_of::<f64>())?;
            let mut numbers = SmallVec::with_capacity(count);
            numbers.extend(nodes.filter_map(Node::as_f64));
            Some(Input::Value(Value::Numbers(numbers)))
        }
        Kind::Geo => {
            take(2 * count * size_of::<f64>())?;
            budget.spend(count * POSITION_NS);
            let geohashes: Option<_> = nodes.map(|node| parse_position(&node.as_bytes()?)).collect();
            geohashes.map(|all| Input::Value(Value::Numbers(all)))
        }
        Kind::Vector(space, _) => {
            take(len * ELEMENT_BYTES)?;
            budget.spend(len * (ELEMENT_NS + VISIT_NS));
            of_arrays(space, nodes, len).map(Input::Value)
        }
        Kind::Text | Kind::Tag(_) if field.options.is_unindexed => Some(Input::Strings(Strings::default())),
        Kind::Text | Kind::Tag(_) => {
            let word = |node: Node| if node.as_bool() == Some(true) { "true" } else { "false" };
            let mut all = nodes.map(|node| node.as_bytes().unwrap_or_else(|| word(node).as_bytes().into()));
            budget.spend(len / 2);
            if count == 1 {
                take(len)?;
                return Ok(all.next().map(|only| Input::Strings(Strings::one(only))));
            }
            take(len + longest + count * size_of::<usize>())?;
            let mut strings = Strings::with_capacity(count, len);
            all.for_each(|string| strings.push(&string));
            Some(Input::Strings(strings))
        }
    })
}

/// The vectors of `arrays` that have `len` elements in all.
fn of_arrays<'a>(space: Space, arrays: impl Iterator<Item = Node<'a>>, len: usize) -> Option<Value> {
    let mut numbers = Vec::with_capacity(len);
    for element in arrays.flat_map(Node::elements) {
        numbers.push(space.element.round(element.as_f64()?)?);
    }
    Some(Value::Vectors(space.vectors(numbers)))
}
