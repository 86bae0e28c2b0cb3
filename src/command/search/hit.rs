//! Turns a document that matches into a result: its place in the order, and its fields.
//!
//! A *rank* is a string of bytes that sorts as the results do: first by the value of SORTBY or the distance, then by the key.
//! Shorter keys come first, so `doc:9` is before `doc:10`. That order is the same on every copy, so pages outlast a failover.

use super::request::{Property, Search, Wanted};
use crate::engine::error::{CmdError, REPLY_TOO_LARGE};
use crate::memory;
use crate::store::budget::Budget;
use crate::store::db::Db;
use crate::store::index::document::{Content, Selected};
use crate::store::index::schema::{Kind, Source};
use crate::store::index::terms::normalized;
use crate::store::index::{Document, Index, Value, ordered, unordered};
use crate::store::types::json::{self, Node};
use crate::text::number::format_general;
use serde::{Deserialize, Serialize};

/// The time that it takes to write a rank, and to find a key.
const RANK_NS: usize = 50;
const KEY_NS: usize = 300;

/// The first byte of a rank. Documents without a value come last in both directions.
const HAS_VALUE: u8 = 0;
const LACKS_VALUE: u8 = 1;

/// A result. Its order is that of its rank.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Hit {
    #[serde(with = "serde_bytes")]
    pub(super) rank: Vec<u8>,
    /// Its rank by SORTBY, if the first is by distance.
    pub(super) second_rank: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub(super) key: Vec<u8>,
    pub(super) sort_key: Option<Vec<u8>>,
    pub(super) fields: Vec<Named>,
}

/// A field of a result. JSON's null has no value.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Named {
    #[serde(with = "serde_bytes")]
    pub(super) name: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub(super) value: Option<Vec<u8>>,
}

impl Hit {
    /// The time that it takes to make it, or to write it.
    pub(super) fn cost_ns(&self) -> usize {
        1_000 + 2 * self.bytes()
    }

    /// Its memory.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Hit>()
            + self.rank.len()
            + self.second_rank.len()
            + self.key.len()
            + self.sort_key.as_ref().map_or(0, Vec::len)
            + self.fields.iter().map(Named::bytes).sum::<usize>()
    }
}

impl Named {
    fn bytes(&self) -> usize {
        size_of::<Named>() + self.name.len() + self.value.as_ref().map_or(0, Vec::len)
    }
}

/// What a document has for a property.
enum Datum {
    Missing,
    Null,
    Number(f64),
    Text(Vec<u8>),
}

/// A document that matches.
pub(super) struct Match<'a> {
    pub(super) search: &'a Search,
    pub(super) db: &'a Db,
    pub(super) index: &'a Index,
    pub(super) number: u32,
    pub(super) document: &'a Document,
    pub(super) due_ms: i64,
}

impl<'a> Match<'a> {
    /// Replaces `rank` by its own. It may return false instead if that would be beyond the `worst`.
    #[inline]
    pub(super) fn write_rank(
        &self,
        rank: &mut Vec<u8>,
        worst: Option<&[u8]>,
        budget: &mut Budget,
    ) -> Result<bool, CmdError> {
        let Some((_, target)) = &self.search.query.nearest else {
            return self.write_sorted_rank(rank, budget).map(|()| true);
        };
        let most = worst
            .and_then(|worst| worst[1..].first_chunk())
            .map_or(f64::INFINITY, |bytes| unordered(u64::from_be_bytes(*bytes)));
        let distance = target.distance_up_to(self.index, self.number, most, budget);
        Ok(distance
            .map(|distance| write_rank(rank, Datum::Number(distance), &self.document.key, false))
            .is_some())
    }

    fn write_sorted_rank(&self, rank: &mut Vec<u8>, budget: &mut Budget) -> Result<(), CmdError> {
        let is_descending = self.search.order.as_ref().is_some_and(|order| order.is_descending);
        write_rank(rank, self.sort_value(budget)?, &self.document.key, is_descending);
        budget.spend(RANK_NS + rank.len());
        Ok(())
    }

