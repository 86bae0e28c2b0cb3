//! Reads what a request wants to know of a document that matches: its key, its fields and its distances.

use super::selection::Selection;
use crate::engine::error::{CmdError, REPLY_TOO_LARGE};
use crate::memory::{self, Copies};
use crate::store::budget::Budget;
use crate::store::db::Db;
use crate::store::index::document::{Content, Selected};
use crate::store::index::query::Query;
use crate::store::index::schema::{Kind, Schema, Source, Storage};
use crate::store::index::terms::normalized;
use crate::store::index::{Document, Index, Value};
use crate::store::types::json::{self, Node, Path, PathError};
use crate::text::number::format_general;
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::Output;

/// The time that it takes to find a key.
const KEY_NS: usize = 300;

/// Something that a result has under a name.
#[derive(Clone)]
pub(super) enum Property {
    /// With its number in the query.
    Distance(usize),
    /// With its number in the schema.
    Field(usize),
    Key,
    Other(Source),
}

impl Property {
    pub(super) fn named(
        schema: &Schema,
        query: &Query,
        name: &[u8],
        paths: &mut json::Budget,
    ) -> Result<Property, String> {
        if let Some(nth) = query.distances.iter().position(|distance| distance.name == name) {
            return Ok(Property::Distance(nth));
        } else if let Some((number, _)) = schema.field(name) {
            return Ok(Property::Field(number));
        } else if name == b"__key" {
            return Ok(Property::Key);
        }
        match (schema.storage == Storage::Json && name.starts_with(b"$"))
            .then(|| Path::parse_within(name, paths))
        {
            Some(Err(PathError::TooCostly | PathError::NoMemory(_))) => {
                Err("SEARCH_LIMIT_OVER There are too many paths, or they are too long".into())
            }
            path => Ok(Property::Other(Source { text: name.to_vec(), path: path.and_then(Result::ok) })),
        }
    }
}

/// A field of a result. JSON's null has no value.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Named {
    #[serde(with = "serde_bytes")]
    pub(super) name: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub(super) value: Option<Vec<u8>>,
}

impl Named {
    pub(super) fn bytes(&self) -> usize {
        size_of::<Named>() + self.name.len() + self.value.as_ref().map_or(0, Vec::len)
    }
}

pub(super) fn write_fields(out: &mut Output, fields: &[Named]) {
    out.map(fields.len());
    for Named { name, value } in fields {
        out.bulk(name);
        match value {
            Some(value) => out.bulk(value),
            None => out.null(),
        }
    }
}

/// Adds `all` fields of a hash to those that were named, and which they replace.
pub(super) fn add_fields(fields: &mut Vec<Named>, all: Vec<Named>) {
    if all.is_empty() {
        return;
    }
    let places =
        hashbrown::HashMap::<_, _>::from_iter(fields.iter().map(|field| field.name.clone()).zip(0..));
    for field in all {
        match places.get(&field.name) {
            Some(&place) => fields[place] = field,
            None => fields.push(field),
        }
    }
}

/// What a document has for a property.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) enum Datum {
    #[default]
    Missing,
    Null,
    Number(f64),
    Text(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A number of JSON, with the text that replies have for it. That may have more digits than a float.
    Spelled(f64, #[serde(with = "serde_bytes")] Vec<u8>),
}

impl Datum {
    pub(super) fn bytes(&self) -> usize {
        size_of::<Datum>()
            + if let Datum::Text(text) | Datum::Spelled(_, text) = self { text.len() } else { 0 }
    }

    /// The field of a reply that shows it, unless it is missing.
    pub(super) fn named(self, name: &[u8]) -> Option<Named> {
        let value = match self {
            Datum::Missing => return None,
            Datum::Null => None,
            Datum::Number(number) => Some(number_text(number)),
            Datum::Text(text) | Datum::Spelled(_, text) => Some(text),
        };
        Some(Named { name: name.to_vec(), value })
    }
}

/// A document that matches.
pub(super) struct Match<'a> {
    pub(super) selection: &'a Selection,
    pub(super) db: &'a Db,
    pub(super) index: &'a Index,
    pub(super) number: u32,
    pub(super) document: &'a Document,
    pub(super) due_ms: i64,
}

impl<'a> Match<'a> {
    /// All fields of a hash, for a result that has so many `bytes` already.
    pub(super) fn all_fields(&self, bytes: usize) -> Result<Vec<Named>, CmdError> {
        let Some(content @ Content::Hash(hash, _)) = self.content() else { return Ok(Vec::new()) };
        check_copy(bytes + hash.weight() + hash.len() * size_of::<Named>())?;
        let mut all = Vec::with_capacity(hash.len());
        content
            .each_field(|name, value| all.push(Named { name: name.to_vec(), value: Some(value.to_vec()) }));
        Ok(all)
    }

