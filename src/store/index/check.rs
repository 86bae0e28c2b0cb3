//! What must hold for any bytes that are read as a schema or a query. The fuzz target and a property test both check it.

use super::census::{Census, Statistics};
use super::filter::Filter;
use super::query::{Context, Query};
use super::schema::Schema;
use super::score::Scoring;
use super::{Cursor, Index};
use crate::budget::Budget;
use crate::entry::{Entry, Extras, Payload};
use crate::hasher::hash;
use crate::types::Limits;
use crate::types::hash::Hash;
use crate::value::Object;
use std::sync::Arc;

pub(super) const SCHEMA: &str = "SCHEMA t TEXT INDEXEMPTY g TAG INDEXMISSING n NUMERIC p GEO v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2";
const DOCUMENTS: usize = 40;

/// Nothing panics, and the postings lead to all documents that a query matches. A census does not depend on how the documents are divided.
/// The first line of `data` is the query, and one document's text and tags. The second, if there is one, is the schema.
pub fn check_search(data: &[u8]) {
    let mut lines = data.splitn(2, |byte| *byte == b'\n');
    let (text, words) = (lines.next().unwrap_or_default(), lines.next().unwrap_or(SCHEMA.as_bytes()));
    let Ok(schema) = Schema::parse(b"i", words.split(|byte| *byte == b' ').map(Vec::from).collect()) else {
        return;
    };
    let schema = Arc::new(schema);
    let mut index = Index::new(&schema);
    let mut parts = [(); 8].map(|()| Index::new(&schema));
    for n in 0..DOCUMENTS {
        let (key, words) = (
            n.to_string().into_bytes(),
            format!(
                "a{} b{} {},longer_than_eight{}",
                n % 7,
                n % 13,
                ["sock", "socks"].get(n % 19).unwrap_or(&""),
                n % 5
            ),
        );
        let words = if n == 0 { text } else { words.as_bytes() };
        let entry = hash_entry(
            &key,
            &[
                ("t", words),
                ("g", words),
                ("n", &key),
                ("p", format!("{},{}", 180 - 9 * n as i32, 85 - 4 * n as i32).as_bytes()),
                ("v", &[n as u8, 1]),
            ],
        );
        index.put(hash(&key), &entry, 0);
        parts[n % 8].put(hash(&key), &entry, 0);
    }
    for dialect in [1, 2] {
        let context = Context { dialect, parameters: [(&b"p"[..], &b"12"[..])].into(), ..Context::default() };
        let Ok(Query { filter, .. }) = Query::parse(index.schema(), text, &context) else { continue };
        let (budget, mut found) = (&mut Budget::slice(), Vec::new());
        let mut cursor = Cursor::new(&index, &filter, budget);
        while !cursor.is_done() {
            found.extend(cursor.try_next(&index, &filter, 0, budget).map(|(number, _)| number));
        }
        let all =
            Vec::from_iter((0..index.len() as u32).filter(|number| filter.matches(&index, *number, budget)));
        assert!(found == all || budget.is_overdrawn(), "{found:?} are not {all:?}");
        let statistics = &census(std::slice::from_ref(&index), &filter);
        assert_eq!(*statistics, census(&parts, &filter));
        assert!(
            all.into_iter()
                .all(|number| Scoring { statistics, index: &index, number }.score(&filter, budget) >= 0.0)
        );
    }
}

fn census(parts: &[Index], filter: &Filter) -> Statistics {
    let mut census = Census::new(parts[0].schema(), filter);
    let mut sum = Statistics::default();
    for part in parts {
        while !census.go_on(part, &mut Budget::lasting(1000)) {}
        sum.add(census.take());
    }
    sum
}

pub(super) fn hash_entry(key: &[u8], fields: &[(&str, &[u8])]) -> Entry {
    let mut hash = Hash::new();
    fields.iter().for_each(|(name, value)| _ = hash.set(name.as_bytes(), value, Limits::default().hash));
    Entry::new(key, Payload::Object(Object::Hash(hash)), Extras::default())
}