    pub(super) fn hit(&self, rank: Vec<u8>, budget: &mut Budget) -> Result<Hit, CmdError> {
        let mut hit = Hit {
            rank,
            second_rank: Vec::new(),
            key: self.document.key.to_vec(),
            sort_key: None,
            fields: Vec::new(),
        };
        if self.search.sorts_nearest() {
            self.write_sorted_rank(&mut hit.second_rank, budget)?;
        }
        match self.search.has_sort_keys.then(|| self.sort_value(budget)).transpose()? {
            Some(Datum::Number(number)) => format_general(number, 17, hit.sort_key.insert(b"#".to_vec())),
            Some(Datum::Text(text)) => hit.sort_key = Some([b"$", &*text].concat()),
            _ => {}
        }
        if let Some(wanted) = self.search.content.as_ref().filter(|_| !self.search.seeks_page()) {
            hit.fields = self.fields(wanted, budget)?;
        }
        Ok(hit)
    }

    fn fields(&self, wanted: &Wanted, budget: &mut Budget) -> Result<Vec<Named>, CmdError> {
        let (mut fields, mut bytes) = (Vec::with_capacity(wanted.named.len()), 0);
        for (name, property) in &wanted.named {
            let value = match self.shown(property, budget)? {
                Datum::Missing => continue,
                Datum::Null => None,
                Datum::Number(number) => Some(number_text(number)),
                Datum::Text(text) => Some(text),
            };
            // RETURN may ask for one large value under many names.
            bytes += value.as_ref().map_or(0, Vec::len);
            check_copy(bytes)?;
            fields.push(Named { name: name.clone(), value });
        }
        let leading = fields.len();
        if let Some(content) = self.content().filter(|_| wanted.has_all_fields) {
            if let Content::Hash(hash, _) = content {
                check_copy(bytes + hash.weight() + hash.len() * size_of::<Named>())?;
            }
            content.each_field(|name, value| {
                match fields[..leading].iter_mut().find(|field| field.name == name) {
                    Some(field) => field.value = Some(value.to_vec()),
                    None => fields.push(Named { name: name.to_vec(), value: Some(value.to_vec()) }),
                }
            });
        }
        Ok(fields)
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
                let shown = if self.search.gives_arrays { &nodes[..] } else { &nodes[..1] };
                let bytes = shown.iter().map(|node| node.text_len()).sum();
                (bytes, bytes)
            }
        };
        budget.spend(cost_ns);
        check_copy(bytes).map(|()| selected)
    }

    /// A property as the reply has it.
    fn shown(&self, property: &Property, budget: &mut Budget) -> Result<Datum, CmdError> {
        let (source, number) = match property {
            Property::Distance(nth) => {
                let distance = &self.search.query.distances[*nth];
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
            Selected::Nodes(nodes) if self.search.gives_arrays => Datum::Text(array_text(&nodes)),
            Selected::Nodes(nodes) => of_node(nodes[0]),
        })
    }

    fn number_in(&self, field: usize) -> Option<f64> {
        let Value::Numbers(numbers) = self.index.value(field, self.number) else { return None };
        numbers.first().copied()
    }

    /// The value that it is sorted by: the first, if it has several.
    fn sort_value(&self, budget: &mut Budget) -> Result<Datum, CmdError> {
        let Some(order) = &self.search.order else { return Ok(Datum::Missing) };
        let Property::Field(number) = order.by else { return self.shown(&order.by, budget) };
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
fn check_copy(bytes: usize) -> Result<(), CmdError> {
    let fits = memory::may_copy(2 * bytes) && memory::has_room(4 * bytes);
    if fits { Ok(()) } else { Err(REPLY_TOO_LARGE) }
}

/// A text must be [`normalized`], and so have no zero.
fn write_rank(rank: &mut Vec<u8>, value: Datum, key: &[u8], is_descending: bool) {
    rank.clear();
    match value {
        Datum::Missing | Datum::Null => rank.push(LACKS_VALUE),
        Datum::Number(number) => rank.extend([HAS_VALUE].into_iter().chain(ordered(number).to_be_bytes())),
        Datum::Text(text) => rank.extend([HAS_VALUE].into_iter().chain(text).chain([0])),
    }
    rank.extend((key.len() as u32).to_be_bytes());
    rank.extend_from_slice(key);
    if is_descending {
        rank[1..].iter_mut().for_each(|byte| *byte = !*byte);
    }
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
    Datum::Text(text)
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
        whole if whole as f64 == number => {
            text.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes())
        }
        _ => format_general(number, 12, &mut text),
    }
    text
}
