//! FT.INFO: the definition of an index, and the figures of its shares at the primaries.

use super::share::{self, Place, Work};
use crate::engine::error::CmdError;
use crate::engine::place::rounds::{Round, Site};
use crate::engine::run::walk::{Request, Walk};
use crate::store::budget::Budget;
use crate::store::db::Behind;
use crate::store::index::Index;
use crate::store::index::language::Language;
use crate::store::index::schema::{Field, Kind, Schema, Storage};
use crate::store::index::vector::{Element, Metric};
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::{Args, Output, Proto};

/// For so many slices a request helps to build the index. So a small one is complete at once, and a large one shows its progress.
const BUILDING_SLICES: usize = 400;

#[derive(Default, Serialize, Deserialize)]
struct Figures {
    documents: usize,
    postings: usize,
    bytes: usize,
    vector_bytes: usize,
    /// The partitions that have keys, and those of them whose index is not yet built.
    partitions: usize,
    unbuilt: usize,
    lacks_memory: bool,
    failures: u64,
    /// A key and the reason.
    last_failure: Option<(Vec<u8>, String)>,
}

impl Figures {
    fn of(index: &Index) -> Figures {
        let vectors = index
            .schema()
            .fields
            .iter()
            .enumerate()
            .filter(|(_, field)| matches!(field.kind, Kind::Vector(..)));
        let failures = index.failures + index.left_out.len() as u64;
        Figures {
            documents: index.len(),
            postings: index.postings(),
            bytes: index.bytes(),
            vector_bytes: vectors.map(|(number, _)| index.bytes_of(number)).sum(),
            failures,
            last_failure: index.last_failure.as_deref().filter(|_| failures > 0).cloned(),
            ..Figures::default()
        }
    }

    fn add(&mut self, more: Figures) {
        self.documents += more.documents;
        self.postings += more.postings;
        self.bytes += more.bytes;
        self.vector_bytes += more.vector_bytes;
        self.partitions += more.partitions;
        self.unbuilt += more.unbuilt;
        self.lacks_memory |= more.lacks_memory;
        self.failures += more.failures;
        self.last_failure = more.last_failure.or(self.last_failure.take());
    }
}

#[derive(Default)]
struct Counting {
    figures: Figures,
    slices: usize,
}

impl Work for Counting {
    type Found = Figures;

    fn step(&mut self, place: &mut Place, budget: &mut Budget) -> Result<bool, CmdError> {
        let figures = place.look(budget, |_, index, updated, _| Figures {
            partitions: 1,
            unbuilt: updated.is_err().into(),
            lacks_memory: updated == Err(Behind::Memory)
                || index.is_some_and(|index| index.left_out.len() > 0),
            ..index.map(Figures::of).unwrap_or_default()
        });
        let mut figures = figures.unwrap_or_default();
        if figures.unbuilt > 0 && self.slices < BUILDING_SLICES {
            self.slices += 1;
            return Ok(false);
        }
        figures.last_failure.take_if(|(key, _)| !place.filter.allows(key));
        self.figures.add(figures);
        Ok(true)
    }

    fn take(&mut self) -> Figures {
        std::mem::take(&mut self.figures)
    }
}

pub(super) fn count(request: &Request) -> Result<Box<dyn Walk>, CmdError> {
    share::begin(request, &request.args[1], |_| Ok(Some(Counting::default())))
}

