//! What FT.CREATE says: which keys an index covers, and which of their fields.

use super::language::Language;
use super::terms::{STOP_WORDS, normalized};
use super::vector::{Element, Metric, Space};
use super::words::{Words, bad_operand, keyword, shown, unsupported};
use crate::types::json::{self, Path, PathError};
use hashbrown::HashMap;
use shoal_base::ordered::CollectTree;
use std::collections::BTreeSet;

const MAX_FIELDS: usize = 1024;
const MAX_DIMENSIONS: usize = 65_536;
/// The memory of any schema, mostly for its scan in each partition; and that for each word of its definition.
const BASE_BYTES: usize = 12 << 10;
const WORD_BYTES: usize = 160;

pub struct Schema {
    pub name: Vec<u8>,
    /// The arguments of FT.CREATE after the name.
    pub words: Vec<Vec<u8>>,
    /// A hash of name and words, by which nodes check that they mean the same index.
    pub fingerprint: u64,
    pub storage: Storage,
    /// At least one, which may be empty.
    pub prefixes: Vec<Vec<u8>>,
    pub stop_words: BTreeSet<Vec<u8>>,
    pub names_stop_words: bool,
    pub language: Language,
    /// A factor of all scores.
    pub score: f64,
    /// Options that only save memory in Redis.
    pub hints: Vec<String>,
    pub fields: Vec<Field>,
    /// Their numbers, by name.
    numbers: HashMap<Vec<u8>, usize>,
    /// About the most memory that a node takes for it, without documents.
    pub bytes: usize,
}

/// The type of the keys that an index covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Hash,
    Json,
}

pub struct Field {
    /// What queries call it.
    pub name: Vec<u8>,
    pub source: Source,
    pub kind: Kind,
    pub options: Options,
    /// The WEIGHT of a text.
    pub weight: f64,
}

/// A field of a hash, or a path in a JSON document.
#[derive(Clone)]
pub struct Source {
    pub text: Vec<u8>,
    pub path: Option<Path>,
}

pub enum Kind {
    Text,
    /// With the byte that separates the tags in a string.
    Tag(Option<u8>),
    Numeric,
    Geo,
    /// With the settings of HNSW, if that was asked for. They are only shown, as every search is exact.
    Vector(Space, Option<Graph>),
}

#[derive(Clone, Copy)]
pub struct Graph {
    pub m: u32,
    pub ef_construction: u32,
}

#[derive(Default)]
pub struct Options {
    /// CASESENSITIVE
    pub keeps_case: bool,
    /// SORTABLE. Any field can be sorted by, but this one in lower case, unless it is UNF.
    pub is_sortable: bool,
    pub is_unnormalized: bool,
    /// NOINDEX
    pub is_unindexed: bool,
    /// INDEXEMPTY
    pub keeps_empty: bool,
    /// INDEXMISSING
    pub tells_missing: bool,
    /// NOSTEM
    pub is_unstemmed: bool,
    /// WITHSUFFIXTRIE, which changes nothing.
    pub says_suffix_trie: bool,
}

impl Kind {
    pub fn name(&self) -> &'static str {
        match self {
            Kind::Text => "TEXT",
            Kind::Tag(_) => "TAG",
            Kind::Numeric => "NUMERIC",
            Kind::Geo => "GEO",
            Kind::Vector(..) => "VECTOR",
        }
    }
}

impl Schema {
    /// The schema of a definition that was accepted before. It must open although free memory or the limits differ.
    pub fn parse(name: &[u8], words: Vec<Vec<u8>>) -> Result<Schema, String> {
        Schema::parse_within(name, words, &mut json::Budget::unlimited())
    }

    /// The schema of FT.CREATE `name` `words`..., or the error to answer with.
    pub fn parse_within(
        name: &[u8],
        words: Vec<Vec<u8>>,
        paths: &mut json::Budget,
    ) -> Result<Schema, String> {
        let encoded = postcard::to_vec(&(name, &words)).expect("plain data");
        let mut schema = Schema {
            name: name.to_vec(),
            words: Vec::new(),
            fingerprint: xxhash_rust::xxh3::xxh3_64(&encoded),
            storage: Storage::Hash,
            prefixes: Vec::new(),
            stop_words: STOP_WORDS.split(' ').map(Vec::from).collect_tree(),
            names_stop_words: false,
            language: Language::ENGLISH,
            score: 1.0,
            hints: Vec::new(),
            fields: Vec::new(),
            numbers: HashMap::new(),
            bytes: BASE_BYTES + WORD_BYTES * words.len() + 8 * encoded.len(),
        };
        let all = Vec::from_iter(words.iter().map(Vec::as_slice));
        let mut left = Words(&all);
        while !left.take("SCHEMA") {
            schema.read_option(&mut left)?;
        }
        while let Some(source) = left.next() {
            schema.read_field(source, &mut left, paths)?;
        }
        if schema.fields.is_empty() {
            return Err("SEARCH_PARSE_ARGS Fields arguments are missing".into());
        }
        if schema.prefixes.is_empty() {
            schema.prefixes.push(Vec::new());
        }
        Ok(Schema { words, bytes: schema.bytes + paths.parsed_bytes(), ..schema })
    }

