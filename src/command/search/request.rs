//! The arguments of FT.SEARCH.

use super::claim::Claim;
use crate::engine::error::CmdError;
use crate::ordered::ColdSort;
use crate::store::index::filter::{Filter, Limit};
use crate::store::index::query::{self, Context, Query};
use crate::store::index::schema::{Kind, Schema, Source, Storage};
use crate::store::index::words::{Words, keyword, number, shown, unsupported};
use crate::store::types::json::{self, Path, PathError};
use shoal_protocol::resp::Args;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most for each number of LIMIT.
const MAX_RESULTS: usize = 1_000_000;
/// A page that begins later than this is found in two rounds, so that the documents before it need not be read.
const NEAR_OFFSET: usize = 100;
/// The option with which the second round names the rank before the page.
pub(super) const AFTER: &str = "_AFTER";

pub(super) struct Search {
    pub(super) query: Query,
    pub(super) order: Option<Order>,
    pub(super) offset: usize,
    pub(super) count: usize,
    /// Only results beyond this rank are on the page.
    pub(super) after: Option<Vec<u8>>,
    /// The fields that each result has, if it has any.
    pub(super) content: Option<Wanted>,
    pub(super) has_sort_keys: bool,
    /// Whether a JSON path gives an array of all its values, and not the first.
    pub(super) gives_arrays: bool,
    /// For how long each node may search; 0 for no limit.
    pub(super) timeout_ms: Option<u64>,
    /// About its own memory.
    bytes: usize,
    /// For that and the results.
    claim: Claim,
}

pub(super) struct Order {
    pub(super) by: Property,
    pub(super) is_descending: bool,
}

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

pub(super) struct Wanted {
    pub(super) named: Vec<(Vec<u8>, Property)>,
    /// Whether all fields of a hash follow these.
    pub(super) has_all_fields: bool,
}

impl Search {
    /// The request with these `args`. The outer error is a lack of memory; the inner one is a fault of the request.
    pub(super) fn begin(schema: &Schema, args: Args) -> Result<Result<Search, String>, CmdError> {
        let (bytes, mut claim, paths) = (parsed_bytes(args), Claim::default(), &mut json::Budget::of_read());
        claim.raise_to(bytes)?;
        let parsed = Search::parse(schema, args, paths);
        let bytes = bytes + paths.parsed_bytes();
        claim.raise_to(bytes)?;
        Ok(parsed.map(|search| Search { bytes, claim, ..search }))
    }

    /// Checks that its results may take so many `bytes`.
    pub(super) fn claim(&mut self, bytes: usize) -> Result<(), CmdError> {
        self.claim.raise_to(self.bytes + bytes)
    }

    fn parse(schema: &Schema, args: Args, paths: &mut json::Budget) -> Result<Search, String> {
        let all = Vec::from_iter(args.from(3));
        let context =
            Context { dialect: 1, parameters: BTreeMap::new(), in_fields: Vec::new(), is_sorted: false };
        let mut options = Options {
            context,
            filters: Vec::new(),
            sort: None,
            limit: (0, 10),
            after: None,
            returned: None,
            has_content: true,
            has_sort_keys: false,
            timeout_ms: None,
        };
        let mut words = Words(&all);
        while let Some(word) = words.next() {
            if !options.read(schema, &keyword(word), &mut words)? {
                let position = all.len() - words.0.len();
                return Err(format!(
                    "SEARCH_ARG_UNRECOGNIZED Unknown argument `{}` at position {position} for <main>",
                    shown(word)
                ));
            }
        }
        let mut query = Query::parse(schema, &args[2], &options.context)?;
        if !options.filters.is_empty() {
            query.filter = Filter::And(options.filters.drain(..).chain([query.filter]).collect());
        }
        let order = options.sort.map(|(name, is_descending)| match property(schema, &query, name, paths)? {
            Property::Key | Property::Other(_) => {
                Err(format!("SEARCH_PROP_NOT_FOUND Property `{}` not loaded nor in schema", shown(name)))
            }
            by => Ok(Order { by, is_descending }),
        });
        Ok(Search {
            order: order.transpose()?,
            offset: if options.after.is_some() { 0 } else { options.limit.0 },
            count: options.limit.1,
            after: options.after.map(<[u8]>::to_vec),
            content: options.content(schema, &query, paths)?,
            has_sort_keys: options.has_sort_keys,
            gives_arrays: options.context.dialect >= 3,
            timeout_ms: options.timeout_ms,
            query,
            bytes: 0,
            claim: Claim::default(),
        })
    }

