//! Reads the definitions of search indexes in a file of Redis, and puts each into the words of FT.CREATE.
//!
//! The layout is not documented. It was found by comparing the files that Redis 8.8 writes, so only their version is read.
//!
//! ```text
//! 1 | count | index ...
//! index = name | flags | count | field ... | type of keys | prefixes | four optional strings | score | language | INDEXALL
//!         | [stop words] | [synonyms] | lifetime in ms | aliases
//! field = name | optional path | type | flags | place among the sortable ones | numbers that depend on the type | [separator]
//! ```

use crate::index::language::LANGUAGES;
use crate::rdb::Reader;
use crate::rdb::modules::{double, string, unsigned};

/// The name of the module type that holds them.
pub const MODULE: &str = "ft_index0";
/// What to say of a file that has them in another version.
pub const UNREADABLE: &str = "its search indexes, if any, are left out, as only those of Redis 8.8 can be read. Their keys \
    are not affected: create the indexes again, or import from the running server";
/// Its id in version 26.
pub(super) const ID: u64 = 0x7edf_e29d_d7b1_d01a;

/// The flags of an index.
const HAS_STOP_WORDS: u64 = 8;
const HAS_SYNONYMS: u64 = 256;
const IS_TEMPORARY: u64 = 512;
const HAS_MANY_TEXTS: u64 = 128;
/// The options that clear a flag.
const SAVINGS: [(u64, &str); 4] = [(1, "NOOFFSETS"), (64, "NOHL"), (2, "NOFIELDS"), (16, "NOFREQS")];

/// The flags of a field, in the order that FT.CREATE wants.
const FIELD_FLAGS: [(u64, &str); 8] = [
    (2, "NOSTEM"),
    (8, "PHONETIC dm:en"),
    (64, "WITHSUFFIXTRIE"),
    (256, "INDEXEMPTY"),
    (512, "INDEXMISSING"),
    (1, "SORTABLE"),
    (1 | 32, "UNF"),
    (4, "NOINDEX"),
];
const ELEMENTS: [&str; 6] = ["FLOAT32", "FLOAT64", "BFLOAT16", "FLOAT16", "INT8", "UINT8"];
const METRICS: [&str; 3] = ["L2", "IP", "COSINE"];

/// An index of database 0.
pub struct SavedIndex {
    pub name: Vec<u8>,
    /// What follows the name in FT.CREATE. Options that Shoal lacks are only there to be named, so their operands may be wrong.
    pub words: Vec<Vec<u8>>,
    pub aliases: Vec<Vec<u8>>,
    pub has_synonyms: bool,
}

/// The indexes in the `data` that follows the [`ID`]; `None` if it has another layout.
pub(super) fn read(data: &[u8]) -> Option<Vec<SavedIndex>> {
    let reader = &mut Reader::new(data);
    number(reader)?;
    let all = list(reader, index)?;
    (reader.length()? == 0).then_some(all)
}

fn index(reader: &mut Reader) -> Option<SavedIndex> {
    let (name, flags, fields) = (text(reader)?, number(reader)?, list(reader, field)?);
    let mut words = vec!["ON".into(), text(reader)?];
    words.extend(counted("PREFIX", list(reader, text)?));
    for option in ["FILTER", "LANGUAGE_FIELD", "SCORE_FIELD", "PAYLOAD_FIELD"] {
        words.extend(list(reader, text)?.into_iter().flat_map(|operand| [option.into(), operand]));
    }
    let (score, language, _indexes_all) = (double(reader)?, number(reader)?, number(reader)?);
    if language != 0 {
        words.extend([
            "LANGUAGE".into(),
            LANGUAGES.get(language as usize).map_or("other", |(name, _)| name).into(),
        ]);
    }
    words.extend(["SCORE".into(), score.to_string().into()]);
    if flags & HAS_STOP_WORDS != 0 {
        words.extend(counted("STOPWORDS", list(reader, |reader| string(reader).map(Vec::from))?));
    }
    let has_synonyms = flags & HAS_SYNONYMS != 0;
    if has_synonyms {
        list(reader, |reader| text(reader).and_then(|_| list(reader, text)))?;
    }
    let (_lifetime_ms, aliases) = (number(reader)?, list(reader, text)?);
    let others = [(flags & IS_TEMPORARY != 0, "TEMPORARY 1"), (flags & HAS_MANY_TEXTS != 0, "MAXTEXTFIELDS")];
    let options = SAVINGS.map(|(flag, option)| (flags & flag == 0, option)).into_iter().chain(others);
    words.extend(options.filter(|(is_set, _)| *is_set).flat_map(|(_, option)| split(option)));
    words.push("SCHEMA".into());
    words.extend(fields.into_iter().flatten());
    Some(SavedIndex { name, words, aliases, has_synonyms })
}