    /// The field with this `name`, and its number.
    pub fn field(&self, name: &[u8]) -> Option<(usize, &Field)> {
        self.numbers.get(name).map(|number| (*number, &self.fields[*number]))
    }

    /// The numbers of the TEXT fields.
    pub(super) fn texts(&self) -> impl Iterator<Item = usize> {
        (0..self.fields.len()).filter(|number| matches!(self.fields[*number].kind, Kind::Text))
    }

    fn read_option(&mut self, words: &mut Words) -> Result<(), String> {
        let word = words.next().ok_or("SEARCH_PARSE_ARGS No schema found")?;
        let option = keyword(word);
        let lacks = |feature| Err(unsupported(&option, feature));
        match &*option {
            "ON" if words.take("HASH") => self.storage = Storage::Hash,
            "ON" if words.take("JSON") => self.storage = Storage::Json,
            "ON" => {
                return Err(format!("SEARCH_ADD_ARGS Invalid rule type: {}", shown(words.operand("ON")?)));
            }
            "PREFIX" => {
                self.prefixes = words.counted("PREFIX")?.iter().map(|prefix| prefix.to_vec()).collect()
            }
            "STOPWORDS" => {
                self.stop_words =
                    words.counted("STOPWORDS")?.iter().map(|word| normalized(word, false)).collect_tree();
                self.names_stop_words = true;
            }
            "SCORE" => match words.number("SCORE")? {
                score @ 0.0..=1.0 => self.score = score,
                _ => return Err("SEARCH_ADD_ARGS Invalid score".into()),
            },
            "LANGUAGE" => {
                self.language =
                    Language::parse(words.operand("LANGUAGE")?, "SEARCH_ADD_ARGS Invalid language")?
            }
            "NOOFFSETS" | "NOHL" | "NOFIELDS" | "NOFREQS" | "MAXTEXTFIELDS" => self.hints.push(option),
            // It only speeds `*` up in Redis.
            "INDEXALL" if words.take("ENABLE") || words.take("DISABLE") => {}
            "SCORE_FIELD" => return lacks("scores that documents bring along"),
            "LANGUAGE_FIELD" => return lacks("indexes with several languages"),
            "PAYLOAD_FIELD" => return lacks("payloads"),
            "FILTER" => return lacks("indexes that choose keys by their values"),
            "TEMPORARY" => return lacks("indexes that expire"),
            "SKIPINITIALSCAN" => return lacks("indexes that leave out older keys"),
            _ => return Err(format!("SEARCH_ARG_UNRECOGNIZED Unknown argument `{}`", shown(word))),
        }
        Ok(())
    }

    fn read_field(
        &mut self,
        source: &[u8],
        words: &mut Words,
        paths: &mut json::Budget,
    ) -> Result<(), String> {
        let name = if words.take("AS") { words.operand("AS")? } else { source };
        let told = shown(name);
        if self.field(name).is_some() {
            return Err(format!("SEARCH_QUERY_BAD Duplicate field in schema - {told}"));
        }
        if self.fields.len() == MAX_FIELDS {
            return Err(format!("SEARCH_LIMIT_OVER Schema is limited to {MAX_FIELDS} fields"));
        }
        let kind = match words.next().map(keyword).as_deref() {
            Some("TEXT") => Kind::Text,
            Some("TAG") => Kind::Tag((self.storage == Storage::Hash).then_some(b',')),
            Some("NUMERIC") => Kind::Numeric,
            Some("VECTOR") => read_vector(words)?,
            Some("GEO") => Kind::Geo,
            Some("GEOSHAPE") => return Err(unsupported("GEOSHAPE", "shapes")),
            Some(_) => return Err(format!("SEARCH_PARSE_ARGS Invalid field type for field `{told}`")),
            None => return Err(format!("SEARCH_PARSE_ARGS Field `{told}` does not have a type")),
        };
        let path = (self.storage == Storage::Json).then(|| Path::parse_within(source, paths)).transpose();
        let path = path.map_err(|error| match error {
            PathError::TooCostly | PathError::NoMemory(_) => {
                "SEARCH_LIMIT_OVER The paths of the schema need too much memory".into()
            }
            _ => format!("SEARCH_PARSE_ARGS Invalid JSONPath '{}' in attribute '{told}'", shown(source)),
        })?;
        self.bytes += path.as_ref().map_or(0, |_| source.len() * Path::BYTES_PER_BYTE);
        let mut field = Field {
            name: name.to_vec(),
            source: Source { text: source.to_vec(), path },
            kind,
            options: Options::default(),
            weight: 1.0,
        };
        while field.read_option(words)? {}
        let is_kept_as_it_is =
            self.storage == Storage::Json || field.options.keeps_case || matches!(field.kind, Kind::Numeric);
        field.options.is_unnormalized |= field.options.is_sortable && is_kept_as_it_is;
        self.numbers.insert(name.to_vec(), self.fields.len());
        self.fields.push(field);
        Ok(())
    }
}