/// A part of the reply.
enum Item<'a> {
    Name(&'a [u8]),
    Text(&'a [u8]),
    Count(usize),
    Number(f64),
    List(Vec<Item<'a>>),
    Map(Vec<(&'static str, Item<'a>)>),
}

use Item::{Count, List, Map, Name, Number, Text};

impl Item<'_> {
    fn write(&self, out: &mut Output) {
        match self {
            Name(text) => name(out, text),
            Text(text) => out.bulk(text),
            Count(count) => out.int(*count as i64),
            Number(number) => out.double(*number),
            List(items) => {
                out.array(items.len());
                items.iter().for_each(|item| item.write(out));
            }
            Map(pairs) => {
                out.map(pairs.len());
                for (name, item) in pairs {
                    out.simple(name);
                    item.write(out);
                }
            }
        }
    }
}

/// Writes a user's name as a simple string, as Redis does, unless it cannot be one.
pub(super) fn name(out: &mut Output, name: &[u8]) {
    if name.iter().any(u8::is_ascii_control) || str::from_utf8(name).is_err() {
        out.bulk(name)
    } else {
        out.simple(name)
    }
}

/// FT.INFO index
pub(super) fn ft_info(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    let (schema, mut all) = (share::schema(site, &args[1])?, Figures::default());
    let Some(shares) = share::found(&schema, answer)? else { return Ok(Round::Again) };
    shares.into_iter().for_each(|figures| all.add(figures));
    let megabytes = |bytes: usize| Number(bytes as f64 / f64::from(1 << 20));
    let (key, why) = all.last_failure.as_ref().map_or((&b"N/A"[..], "N/A"), |(key, why)| (key, why));
    let errors = vec![
        ("indexing failures", Count(all.failures as usize)),
        ("last indexing error", Name(why.as_bytes())),
        ("last indexing error key", Text(key)),
        ("background indexing status", Name(if all.lacks_memory { b"OOM failure" } else { b"OK" })),
    ];
    let mut reply = vec![
        ("index_name", Name(&schema.name)),
        ("index_options", List(schema.hints.iter().map(|hint| Name(hint.as_bytes())).collect())),
        ("index_definition", definition(&schema)),
        ("attributes", List(schema.fields.iter().map(|field| attribute(field, site.out.proto)).collect())),
        ("num_docs", Count(all.documents)),
        ("num_records", Count(all.postings)),
        ("inverted_sz_mb", megabytes(all.bytes - all.vector_bytes)),
        ("vector_index_sz_mb", megabytes(all.vector_bytes)),
        ("total_index_memory_sz_mb", megabytes(all.bytes)),
        ("hash_indexing_failures", Count(all.failures as usize)),
        ("indexing", Count(all.unbuilt.min(1))),
        ("percent_indexed", Number(1.0 - all.unbuilt as f64 / all.partitions.max(1) as f64)),
    ];
    if schema.names_stop_words {
        reply.push(("stopwords_list", List(schema.stop_words.iter().map(|word| Text(word)).collect())));
    }
    reply.push(("Index Errors", Map(errors)));
    Map(reply).write(site.out);
    Ok(Round::Last)
}

fn definition(schema: &Schema) -> Item<'_> {
    let mut pairs = vec![
        ("key_type", Name(if schema.storage == Storage::Json { b"JSON" } else { b"HASH" })),
        ("prefixes", List(schema.prefixes.iter().map(|prefix| Name(prefix)).collect())),
    ];
    if schema.language != Language::ENGLISH {
        pairs.push(("default_language", Name(schema.language.name.as_bytes())));
    }
    pairs.extend([("default_score", Number(schema.score)), ("indexes_all", Name(b"false"))]);
    Map(pairs)
}

fn attribute(field: &Field, proto: Proto) -> Item<'_> {
    let mut pairs = vec![
        ("identifier", Name(&field.source.text)),
        ("attribute", Name(&field.name)),
        ("type", Name(field.kind.name().as_bytes())),
    ];
    match &field.kind {
        Kind::Text => pairs.push(("WEIGHT", Number(field.weight))),
        Kind::Tag(separator) => pairs.push(("SEPARATOR", Name(separator.as_slice()))),
        Kind::Numeric | Kind::Geo => {}
        Kind::Vector(space, graph) => {
            pairs.extend([
                ("algorithm", Name(if graph.is_some() { b"HNSW" } else { b"FLAT" })),
                ("data_type", name_of(&Element::NAMES, space.element)),
                ("dim", Count(space.dimensions)),
                ("distance_metric", name_of(&Metric::NAMES, space.metric)),
            ]);
            pairs.extend(graph.iter().flat_map(|graph| {
                [("M", Count(graph.m as usize)), ("ef_construction", Count(graph.ef_construction as usize))]
            }));
        }
    }
    let options = &field.options;
    let flags = [
        ("CASESENSITIVE", options.keeps_case),
        ("SORTABLE", options.is_sortable),
        ("UNF", options.is_unnormalized),
        ("NOSTEM", options.is_unstemmed),
        ("NOINDEX", options.is_unindexed),
        ("WITHSUFFIXTRIE", options.says_suffix_trie),
        ("INDEXEMPTY", options.keeps_empty),
        ("INDEXMISSING", options.tells_missing),
    ];
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| Name(name.as_bytes()));
    match proto {
        Proto::Resp2 => List(
            pairs.into_iter().flat_map(|(name, item)| [Name(name.as_bytes()), item]).chain(flags).collect(),
        ),
        Proto::Resp3 => Map(pairs.into_iter().chain([("flags", List(flags.collect()))]).collect()),
    }
}

fn name_of<T: PartialEq>(names: &[(&'static str, T)], value: T) -> Item<'static> {
    Name(names.iter().find(|(_, other)| *other == value).expect("all have names").0.as_bytes())
}
