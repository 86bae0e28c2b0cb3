//! FT.CURSOR, and the first reply of an aggregation with a cursor. `state/cursors.rs` keeps the rows.
//!
//! The first round checks the user's right to the index. Behind a load balancer, the client's node may not be the one that has
//! the cursor. It then asks the others in a second round.

use super::Page;
use crate::command::search::property::Named;
use crate::command::search::share::{self, Place, Work};
use crate::engine::error::CmdError;
use crate::engine::parse::is;
use crate::engine::place::rounds::{Round, Site};
use crate::engine::run::walk::{self, Request, Walk};
use crate::engine::table::command::Cx;
use crate::state::cursors::{Action, Batch, IndexId, Paging, Rows};
use crate::store::budget::Budget;
use crate::store::index::schema::Schema;
use crate::store::index::words::{Words, keyword, number, shown, unsupported};
use shoal_protocol::resp::{Args, Output};

/// The option of the second round, by which a node recognises a request that is sent again.
const TOKEN: &str = "_TOKEN";

const CROWDED: CmdError = CmdError::new(
    "OOM the open cursors would take more memory than they may: load fewer fields, or read or delete the other cursors",
);
const UNREADABLE: CmdError =
    CmdError::new("ERR the node that has the cursor has sent a row that this one cannot read");
const NESTED: CmdError = CmdError::new(
    "ERR FT.CURSOR is not allowed in a transaction or script of a cluster, which may run twice",
);

/// The index to which a cursor belongs. A later one with the same name but other prefixes may be another user's.
pub(super) fn index_id(db: usize, schema: &Schema) -> IndexId {
    let encoded = postcard::to_vec(&(&schema.name, &schema.prefixes)).expect("plain data");
    (db, xxhash_rust::xxh3::xxh3_64(&encoded))
}

/// Replies with the first of the `rows`, and keeps the others.
pub(super) fn open(
    site: &mut Site,
    index: IndexId,
    mut rows: Rows,
    paging: Paging,
    total: usize,
    is_partial: bool,
) -> Result<(), CmdError> {
    let batch = rows.take(paging.rows);
    let id = if batch.has_more { site.state.cursors.open(index, rows, paging).ok_or(CROWDED)? } else { 0 };
    write(site.out, &batch, id, total, is_partial)
}

fn write(out: &mut Output, batch: &Batch, id: u64, total: usize, is_partial: bool) -> Result<(), CmdError> {
    let mut page = Page::new(out.proto);
    let mut rest = &*batch.rows;
    while !rest.is_empty() {
        let (fields, after) = postcard::take_from_bytes::<Vec<Named>>(rest).map_err(|_| UNREADABLE)?;
        page.add(&fields);
        rest = after;
    }
    out.array(2);
    let total = total.max(page.rows);
    page.write(out, total, is_partial);
    out.int(if batch.has_more { id as i64 } else { 0 });
    Ok(())
}

struct Call {
    id: u64,
    action: Action,
    token: Option<u64>,
}

fn parse(args: Args) -> Result<Call, String> {
    let action = match &*keyword(&args[1]) {
        "READ" => Action::Read(None),
        "DEL" => Action::Delete,
        other => {
            return Err(unsupported(&format!("FT.CURSOR {other}"), "other subcommands than READ and DEL"));
        }
    };
    let mut call = Call { id: number(&args[3]).ok_or("Bad cursor ID")?, action, token: None };
    let all = Vec::from_iter(args.from(4));
    let mut words = Words(&all);
    while let Some(word) = words.next() {
        match &mut call.action {
            Action::Read(rows) if is(word, "count") => {
                *rows = Some(words.number("COUNT")?).filter(|rows| *rows > 0)
            }
            _ if word == TOKEN.as_bytes() => call.token = Some(words.number(TOKEN)?),
            _ => return Err(format!("SEARCH_ARG_UNRECOGNIZED Unknown argument `{}`", shown(word))),
        }
    }
    Ok(call)
}

/// What a node has of the cursor.
struct Answer(Option<Batch>);

impl Work for Answer {
    type Found = Option<Batch>;

    fn step(&mut self, _: &mut Place, _: &mut Budget) -> Result<bool, CmdError> {
        Ok(true)
    }

    fn take(&mut self) -> Option<Batch> {
        // A walk that begins again needs it once more.
        self.0.clone()
    }
}

/// A node's half.
pub(in crate::command::search) fn answer(request: &Request) -> Result<Box<dyn Walk>, CmdError> {
    let Call { id, action, token } = parse(request.args).map_err(CmdError::with)?;
    share::begin(request, &request.args[2], |schema| {
        let index = index_id(request.db, schema);
        Ok(Some(Answer(token.and_then(|_| request.state.cursors.act(&index, id, action, token)))))
    })
}

/// FT.CURSOR READ index id [COUNT rows] | DEL index id
pub(in crate::command::search) fn ft_cursor(
    site: &mut Site,
    args: Args,
    answer: &[u8],
) -> Result<Round, CmdError> {
    let Call { id, action, token } = parse(args).map_err(CmdError::with)?;
    let schema = share::schema(site, &args[2])?;
    let batch = match (share::found::<Option<Batch>>(&schema, answer)?, token) {
        (None, None) => return Ok(Round::Again),
        (Some(_), None) => site.state.cursors.act(&index_id(site.db, &schema), id, action, None),
        (Some(all), Some(_)) => all.into_iter().flatten().next(),
        // To begin again with another token would skip rows.
        (None, Some(_)) => {
            return Err(CmdError::new(
                "ERR the index has changed while its cursor was read: run the aggregation again",
            ));
        }
    };
    match (batch, action) {
        (Some(batch), Action::Read(_)) => write(site.out, &batch, id, 0, false)?,
        (Some(_), Action::Delete) => site.out.ok(),
        (None, _) if token.is_none() && site.state.cluster.is_on() => {
            let token = fastrand::u64(..).to_string();
            return Ok(Round::Next(args.iter().chain([TOKEN.as_bytes(), token.as_bytes()]).collect()));
        }
        (None, Action::Read(_)) => return Err(CmdError::with(format!("Cursor not found, id: {id}"))),
        (None, Action::Delete) => return Err(CmdError::new("Cursor does not exist")),
    }
    Ok(Round::Last)
}

/// FT.CURSOR in a transaction or script.
pub(in crate::command::search) fn at_once(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    // A faulty request gets the same error as on a single node.
    let is_valid = parse(args).is_ok() && cx.state.search.now().find(cx.keys.db, &args[2]).is_some();
    if is_valid && cx.state.cluster.is_on() { Err(NESTED) } else { walk::at_once(cx, args) }
}