    /// Whether the nearest documents are sorted again, by something else than their distance.
    pub(super) fn sorts_nearest(&self) -> bool {
        match (&self.query.nearest, &self.order) {
            (Some((_, target)), Some(Order { by: Property::Distance(nth), is_descending: false })) => {
                !Arc::ptr_eq(target, &self.query.distances[*nth].target)
            }
            (nearest, order) => nearest.is_some() && order.is_some(),
        }
    }

    /// Whether this round only finds the rank at which the page begins.
    pub(super) fn seeks_page(&self) -> bool {
        self.offset > NEAR_OFFSET && self.content.is_some() && self.query.nearest.is_none()
    }

    /// How many of the best matches are needed.
    pub(super) fn needed(&self) -> usize {
        match self.query.nearest {
            Some((count, _)) if self.sorts_nearest() => count,
            Some((count, _)) => count.min(self.offset + self.count),
            None if self.seeks_page() => self.offset,
            None => self.offset + self.count,
        }
    }
}

/// About the most memory that a request takes when it is parsed, without the regular expressions of paths.
fn parsed_bytes(args: Args) -> usize {
    const TOKEN_BYTES: usize = 256;
    let text = &args[2][..args[2].len().min(query::MAX_BYTES)];
    let signs = text.iter().filter(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric()).count();
    let of_option = |word: &[u8]| {
        let is_path = word.starts_with(b"$.") || word.starts_with(b"$[");
        TOKEN_BYTES + word.len() * if is_path { Path::BYTES_PER_BYTE } else { 2 }
    };
    // A parameter is copied for each use, and the bytes of a vector may become floats.
    let longest = args.from(3).iter().map(<[u8]>::len).max().unwrap_or(0);
    let used = query::MAX_BYTES.min(memchr::memchr_iter(b'$', text).count() * longest);
    TOKEN_BYTES * signs + 2 * text.len() + 5 * used + args.from(3).iter().map(of_option).sum::<usize>()
}

/// What follows the query.
struct Options<'a> {
    context: Context<'a>,
    filters: Vec<Filter>,
    /// A name, and whether the order is descending.
    sort: Option<(&'a [u8], bool)>,
    limit: (usize, usize),
    after: Option<&'a [u8]>,
    /// What RETURN names, each with its name in the reply.
    returned: Option<Vec<(&'a [u8], &'a [u8])>>,
    has_content: bool,
    has_sort_keys: bool,
    timeout_ms: Option<u64>,
}

