//! The arguments of FT.SEARCH.

use super::property::Property;
use super::selection::{Common, Defaults, Parsed, SCORER, Selection, read_limit};
use crate::ordered::ColdSort;
use crate::state::State;
use crate::store::index::census::Statistics;
use crate::store::index::filter::{Filter, Limit};
use crate::store::index::geo::Circle;
use crate::store::index::query::Query;
use crate::store::index::schema::{Schema, Storage};
use crate::store::index::words::{Words, bad_operand, shown, unsupported};
use crate::store::types::json;
use shoal_protocol::resp::Args;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most for each number of LIMIT.
const MAX_RESULTS: usize = 1_000_000;
/// A page that begins later than this is found in two rounds, so that the documents before it need not be read.
const NEAR_OFFSET: usize = 100;
/// The option with which the second round names the rank before the page.
pub(super) const AFTER: &str = "_AFTER";
/// The option with which later rounds pass on what the first has counted for the scores.
pub(super) const STATISTICS: &str = "_STATISTICS";

pub(super) struct Search {
    pub(super) selection: Selection,
    pub(super) order: Option<SortBy>,
    pub(super) offset: usize,
    pub(super) count: usize,
    /// Only results beyond this rank are on the page.
    pub(super) after: Option<Vec<u8>>,
    /// The fields that each result has, if it has any.
    pub(super) content: Option<Wanted>,
    pub(super) has_sort_keys: bool,
    pub(super) has_scores: bool,
    /// What an earlier round has counted for the scores.
    pub(super) statistics: Option<Statistics>,
}

pub(super) struct SortBy {
    pub(super) by: Property,
    pub(super) is_descending: bool,
}

pub(super) struct Wanted {
    pub(super) named: Vec<(Vec<u8>, Property)>,
    /// Whether all fields of a hash follow these.
    pub(super) has_all_fields: bool,
}

impl Search {
    pub(super) fn begin(state: &State, schema: &Schema, args: Args) -> Parsed<Search> {
        let paths = &mut json::Budget::of_read();
        let mut parsed = Search::parse(Common::begin(Defaults::of(state), args)?, schema, paths);
        if let Ok(search) = &mut parsed {
            search
                .selection
                .grow(paths.parsed_bytes() + search.statistics.as_ref().map_or(0, Statistics::bytes))?;
        }
        Ok(parsed)
    }

    fn parse(mut common: Common, schema: &Schema, paths: &mut json::Budget) -> Result<Search, String> {
        let mut options = Options { limit: (0, 10), has_content: true, ..Options::default() };
        common.read_all(|option, words| options.read(schema, option, words))?;
        common.context.in_fields = std::mem::take(&mut options.in_fields);
        common.context.is_sorted = options.sort.is_some();
        let scorer = common.scorer;
        let mut selection = common.select(schema)?;
        if !options.filters.is_empty() {
            selection.query.filter =
                Filter::And(options.filters.drain(..).chain([selection.query.filter]).collect());
        }
        let query = &selection.query;
        let order =
            options.sort.map(|(name, is_descending)| match Property::named(schema, query, name, paths)? {
                Property::Key | Property::Other(_) => {
                    Err(format!("SEARCH_PROP_NOT_FOUND Property `{}` not loaded nor in schema", shown(name)))
                }
                by => Ok(SortBy { by, is_descending }),
            });
        let search = Search {
            order: order.transpose()?,
            offset: if options.after.is_some() { 0 } else { options.limit.0 },
            count: options.limit.1,
            after: options.after.map(<[u8]>::to_vec),
            content: options.content(schema, query, paths)?,
            has_sort_keys: options.has_sort_keys,
            has_scores: options.has_scores,
            statistics: options.statistics,
            selection,
        };
        if scorer != SCORER && search.takes_census() {
            return Err(unsupported(&format!("SCORER {scorer}"), &format!("other scorer than {SCORER}")));
        }
        Ok(search)
    }

    /// Whether this round counts what scores need.
    pub(super) fn takes_census(&self) -> bool {
        let query = &self.selection.query;
        let is_ranked = query.has_words && query.nearest.is_none() && self.order.is_none();
        (self.has_scores || is_ranked) && self.count > 0 && self.statistics.is_none() && self.after.is_none()
    }

