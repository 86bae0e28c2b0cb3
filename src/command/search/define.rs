//! The commands that create, change and remove indexes and aliases.

use super::share::{self, Place, Work};
use crate::cluster::metadata::Settings;
use crate::command::server::shared_settings::must_be_known;
use crate::config::notify;
use crate::engine::error::CmdError;
use crate::engine::parse::is;
use crate::engine::place::rounds::{Round, Site};
use crate::engine::run::walk::{Request, Walk};
use crate::state::search::{Definition, Definitions};
use crate::store::budget::Budget;
use crate::store::index::Cursor;
use crate::store::index::document::Content;
use crate::store::index::filter::Filter;
use crate::store::index::schema::Schema;
use crate::store::index::words::unsupported;
use crate::store::table::Keyed;
use crate::store::types::json;
use shoal_protocol::resp::Args;

/// Every node keeps all definitions in the cluster's metadata.
const MAX_DEFINITIONS: usize = 10_000;
const MAX_DEFINITION_BYTES: usize = 256 << 10;
const MAX_TOTAL_BYTES: usize = 16 << 20;

/// In the second round of a drop, this word comes after the name, and then the fingerprint of the index whose keys go.
const CONFIRMED: &str = "_confirmed";
/// The time that it takes to look at a key, and to remove a document, besides that for each of its bytes.
const LOOK_NS: usize = 100;
const REMOVAL_NS: usize = 5_000;
const BYTE_NS: usize = 20;

const NO_ALIAS: CmdError = CmdError::new("SEARCH_INDEX_NOT_FOUND Alias does not belong to provided spec");

/// The work of a node that only has to know the index, and the user's right to it.
struct Check;

impl Work for Check {
    type Found = ();

    fn step(&mut self, _: &mut Place, _: &mut Budget) -> Result<bool, CmdError> {
        Ok(true)
    }

    fn take(&mut self) {}
}

pub(super) fn check(request: &Request) -> Result<Box<dyn Walk>, CmdError> {
    share::begin(request, &request.args[1], |_| Ok(Some(Check)))
}

/// [`check`] of the index that gets an alias, and of the one that loses it.
pub(super) fn check_target(request: &Request) -> Result<Box<dyn Walk>, CmdError> {
    check(request)?;
    share::begin(request, &request.args[2], |_| Ok(Some(Check)))
}

/// [`check`] of an index that is yet to be made.
pub(super) fn check_new(request: &Request) -> Result<Box<dyn Walk>, CmdError> {
    if let Ok(schema) = parse(&request.args[1], request.args.from(2).iter().collect()) {
        share::check_permission(request, &schema)?;
    }
    check(request)
}

/// FT.CREATE index [option ...] SCHEMA field [field ...]
pub(super) fn ft_create(site: &mut Site, args: Args, _: &[u8]) -> Result<Round, CmdError> {
    must_be_known(site.state)?;
    if site.definitions.index(site.db, &args[1]).is_some() {
        return Err(CmdError::new("SEARCH_INDEX_EXISTS Index already exists"));
    }
    index(site.definitions, site.db, parse(&args[1], args.from(2).iter().collect())?).map(Round::Change)
}

/// FT.ALTER index SCHEMA ADD field [field ...]
pub(super) fn ft_alter(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    change(site, &args[1], answer, |definitions, db, schema| {
        match (is(&args[2], "schema"), is(&args[3], "add")) {
            (true, true) => {
                // By themselves first: after the last field, a word like NOINDEX would be taken for its option.
                let added = parse(&schema.name, [&args[2]].into_iter().chain(args.from(4)).collect())?;
                let all = parse(
                    &schema.name,
                    schema.words.iter().map(Vec::as_slice).chain(args.from(4)).collect(),
                )?;
                if all
                    .fields
                    .get(schema.fields.len())
                    .is_none_or(|first| first.source.text != added.fields[0].source.text)
                {
                    return Err(CmdError::new(
                        "SEARCH_PARSE_ARGS The first added field must not be named like an option",
                    ));
                }
                index(definitions, db, all)
            }
            (true, false) => Err(CmdError::new("Unknown action passed to ALTER SCHEMA")),
            _ if is(&args[2], "skipinitialscan") => {
                Err(CmdError::with(unsupported("SKIPINITIALSCAN", "indexes that leave out older keys")))
            }
            _ => Err(CmdError::new("ALTER must be followed by SCHEMA")),
        }
    })
}

fn parse(name: &[u8], words: Vec<&[u8]>) -> Result<Schema, CmdError> {
    check_length(words.iter().copied().chain([name]))?;
    Schema::parse_within(name, words.into_iter().map(Vec::from).collect(), &mut json::Budget::of_read())
        .map_err(CmdError::with)
}