    fn content(&self) -> Option<Content<'a>> {
        Content::of(self.index.schema(), self.db.find(self.document.h, &self.document.key)?, self.due_ms)
    }

    fn select(&self, source: &Source, budget: &mut Budget) -> Result<Selected<'a>, CmdError> {
        if !budget.allows(KEY_NS) {
            return Err(CmdError::new(
                "SEARCH_LIMIT_OVER There are too many paths for a document of this size",
            ));
        }
        let selected = self.content().map_or(Ok(Selected::Nothing), |content| content.select(source, budget));
        let selected = selected.map_err(|why| CmdError::with(format!("SEARCH_LIMIT_OVER {why}")))?;
        let (bytes, cost_ns) = match &selected {
            Selected::Nothing => (0, 0),
            Selected::Bytes(bytes) => (bytes.len(), bytes.len() / 2),
            Selected::Nodes(nodes) => {
                let shown = if self.selection.gives_arrays { &nodes[..] } else { &nodes[..1] };
                let bytes = shown.iter().map(|node| node.text_len()).sum();
                (bytes, bytes)
            }
        };
        budget.spend(cost_ns);
        check_copy(bytes).map(|()| selected)
    }

    /// A property as the reply has it.
    pub(super) fn shown(&self, property: &Property, budget: &mut Budget) -> Result<Datum, CmdError> {
        let (source, number) = match property {
            Property::Distance(nth) => {
                let distance = &self.selection.query.distances[*nth];
                let found = distance.target.distance_up_to(self.index, self.number, distance.radius, budget);
                return Ok(found.map_or(Datum::Missing, Datum::Number));
            }
            Property::Field(field) => (&self.index.schema().fields[*field].source, self.number_in(*field)),
            Property::Key => return Ok(Datum::Text(self.document.key.to_vec())),
            Property::Other(source) => (source, None),
        };
        Ok(match self.select(source, budget)? {
            Selected::Nothing => Datum::Missing,
            Selected::Bytes(bytes) => number.map_or_else(|| Datum::Text(bytes.into()), Datum::Number),
            Selected::Nodes(nodes) if self.selection.gives_arrays => {
                spelled(number.or(nodes[0].as_f64()), array_text(&nodes))
            }
            Selected::Nodes(nodes) => of_node(nodes[0]),
        })
    }

    fn number_in(&self, field: usize) -> Option<f64> {
        let Value::Numbers(numbers) = self.index.value(field, self.number) else { return None };
        numbers.first().copied().filter(|_| matches!(self.index.schema().fields[field].kind, Kind::Numeric))
    }

    /// The value that it is sorted by: the first, if it has several.
    pub(super) fn sort_value(&self, by: &Property, budget: &mut Budget) -> Result<Datum, CmdError> {
        let Property::Field(number) = *by else { return self.shown(by, budget) };
        let field = &self.index.schema().fields[number];
        if let Kind::Numeric = field.kind {
            return Ok(self.number_in(number).map_or(Datum::Missing, Datum::Number));
        }
        let keeps_case = !field.options.is_sortable || field.options.is_unnormalized;
        let datum = match self.select(&field.source, budget)? {
            Selected::Nothing => Datum::Missing,
            Selected::Bytes(bytes) => Datum::Text(bytes.into()),
            Selected::Nodes(nodes) if nodes[0].kind() == json::Kind::Array => {
                nodes[0].elements().next().map_or(Datum::Missing, of_node)
            }
            Selected::Nodes(nodes) => of_node(nodes[0]),
        };
        Ok(if let Datum::Text(text) = datum { Datum::Text(normalized(&text, keeps_case)) } else { datum })
    }
}

/// Checks that so many `bytes` may become a part of a hit, which is copied again.
pub(super) fn check_copy(bytes: usize) -> Result<(), CmdError> {
    let fits = memory::may_copy(Copies::Reply.of(bytes)) && memory::fits(Copies::Message, bytes);
    if fits { Ok(()) } else { Err(REPLY_TOO_LARGE) }
}

fn of_node(node: Node) -> Datum {
    let mut text = Vec::new();
    match node.kind() {
        json::Kind::Null => return Datum::Null,
        json::Kind::Float => return node.as_f64().map_or(Datum::Missing, Datum::Number),
        json::Kind::Boolean => text.push(if node.as_bool() == Some(true) { b'1' } else { b'0' }),
        json::Kind::String => text.extend_from_slice(node.as_str().unwrap_or_default().as_bytes()),
        json::Kind::Integer | json::Kind::Array | json::Kind::Object => node.write(&mut text),
    }
    spelled(node.as_f64(), text)
}

fn spelled(number: Option<f64>, text: Vec<u8>) -> Datum {
    match number {
        Some(number) => Datum::Spelled(number, text),
        None => Datum::Text(text),
    }
}

fn array_text(nodes: &[Node]) -> Vec<u8> {
    let mut text = Vec::new();
    for node in nodes {
        text.push(if text.is_empty() { b'[' } else { b',' });
        node.write(&mut text);
    }
    text.push(b']');
    text
}

/// Redis gives whole numbers in full, and twelve digits of others.
fn number_text(number: f64) -> Vec<u8> {
    let mut text = Vec::new();
    match number as i64 {
        _ if number.is_nan() => text.extend_from_slice(b"nan"),
        whole if whole as f64 == number => {
            text.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes())
        }
        _ => format_general(number, 12, &mut text),
    }
    text
}