fn field(reader: &mut Reader) -> Option<Vec<Vec<u8>>> {
    let (name, path) = (text(reader)?, list(reader, text)?.pop());
    let (kind, flags, _place) = (number(reader)?, number(reader)?, number(reader)?);
    let mut words = Vec::from_iter(path.into_iter().flat_map(|path| [path, "AS".into()]).chain([name]));
    let mut add = |more: &str| words.extend(split(more));
    match (kind, &numbers(reader)[..]) {
        (1, [_id, weight]) => add(&format!("TEXT WEIGHT {weight}")),
        (2, []) => add("NUMERIC"),
        (4, _) => add("GEO"),
        (8, [of_tag]) => {
            add(if *of_tag as u64 & 1 == 0 { "TAG" } else { "TAG CASESENSITIVE" });
            words
                .extend(text(reader)?.first().into_iter().flat_map(|byte| ["SEPARATOR".into(), vec![*byte]]));
        }
        (16, [_bytes, settings @ ..]) => add(&vector(settings)?),
        (32, _) => add("GEOSHAPE"),
        _ => return None,
    }
    words.extend(
        FIELD_FLAGS
            .into_iter()
            .filter(|(bits, _)| flags & bits == *bits)
            .flat_map(|(_, option)| split(option)),
    );
    Some(words)
}

fn vector(settings: &[f64]) -> Option<String> {
    let space = |element: f64, dimensions: f64, metric: f64| {
        let (element, metric) = (ELEMENTS.get(element as usize)?, METRICS.get(metric as usize)?);
        Some(format!("TYPE {element} DIM {dimensions} DISTANCE_METRIC {metric}"))
    };
    Some(match *settings {
        [0.0, element, dimensions, metric, _] => {
            format!("VECTOR FLAT 6 {}", space(element, dimensions, metric)?)
        }
        [2.0, 1.0, _, element, dimensions, metric, _, m, construction, runtime, epsilon] => format!(
            "VECTOR HNSW 14 {} M {m} EF_CONSTRUCTION {construction} EF_RUNTIME {runtime} EPSILON {epsilon}",
            space(element, dimensions, metric)?
        ),
        // The only other algorithm.
        _ => "VECTOR SVS-VAMANA".into(),
    })
}

fn split(words: &str) -> impl Iterator<Item = Vec<u8>> {
    words.split(' ').map(Vec::from)
}

/// An `option` of FT.CREATE that takes a count and so many `operands`.
pub fn counted(option: &str, operands: Vec<Vec<u8>>) -> impl Iterator<Item = Vec<u8>> {
    [option.into(), operands.len().to_string().into()].into_iter().chain(operands)
}

/// A count, and so many items. An optional item has the count 0 or 1.
fn list<T>(reader: &mut Reader, item: impl Fn(&mut Reader) -> Option<T>) -> Option<Vec<T>> {
    (0..number(reader)?).map(|_| item(reader)).collect()
}

fn number(reader: &mut Reader) -> Option<u64> {
    unsigned(reader)
}

/// All numbers up to the next string.
fn numbers(reader: &mut Reader) -> Vec<f64> {
    let next = || match number(&mut reader.clone()) {
        Some(_) => number(reader).map(|whole| whole as f64),
        None => double(&mut reader.clone()).and_then(|_| double(reader)),
    };
    std::iter::from_fn(next).collect()
}

/// A string without the zero byte that ends it.
fn text(reader: &mut Reader) -> Option<Vec<u8>> {
    string(reader).map(|text| text.strip_suffix(b"\0").unwrap_or(&text).to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::schema::Schema;

    #[test]
    fn damaged_definitions_are_read_or_refused() {
        let file = include_bytes!("../../../../tests/it/samples/redis-8.8-indexes.rdb");
        let data = &file[memchr::memmem::find(file, &ID.to_be_bytes()).unwrap() + 8..];
        assert!(read(data).unwrap().iter().any(|index| index.name == b"people"));
        let (rng, mut refused) = (&mut fastrand::Rng::with_seed(1), 0);
        for _ in 0..2000 {
            let mut damaged = data.to_vec();
            damaged[rng.usize(..data.len())] = rng.u8(..);
            match read(&damaged) {
                Some(all) => all.into_iter().for_each(|index| drop(Schema::parse(&index.name, index.words))),
                None => refused += 1,
            }
        }
        assert!((1..2000).contains(&refused));
    }
}