/// The change that makes the index of a schema, if there is room for it. A node needs all schemas in order to start.
fn index(
    definitions: &Definitions,
    db: usize,
    Schema { name, words, bytes, .. }: Schema,
) -> Result<Settings, CmdError> {
    let others = definitions.schema_bytes() - definitions.index(db, &name).map_or(0, |old| old.bytes);
    if others + bytes > crate::memory::system_limit() / 4 {
        return Err(CmdError::new(
            "OOM the definitions of the indexes would take more than a quarter of the node's memory",
        ));
    }
    made(definitions, Definition::Index { db, name, words })
}

/// The change that makes a `new` definition, if there is room for it.
fn made(definitions: &Definitions, new: Definition) -> Result<Settings, CmdError> {
    let (count, bytes) = definitions.size_with(&new);
    if count > MAX_DEFINITIONS || bytes > MAX_TOTAL_BYTES {
        return Err(CmdError::with(format!(
            "SEARCH_LIMIT_OVER Too many indexes and aliases: the limit is {MAX_DEFINITIONS}, with {MAX_TOTAL_BYTES} bytes in all"
        )));
    }
    Ok(vec![new.made()])
}

fn check_length<'a>(words: impl Iterator<Item = &'a [u8]>) -> Result<(), CmdError> {
    if words.map(|word| word.len() + 1).sum::<usize>() > MAX_DEFINITION_BYTES {
        return Err(CmdError::with(format!(
            "SEARCH_LIMIT_OVER The definition is too long: the limit is {MAX_DEFINITION_BYTES} bytes"
        )));
    }
    Ok(())
}

/// FT.ALIASADD alias index
pub(super) fn ft_aliasadd(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    must_be_known(site.state)?;
    target(site.definitions, site.db, args)?;
    change(site, &args[2], answer, |definitions, db, _| match definitions.find(db, &args[1]) {
        None => alias(definitions, db, args),
        Some(schema) if schema.name == args[1] => {
            Err(CmdError::new("SEARCH_ALIAS_CONFLICT Alias conflicts with an existing index name"))
        }
        Some(_) => Err(CmdError::new("SEARCH_INDEX_EXISTS Alias already exists")),
    })
}

/// FT.ALIASUPDATE alias index
pub(super) fn ft_aliasupdate(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    change(site, &args[2], answer, |definitions, db, _| match definitions.index(db, &args[1]) {
        None => alias(definitions, db, args),
        Some(_) => Err(NO_ALIAS),
    })
}

fn alias(definitions: &Definitions, db: usize, args: Args) -> Result<Settings, CmdError> {
    check_length(args.iter())?;
    made(definitions, Definition::Alias { db, name: args[1].to_vec(), index: target(definitions, db, args)? })
}

/// The name of the index to which a request gives an alias.
fn target(definitions: &Definitions, db: usize, args: Args) -> Result<Vec<u8>, CmdError> {
    let unknown = CmdError::new("SEARCH_INDEX_NOT_FOUND Unknown index name (or name is an alias itself)");
    definitions.index(db, &args[2]).map(|schema| schema.name.clone()).ok_or(unknown)
}

/// FT.ALIASDEL alias
pub(super) fn ft_aliasdel(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    must_be_known(site.state)?;
    share::schema(site, &args[1]).map_err(|_| CmdError::new("Alias does not exist"))?;
    change(site, &args[1], answer, |definitions, db, _| {
        let index = definitions.alias(db, &args[1]).ok_or(NO_ALIAS)?.name.clone();
        Ok(vec![Definition::Alias { db, name: args[1].to_vec(), index }.removed()])
    })
}

/// Makes the change that `decide` returns for the index or alias `name`, if all nodes know that by their `answer`.
fn change(
    site: &mut Site,
    name: &[u8],
    answer: &[u8],
    decide: impl FnOnce(&Definitions, usize, &Schema) -> Result<Settings, CmdError>,
) -> Result<Round, CmdError> {
    let schema = share::schema(site, name)?;
    match share::found::<()>(&schema, answer)? {
        Some(_) => decide(site.definitions, site.db, &schema).map(Round::Change),
        None => Ok(Round::Again),
    }
}

/// FT.DROPINDEX index [DD]
pub(super) fn ft_dropindex(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    drop_index(site, args, answer, has_option(args, "dd")?)
}

/// FT.DROP index [KEEPDOCS]
pub(super) fn ft_drop(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    drop_index(site, args, answer, !has_option(args, "keepdocs")?)
}

fn has_option(args: Args, option: &str) -> Result<bool, CmdError> {
    match args.len() {
        2 => Ok(false),
        // Older clients send an empty word in its place.
        3 if args[2].is_empty() || is(&args[2], option) => Ok(!args[2].is_empty()),
        _ if confirmed(args).is_some() => Ok(false),
        _ => Err(CmdError::new("SEARCH_ARG_UNRECOGNIZED Unknown argument")),
    }
}