    /// Whether the nearest documents are sorted again, by something else than their distance.
    pub(super) fn sorts_nearest(&self) -> bool {
        match (&self.selection.query.nearest, &self.order) {
            (Some((_, target)), Some(SortBy { by: Property::Distance(nth), is_descending: false })) => {
                !Arc::ptr_eq(target, &self.selection.query.distances[*nth].target)
            }
            (nearest, order) => nearest.is_some() && order.is_some(),
        }
    }

    /// Whether this round only finds the rank at which the page begins.
    pub(super) fn seeks_page(&self) -> bool {
        self.offset > NEAR_OFFSET && self.content.is_some() && self.selection.query.nearest.is_none()
    }

    /// How many of the best matches are needed.
    pub(super) fn needed(&self) -> usize {
        match self.selection.query.nearest {
            Some((count, _)) if self.sorts_nearest() => count,
            Some((count, _)) => count.min(self.offset + self.count),
            None if self.seeks_page() => self.offset,
            None => self.offset + self.count,
        }
    }
}

/// What follows the query, besides the [`Common`] options.
#[derive(Default)]
struct Options<'a> {
    in_fields: Vec<&'a [u8]>,
    filters: Vec<Filter>,
    /// A name, and whether the order is descending.
    sort: Option<(&'a [u8], bool)>,
    limit: (usize, usize),
    after: Option<&'a [u8]>,
    /// What RETURN names, each with its name in the reply.
    returned: Option<Vec<(&'a [u8], &'a [u8])>>,
    has_content: bool,
    has_sort_keys: bool,
    has_scores: bool,
    statistics: Option<Statistics>,
}

impl<'a> Options<'a> {
    /// Reads the operands of `option`; false if there is no such option.
    fn read(&mut self, schema: &Schema, option: &str, words: &mut Words<'_, 'a>) -> Result<bool, String> {
        match option {
            "NOCONTENT" => self.has_content = false,
            "WITHSORTKEYS" => self.has_sort_keys = true,
            "WITHSCORES" => self.has_scores = true,
            "RETURN" => self.read_returned(Words(words.counted(option)?))?,
            "SORTBY" => {
                let name = words.next().ok_or("SEARCH_PARSE_ARGS Bad SORTBY arguments")?;
                self.sort = Some((name, !words.take("ASC") && words.take("DESC")));
            }
            "LIMIT" => self.limit = read_limit(words, MAX_RESULTS)?,
            AFTER => self.after = Some(words.operand(option)?),
            STATISTICS => {
                let decoded = postcard::from_bytes(words.operand(option)?);
                self.statistics = Some(decoded.map_err(|_| bad_operand(option, "It is for other nodes"))?);
            }
            "INFIELDS" => self.in_fields = words.counted(option)?.to_vec(),
            "INKEYS" => self
                .filters
                .push(Filter::Keys(words.counted(option)?.iter().map(|key| key.to_vec()).collect())),
            "FILTER" => self.filters.push(read_range(schema, words)?),
            "GEOFILTER" => self.filters.push(read_circle(schema, words)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn read_returned(&mut self, mut words: Words<'_, 'a>) -> Result<(), String> {
        self.has_content &= !words.0.is_empty();
        while let Some(source) = words.next() {
            let name = words.alias("RETURN", source)?;
            self.returned.get_or_insert_default().push((source, name));
        }
        Ok(())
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
            .map(|(source, name)| Ok((name.to_vec(), Property::named(schema, query, source, paths)?)));
        let named = self.has_content.then(|| named.collect::<Result<_, String>>()).transpose()?;
        Ok(named.map(|named| Wanted { named, has_all_fields: self.returned.is_none() }))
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
    Ok(indexed(schema, name, "NUMERIC").map_or(Filter::NONE, |field| Filter::between(field, min, max)))
}

/// field longitude latitude radius unit
fn read_circle(schema: &Schema, words: &mut Words) -> Result<Filter, String> {
    let name = words.operand("GEOFILTER")?;
    let numbers = [words.number("<lon>")?, words.number("<lat>")?, words.number("<radius>")?];
    let circle = Circle::new(numbers, words.operand("GEOFILTER")?)?;
    Ok(indexed(schema, name, "GEO").map_or(Filter::NONE, |field| Filter::Near(field, circle)))
}

/// The number of the field with this `name`, if it is of this `kind` and can be searched.
fn indexed(schema: &Schema, name: &[u8], kind: &str) -> Option<usize> {
    let (number, field) = schema.field(name)?;
    (field.kind.name() == kind && !field.options.is_unindexed).then_some(number)
}