impl Field {
    /// Takes an option; false if the next word is none, and so begins another field.
    fn read_option(&mut self, words: &mut Words) -> Result<bool, String> {
        // These two options have an operand, which tells them from fields with their names.
        if let [name, next, ..] = words.0
            && ["WEIGHT", "SEPARATOR"].contains(&&*keyword(name))
            && ["AS", "TEXT", "TAG", "NUMERIC", "GEO", "VECTOR"].contains(&&*keyword(next))
        {
            return Ok(false);
        }
        let options = &mut self.options;
        match &mut self.kind {
            _ if words.take("INDEXMISSING") => options.tells_missing = true,
            Kind::Vector(..) => return Ok(false),
            _ if words.take("SORTABLE") => {
                (options.is_sortable, options.is_unnormalized) = (true, words.take("UNF"))
            }
            _ if words.take("NOINDEX") => options.is_unindexed = true,
            Kind::Text | Kind::Tag(_) if words.take("INDEXEMPTY") => options.keeps_empty = true,
            Kind::Text | Kind::Tag(_) if words.take("WITHSUFFIXTRIE") => options.says_suffix_trie = true,
            Kind::Text if words.take("NOSTEM") => options.is_unstemmed = true,
            Kind::Text if words.take("PHONETIC") => return Err(unsupported("PHONETIC", "phonetic matching")),
            Kind::Text if words.take("WEIGHT") => self.weight = words.number("weight")?,
            Kind::Tag(_) if words.take("CASESENSITIVE") => options.keeps_case = true,
            Kind::Tag(separator) if words.take("SEPARATOR") => match words.operand("SEPARATOR")? {
                [byte] => *separator = Some(*byte),
                other => {
                    return Err(format!(
                        "SEARCH_PARSE_ARGS Tag separator must be a single character. Got `{}`",
                        shown(other)
                    ));
                }
            },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// <FLAT | HNSW> count TYPE type DIM dimensions DISTANCE_METRIC metric [name value ...]
fn read_vector(words: &mut Words) -> Result<Kind, String> {
    let algorithm = keyword(words.operand("vector similarity algorithm")?);
    let mut graph = match &*algorithm {
        "FLAT" => None,
        "HNSW" => Some(Graph { m: 16, ef_construction: 200 }),
        "SVS-VAMANA" => return Err(unsupported(&algorithm, "compressed vectors")),
        _ => return Err(bad_operand("vector similarity algorithm", "Unknown argument")),
    };
    let mut settings = Words(words.counted("vector similarity number of parameters")?);
    let (mut element, mut dimensions, mut metric) = (None, None, None);
    while let Some(name) = settings.next().map(keyword) {
        let option = format!("vector similarity {algorithm} index `{name}`");
        match (&*name, &mut graph) {
            ("TYPE", _) => element = Some(one_of(&Element::NAMES, &mut settings, &option)?),
            ("DISTANCE_METRIC", _) => metric = Some(one_of(&Metric::NAMES, &mut settings, &option)?),
            ("DIM", _) => match settings.number(&option)? {
                number @ 1..=MAX_DIMENSIONS => dimensions = Some(number),
                _ => {
                    return Err(bad_operand(
                        &option,
                        &format!("Value is outside acceptable bounds (1 to {MAX_DIMENSIONS})"),
                    ));
                }
            },
            ("M", Some(graph)) => graph.m = settings.number(&option)?,
            ("EF_CONSTRUCTION", Some(graph)) => graph.ef_construction = settings.number(&option)?,
            ("INITIAL_CAP", _) | ("BLOCK_SIZE", None) | ("EF_RUNTIME" | "EPSILON", Some(_)) => {
                _ = settings.number::<f64>(&option)?
            }
            _ => return Err(bad_operand(&format!("algorithm {algorithm}"), &name)),
        }
    }
    let lacks = |name| {
        format!(
            "SEARCH_PARSE_ARGS Missing mandatory parameter: cannot create {algorithm} index without specifying {name} argument"
        )
    };
    let space = Space {
        element: element.ok_or_else(|| lacks("TYPE"))?,
        dimensions: dimensions.ok_or_else(|| lacks("DIM"))?,
        metric: metric.ok_or_else(|| lacks("DISTANCE_METRIC"))?,
    };
    Ok(Kind::Vector(space, graph))
}

fn one_of<T: Copy>(names: &[(&str, T)], words: &mut Words, option: &str) -> Result<T, String> {
    names
        .iter()
        .find(|(name, _)| words.take(name))
        .map(|(_, value)| *value)
        .ok_or_else(|| bad_operand(option, "Unknown argument"))
}
