//! The arguments of FT.AGGREGATE, and the stages that they stand for.
//!
//! The clauses are read first, as the query depends on options that may come last. Then each name gets the number of its column.

use super::expression::{self, Expression};
use super::table::{Reducer, Stage, TableStep};
use crate::command::search::property::Property;
use crate::command::search::selection::{Common, Defaults, Parsed, Selection, read_limit};
use crate::state::State;
use crate::state::cursors::Paging;
use crate::store::index::query::Query;
use crate::store::index::schema::{Schema, Storage};
use crate::store::index::words::{Words, bad_operand, keyword, shown, unsupported};
use crate::store::types::json;
use shoal_protocol::resp::Args;
use std::collections::BTreeMap;

/// As in Redis, SORTBY passes so many rows on unless MAX or LIMIT says otherwise.
const SORTED_ROWS: usize = 10;
const MAX_SORT_KEYS: usize = 8;
const MAX_CLAUSES: usize = 1024;
/// Also the longest time for which a cursor may be idle.
const DEFAULT_PAGING: Paging = Paging { rows: 1000, idle_ms: 300_000 };

pub(super) struct Plan {
    pub(super) selection: Selection,
    /// What is read of each document.
    pub(super) columns: Vec<Column>,
    /// Whether all fields of a hash follow these.
    pub(super) has_all_fields: bool,
    /// At least one.
    pub(super) stages: Vec<Stage>,
    pub(super) last_filters: Vec<Expression>,
    /// Of the columns after the last stage.
    pub(super) names: Vec<Vec<u8>>,
    pub(super) cursor: Option<Paging>,
}

pub(super) struct Column {
    pub(super) property: Property,
    /// Whether the first stage looks at it.
    pub(super) is_early: bool,
    /// Redis has a SORTABLE field in lower case, unless LOAD has named it before.
    pub(super) is_lowered: bool,
}

enum Clause<'a> {
    /// Each source with its name.
    Load(Vec<(&'a [u8], &'a [u8])>),
    LoadAll,
    Filter(&'a [u8]),
    Group(Vec<&'a [u8]>, Vec<Reduce<'a>>),
    Sort(Sorting<'a>),
}

struct Reduce<'a> {
    reducer: Reducer,
    source: Option<&'a [u8]>,
    name: Vec<u8>,
}

/// SORTBY and LIMIT.
#[derive(Default)]
struct Sorting<'a> {
    keys: Vec<(&'a [u8], bool)>,
    offset: usize,
    count: Option<usize>,
}

impl Plan {
    pub(super) fn begin(state: &State, schema: &Schema, args: Args) -> Parsed<Plan> {
        Plan::parse(Common::begin(Defaults::of(state), args)?, schema)
    }

    pub(super) fn parse(mut common: Common, schema: &Schema) -> Parsed<Plan> {
        let mut clauses = Clauses::default();
        let read = common.read_all(|option, words| clauses.read(option, words));
        let mut selection = match read.and_then(|()| common.select(schema)) {
            Ok(selection) => selection,
            Err(error) => return Ok(Err(error)),
        };
        selection.grow(clauses.filter_bytes * expression::BYTES_PER_BYTE)?;
        let mut planner = Planner {
            schema,
            query: &selection.query,
            paths: json::Budget::of_read(),
            columns: Vec::new(),
            has_all_fields: false,
            stages: Vec::new(),
            filters: Vec::new(),
            numbers: BTreeMap::new(),
            is_grouped: false,
        };
        if let Err(error) = planner.add_all(clauses.all) {
            return Ok(Err(error));
        }
        let Planner { paths, columns, has_all_fields, stages, filters, numbers, .. } = planner;
        selection.grow(paths.parsed_bytes())?;
        let mut names = vec![Vec::new(); numbers.len()];
        numbers.into_iter().for_each(|(name, number)| names[number] = name);
        Ok(Ok(Plan {
            selection,
            columns,
            has_all_fields,
            stages,
            last_filters: filters,
            names,
            cursor: clauses.cursor,
        }))
    }
}

#[derive(Default)]
struct Clauses<'a> {
    all: Vec<Clause<'a>>,
    cursor: Option<Paging>,
    filter_bytes: usize,
}

impl<'a> Clauses<'a> {
    /// Reads the operands of `option`; false if there is no such option.
    fn read(&mut self, option: &str, words: &mut Words<'_, 'a>) -> Result<bool, String> {
        match option {
            "LOAD" if words.take("*") => self.all.push(Clause::LoadAll),
            "LOAD" => self.all.push(read_load(Words(words.counted(option)?))?),
            "GROUPBY" => self.all.push(read_group(words)?),
            "FILTER" => {
                let text = words.operand(option)?;
                self.filter_bytes += text.len();
                self.all.push(Clause::Filter(text));
            }
            "SORTBY" => self.sorting().read(words)?,
            "LIMIT" => {
                let (offset, count) = read_limit(words, usize::MAX)?;
                let sorting = self.sorting();
                sorting.offset = offset;
                sorting.count = Some(count);
            }
            "WITHCURSOR" => self.cursor = Some(read_paging(words)?),
            "APPLY" => return Err(unsupported(option, "computed fields")),
            "ADDSCORES" | "WITHSCORES" => return Err(unsupported(option, "scores in aggregations")),
            _ => return Ok(false),
        }
        if self.all.len() > MAX_CLAUSES || self.filter_bytes > expression::MAX_BYTES {
            let bytes = expression::MAX_BYTES;
            return Err(format!(
                "SEARCH_LIMIT_OVER An aggregation may have {MAX_CLAUSES} steps, and {bytes} bytes of filters"
            ));
        }
        Ok(true)
    }