impl<'a> Options<'a> {
    /// Reads the operands of `option`; false if there is no such option.
    fn read(&mut self, schema: &Schema, option: &str, words: &mut Words<'_, 'a>) -> Result<bool, String> {
        let lacks = |feature| Err(unsupported(option, feature));
        match option {
            "NOCONTENT" => self.has_content = false,
            "WITHSORTKEYS" => self.has_sort_keys = true,
            "RETURN" => self.read_returned(Words(words.counted(option)?))?,
            "SORTBY" => {
                let name = words.next().ok_or("SEARCH_PARSE_ARGS Bad SORTBY arguments")?;
                self.context.is_sorted = true;
                self.sort = Some((name, !words.take("ASC") && words.take("DESC")));
            }
            "LIMIT" => self.limit = read_limit(words)?,
            AFTER => self.after = Some(words.operand(option)?),
            "PARAMS" => self.read_parameters(words.counted(option)?)?,
            "DIALECT" => match words.next().and_then(number) {
                Some(dialect @ 1..=4) => self.context.dialect = dialect,
                _ => {
                    return Err(
                        "SEARCH_PARSE_ARGS DIALECT requires a non negative integer >=1 and <= 4".into()
                    );
                }
            },
            "INFIELDS" => self.context.in_fields = words.counted(option)?.to_vec(),
            "INKEYS" => self
                .filters
                .push(Filter::Keys(words.counted(option)?.iter().map(|key| key.to_vec()).collect())),
            "FILTER" => self.filters.push(read_range(schema, words)?),
            // Words are always taken as they are, and every search is complete and counted.
            "VERBATIM" | "WITHCOUNT" | "WITHOUTCOUNT" => {}
            "TIMEOUT" => {
                self.timeout_ms = words
                    .number(option)
                    .map(Some)
                    .map_err(|_| "SEARCH_PARSE_ARGS TIMEOUT requires a non negative integer")?
            }
            "FORMAT" if words.take("STRING") => {}
            "FORMAT" => return lacks("other format than STRING"),
            "WITHSCORES" | "SCORER" | "EXPLAINSCORE" => return lacks("scoring"),
            "LANGUAGE" | "EXPANDER" => return lacks("stemming"),
            "GEOFILTER" => return lacks("geo fields"),
            "SLOP" | "INORDER" => return lacks("proximity of words"),
            "HIGHLIGHT" | "SUMMARIZE" => return lacks("highlighting"),
            "WITHPAYLOADS" | "PAYLOAD" => return lacks("payloads"),
            "NOSTOPWORDS" => return lacks("way to find stop words but STOPWORDS 0 in FT.CREATE"),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn read_returned(&mut self, mut words: Words<'_, 'a>) -> Result<(), String> {
        self.has_content &= !words.0.is_empty();
        while let Some(source) = words.next() {
            let name = if words.take("AS") { words.next() } else { Some(source) };
            let name = name.ok_or("SEARCH_PARSE_ARGS RETURN path AS name - must be accompanied with NAME")?;
            self.returned.get_or_insert_default().push((source, name));
        }
        Ok(())
    }

    fn read_parameters(&mut self, words: &[&'a [u8]]) -> Result<(), String> {
        let (pairs @ [_, ..], []) = words.as_chunks() else {
            return Err("SEARCH_ADD_ARGS Parameters must be specified in PARAM VALUE pairs".into());
        };
        match pairs.iter().find(|[name, value]| self.context.parameters.insert(name, value).is_some()) {
            Some([name, _]) => Err(format!("SEARCH_ADD_ARGS Duplicate parameter `{}`", shown(name))),
            None => Ok(()),
        }
    }

    /// As in Redis, distances come first, and then the field that is sorted by.
    fn content(
        &self,
        schema: &Schema,
        query: &Query,
        paths: &mut json::Budget,
    ) -> Result<Option<Wanted>, String> {
        let leading = Vec::from_iter(
            query.distances.iter().map(|distance| &*distance.name).chain(self.sort.map(|(name, _)| name)),
        );
        let root = (schema.storage == Storage::Json).then_some(&b"$"[..]);
        let mut names = self
            .returned
            .clone()
            .unwrap_or_else(|| leading.iter().copied().chain(root).map(|name| (name, name)).collect());
        let mut seen = BTreeSet::new();
        names.retain(|(_, name)| seen.insert(*name));
        names.cold_sort_by_key(|(_, name)| {
            leading.iter().position(|first| first == name).unwrap_or(usize::MAX)
        });
        let named = names
            .into_iter()
            .map(|(source, name)| Ok((name.to_vec(), property(schema, query, source, paths)?)));
        let named = self.has_content.then(|| named.collect::<Result<_, String>>()).transpose()?;
        Ok(named.map(|named| Wanted { named, has_all_fields: self.returned.is_none() }))
    }
}

fn property(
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
    match (schema.storage == Storage::Json && name.starts_with(b"$")).then(|| Path::parse_within(name, paths))
    {
        Some(Err(PathError::TooCostly | PathError::NoMemory(_))) => {
            Err("SEARCH_LIMIT_OVER There are too many paths, or they are too long".into())
        }
        path => Ok(Property::Other(Source { text: name.to_vec(), path: path.and_then(Result::ok) })),
    }
}

/// offset count
fn read_limit(words: &mut Words) -> Result<(usize, usize), String> {
    let (offset, count) =
        words.next().zip(words.next()).ok_or("SEARCH_PARSE_ARGS LIMIT requires two arguments")?;
    match number(offset).zip(number(count)).ok_or("SEARCH_PARSE_ARGS LIMIT needs two numeric arguments")? {
        (1.., 0) => Err("SEARCH_LIMIT_OVER The `offset` of the LIMIT must be 0 when `num` is 0".into()),
        (_, count) if count > MAX_RESULTS => {
            Err(format!("SEARCH_LIMIT_OVER LIMIT exceeds maximum of {MAX_RESULTS}"))
        }
        (offset, _) if offset > MAX_RESULTS => {
            Err(format!("SEARCH_LIMIT_OVER OFFSET exceeds maximum of {MAX_RESULTS}"))
        }
        limit => Ok(limit),
    }
}

/// field min max
fn read_range(schema: &Schema, words: &mut Words) -> Result<Filter, String> {
    let name = words.operand("FILTER")?;
    let mut limit = |end| {
        let word = words.operand("FILTER")?;
        Limit::parse(word).ok_or_else(|| format!("SEARCH_PARSE_ARGS Bad {end} range: {}", shown(word)))
    };
    let (min, max) = (limit("lower")?, limit("upper")?);
    let field = schema
        .field(name)
        .filter(|(_, field)| matches!(field.kind, Kind::Numeric) && !field.options.is_unindexed);
    Ok(field.map_or(Filter::NONE, |(number, _)| Filter::between(number, min, max)))
}