/// The fingerprint in the second round of a drop.
fn confirmed(args: Args) -> Option<u64> {
    let fingerprint = args.get(3).filter(|_| args.len() == 4 && is(&args[2], CONFIRMED))?;
    fingerprint.try_into().ok().map(u64::from_le_bytes)
}

/// The keys go in a round of their own, as a node with older definitions would delete the wrong ones. The index goes last, so
/// a request that fails midway can be repeated.
fn drop_index(site: &mut Site, args: Args, answer: &[u8], with_keys: bool) -> Result<Round, CmdError> {
    let fingerprint = share::schema(site, &args[1])?.fingerprint;
    match confirmed(args) {
        None if with_keys => {
            return Ok(Round::Next(
                [&args[0], &args[1], CONFIRMED.as_bytes(), &fingerprint.to_le_bytes()].into_iter().collect(),
            ));
        }
        Some(other) if other != fingerprint => {
            return Err(CmdError::new("ERR the index has changed while its keys were deleted"));
        }
        _ => {}
    }
    change(site, &args[1], answer, |definitions, db, schema| {
        Ok(definitions.of_index(db, &schema.name).map(Definition::removed).collect())
    })
}

/// A node's part in a drop.
pub(super) fn remove_documents(request: &Request) -> Result<Box<dyn Walk>, CmdError> {
    let Some(fingerprint) = confirmed(request.args) else { return check(request) };
    share::begin(request, &request.args[1], |schema| {
        Ok((schema.fingerprint == fingerprint).then_some(Removal(None)))
    })
}

/// Removes the documents of an index.
struct Removal(Option<Pass>);

/// How far it has come in a partition.
enum Pass {
    Index(Cursor),
    /// Where the index lacks any document, the keys are scanned, which needs no memory.
    Keys(u64),
}

impl Removal {
    /// Adds the next documents to those `found`, or turns to the keys.
    fn ask_index(&mut self, place: &mut Place, found: &mut Vec<Box<[u8]>>, budget: &mut Budget) {
        let (due_ms, pass) = (place.keys.due_ms, self.0.take());
        let next = place.look(budget, |db, index, updated, budget| {
            if updated.is_err() || index.is_some_and(|index| index.left_out.len() > 0) {
                return Some(Pass::Keys(0));
            }
            // Writes that were indexed just now may have used up the `budget`.
            let (index, own) = (index?, &mut Budget::slice());
            let mut cursor = match pass {
                Some(Pass::Index(cursor)) if cursor.fits(index) => cursor,
                _ => Cursor::new(index, &Filter::ALL, own),
            };
            while !cursor.is_done() && !own.is_spent() {
                if let Some((_, document)) = cursor.try_next(index, &Filter::ALL, due_ms, own) {
                    found.push(document.key.clone());
                    own.spend(
                        REMOVAL_NS
                            + db.find(document.h, &document.key).map_or(0, |entry| entry.weight() * BYTE_NS),
                    );
                }
            }
            budget.spend(own.spent_ns());
            (!cursor.is_done()).then_some(Pass::Index(cursor))
        });
        self.0 = next.flatten();
    }

    /// Adds the next documents from `cursor` on to those `found`.
    fn scan_keys(&mut self, cursor: u64, place: &mut Place, found: &mut Vec<Box<[u8]>>, budget: &mut Budget) {
        let (db, due_ms, schema, mut next) = (place.keys.db, place.keys.due_ms, place.schema, 0);
        place.keys.visit(place.partition, |partition| {
            next = partition.dbs[db].scan_until(cursor, |entry| {
                budget.spend(LOOK_NS + schema.prefixes.len());
                if schema.prefixes.iter().any(|prefix| entry.key().starts_with(prefix))
                    && entry.removable_at().is_none_or(|at_ms| at_ms > due_ms)
                    && Content::of(schema, entry, due_ms)
                        .is_some_and(|content| !content.is_misfit(schema, budget))
                {
                    found.push(entry.key().into());
                    budget.spend(REMOVAL_NS + entry.weight() * BYTE_NS);
                }
                budget.is_spent()
            });
        });
        self.0 = (next != 0).then_some(Pass::Keys(next));
    }
}

impl Work for Removal {
    type Found = ();

    fn step(&mut self, place: &mut Place, budget: &mut Budget) -> Result<bool, CmdError> {
        let mut found = Vec::new();
        match self.0 {
            Some(Pass::Keys(cursor)) => self.scan_keys(cursor, place, &mut found, budget),
            _ => self.ask_index(place, &mut found, budget),
        }
        for key in found.iter().filter(|key| place.filter.allows(key)) {
            if place.keys.discard(key, true) {
                place.keys.modified(notify::GENERIC, "del", key);
                place.keys.note_delete(key, true);
            }
        }
        Ok(self.0.is_none())
    }

    fn take(&mut self) {
        self.0 = None;
    }
}