    /// As in Redis, SORTBY and LIMIT make one step, in the place of the first, unless GROUPBY comes between them.
    fn sorting(&mut self) -> &mut Sorting<'a> {
        let is_stage = |clause: &Clause| matches!(clause, Clause::Group(..) | Clause::Sort(_));
        if !matches!(self.all.iter().rfind(|clause| is_stage(clause)), Some(Clause::Sort(_))) {
            self.all.push(Clause::Sort(Sorting::default()));
        }
        match self.all.iter_mut().rfind(|clause| is_stage(clause)) {
            Some(Clause::Sort(sorting)) => sorting,
            _ => unreachable!("it was added if it was missing"),
        }
    }
}

impl<'a> Sorting<'a> {
    /// count @name [ASC | DESC] ... [MAX count]
    fn read(&mut self, words: &mut Words<'_, 'a>) -> Result<(), String> {
        if !self.keys.is_empty() {
            return Err("SEARCH_PARSE_ARGS Multiple SORTBY steps are not allowed. Sort multiple fields in a single step".into());
        }
        let mut keys = Words(words.counted("SORTBY")?);
        while let Some(word) = keys.next() {
            let name = word.strip_prefix(b"@");
            let name = name.ok_or_else(|| {
                format!("SEARCH_PARSE_ARGS MISSING ASC or DESC after sort field ({})", shown(word))
            })?;
            self.keys.push((name, !keys.take("ASC") && keys.take("DESC")));
        }
        if self.keys.len() > MAX_SORT_KEYS {
            return Err(format!("SEARCH_LIMIT_OVER Cannot sort by more than {MAX_SORT_KEYS} fields"));
        }
        if words.take("MAX") {
            self.count = Some(words.number("MAX")?).filter(|count| *count > 0);
        }
        Ok(())
    }
}

fn without_at(word: &[u8]) -> &[u8] {
    word.strip_prefix(b"@").unwrap_or(word)
}

/// source [AS name] ...
fn read_load<'a>(mut words: Words<'_, 'a>) -> Result<Clause<'a>, String> {
    let mut all = Vec::new();
    while let Some(source) = words.next().map(without_at) {
        all.push((source, words.alias("LOAD", source)?));
    }
    Ok(Clause::Load(all))
}

/// count @name ... [REDUCE ...] ...
fn read_group<'a>(words: &mut Words<'_, 'a>) -> Result<Clause<'a>, String> {
    let names = words.counted("GROUPBY")?;
    if let Some(bare) = names.iter().find(|name| !name.starts_with(b"@")).map(|name| shown(name)) {
        return Err(bad_operand("GROUPBY", &format!("Unknown property `{bare}`. Did you mean `@{bare}`?")));
    }
    let mut reducers = Vec::new();
    while words.take("REDUCE") {
        reducers.push(read_reducer(words)?);
    }
    Ok(Clause::Group(names.iter().map(|name| &name[1..]).collect(), reducers))
}

/// function count [source] [AS name]
fn read_reducer<'a>(words: &mut Words<'_, 'a>) -> Result<Reduce<'a>, String> {
    let function = keyword(words.operand("REDUCE")?);
    let reducer = match &*function {
        "COUNT" => Reducer::Count,
        "SUM" => Reducer::Sum,
        "MIN" => Reducer::Min,
        "MAX" => Reducer::Max,
        "AVG" => Reducer::Avg,
        _ => {
            return Err(unsupported(
                &format!("REDUCE {function}"),
                "other reducers than COUNT, SUM, MIN, MAX and AVG",
            ));
        }
    };
    let source = match (reducer, words.counted(&function)?) {
        (Reducer::Count, []) => None,
        (Reducer::Count, _) => return Err("SEARCH_ATTR_BAD Count accepts 0 values only".into()),
        (_, []) => return Err(format!("SEARCH_PARSE_ARGS Missing arguments for {function}")),
        (_, [source]) => Some(without_at(source)),
        _ => return Err(bad_operand(&function, "It takes one property")),
    };
    let name = if words.take("AS") {
        words.operand("AS")?.to_vec()
    } else {
        [b"__generated_alias", function.as_bytes(), source.unwrap_or_default()].concat().to_ascii_lowercase()
    };
    Ok(Reduce { reducer, source, name })
}

/// [COUNT rows] [MAXIDLE ms]
fn read_paging(words: &mut Words) -> Result<Paging, String> {
    let mut paging = DEFAULT_PAGING;
    while let Some(option) = ["COUNT", "MAXIDLE"].into_iter().find(|option| words.take(option)) {
        // redis-py sends the time as a float.
        match (option, words.number::<f64>(option)?) {
            ("COUNT", rows @ 1.0..) => paging.rows = rows as usize,
            (_, idle_ms @ 1.0..) => paging.idle_ms = DEFAULT_PAGING.idle_ms.min(idle_ms as u64),
            _ => return Err(bad_operand(option, "Value is outside acceptable bounds")),
        }
    }
    Ok(paging)
}

struct Planner<'a> {
    schema: &'a Schema,
    query: &'a Query,
    paths: json::Budget,
    columns: Vec<Column>,
    has_all_fields: bool,
    stages: Vec<Stage>,
    /// Those since the last stage.
    filters: Vec<Expression>,
    /// The numbers of the columns that rows have after the last stage, by name.
    numbers: BTreeMap<Vec<u8>, usize>,
    /// Whether these rows are groups, and no longer documents.
    is_grouped: bool,
}

impl Planner<'_> {
    fn add_all(&mut self, clauses: Vec<Clause>) -> Result<(), String> {
        let query = self.query;
        query.distances.iter().try_for_each(|distance| self.load(&distance.name, &distance.name, false))?;
        if let Some(((count, _), distance)) = query.nearest.as_ref().zip(query.distances.last()) {
            self.add(Clause::Sort(Sorting {
                keys: vec![(&distance.name, false)],
                offset: 0,
                count: Some(*count),
            }))?;
        }
        let earlier_stages = self.stages.len();
        clauses.into_iter().try_for_each(|clause| self.add(clause))?;
        if self.stages.len() == earlier_stages {
            self.end_stage(TableStep::Sort { keys: Vec::new(), offset: 0, count: usize::MAX });
        }
        Ok(())
    }

    fn add(&mut self, clause: Clause) -> Result<(), String> {
        match clause {
            Clause::Load(_) | Clause::LoadAll if self.is_grouped => {
                return Err("SEARCH_QUERY_BAD LOAD cannot be applied after projectors or reducers".into());
            }
            Clause::Load(all) => {
                all.into_iter().try_for_each(|(source, name)| self.load(source, name, false))?
            }
            Clause::LoadAll if self.schema.storage == Storage::Json => self.load(b"$", b"$", false)?,
            Clause::LoadAll => self.has_all_fields = true,
            Clause::Filter(text) => {
                let filter = Expression::parse(text, &mut |name| self.column(name))?;
                self.filters.push(filter);
            }
            Clause::Sort(Sorting { keys, offset, count }) => {
                let keys =
                    keys.into_iter().map(|(name, is_descending)| Ok((self.column(name)?, is_descending)));
                let keys = keys.collect::<Result<_, String>>()?;
                self.end_stage(TableStep::Sort { keys, offset, count: count.unwrap_or(SORTED_ROWS) });
            }
            Clause::Group(names, reducers) => self.group(&names, &reducers)?,
        }
        Ok(())
    }

    fn group(&mut self, names: &[&[u8]], all: &[Reduce]) -> Result<(), String> {
        let keys = names.iter().map(|name| self.column(name)).collect::<Result<_, _>>()?;
        let mut reducers = Vec::new();
        for reduce in all {
            reducers.push((reduce.reducer, reduce.source.map(|name| self.column(name)).transpose()?));
        }
        self.end_stage(TableStep::Group { keys, reducers });
        self.is_grouped = true;
        self.has_all_fields = false;
        self.numbers.clear();
        for name in names.iter().copied().chain(all.iter().map(|reduce| &*reduce.name)) {
            if self.numbers.insert(name.to_vec(), self.numbers.len()).is_some() {
                return Err(format!("SEARCH_FIELD_DUP Property `{}` specified more than once", shown(name)));
            }
        }
        Ok(())
    }

    fn end_stage(&mut self, step: TableStep) {
        self.stages.push(Stage { filters: std::mem::take(&mut self.filters), step });
    }

    fn load(&mut self, source: &[u8], name: &[u8], is_lowered: bool) -> Result<(), String> {
        if !self.numbers.contains_key(name) {
            let property = Property::named(self.schema, self.query, source, &mut self.paths)?;
            self.numbers.insert(name.to_vec(), self.columns.len());
            self.columns.push(Column { property, is_early: false, is_lowered });
        }
        Ok(())
    }

    /// The number of a column that the next stage uses. A field of the schema needs no LOAD.
    fn column(&mut self, name: &[u8]) -> Result<usize, String> {
        match self.schema.field(name) {
            _ if self.is_grouped => {}
            Some((_, field)) => {
                let is_lowered =
                    field.options.is_sortable && !field.options.is_unnormalized && !self.has_all_fields;
                self.load(name, name, is_lowered)?
            }
            None if self.has_all_fields => self.load(name, name, false)?,
            None => {}
        }
        let unknown = || format!("SEARCH_PROP_NOT_FOUND Property `{}` not loaded nor in schema", shown(name));
        let number = *self.numbers.get(name).ok_or_else(unknown)?;
        if self.stages.is_empty() {
            self.columns[number].is_early = true;
        }
        Ok(number)
    }
}
