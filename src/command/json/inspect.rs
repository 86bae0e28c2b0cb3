//! The commands that describe values: their types, lengths, names and sizes.
//!
//! Each has its own replies for a missing key, a missing path and a wrong type, as in Redis.

use super::get::lenient_path;
use super::matches::select;
use super::reply::{self, Format};
use super::{EXPECTED_STRING, NO_ARRAY, NO_KEY, NO_PATH, path_at, read, reading};
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::{Command, Cx};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::store::types::json::{Budget, Json, Kind, Node, Path, Style};
use shoal_protocol::resp::{Args, Output, Proto};

const NO_OBJECT: CmdError = CmdError::new("ERR Path does not exist or not an object");
const EXPECTED_OBJECT: CmdError = CmdError::new("WRONGTYPE wrong type of path value - expected object");

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    reading("json.arrlen", -2, json_arrlen).doc(
        "1.0.0",
        "key [path]",
        "Returns the lengths of the arrays at a path.",
    ),
    reading("json.debug", -2, |cx, _| Err(error::wrong_arity(cx.command.name)))
        .keys(&[])
        .subcommands(DEBUG)
        .doc("1.0.0", "", "A container for commands that inspect documents."),
    reading("json.objkeys", -2, json_objkeys).doc(
        "1.0.0",
        "key [path]",
        "Returns the names in the objects at a path.",
    ),
    reading("json.objlen", -2, json_objlen).doc(
        "1.0.0",
        "key [path]",
        "Returns the sizes of the objects at a path.",
    ),
    reading("json.resp", -2, json_resp).doc(
        "1.0.0",
        "key [path]",
        "Returns the values at a path as nested replies.",
    ),
    reading("json.strlen", -2, json_strlen).doc(
        "1.0.0",
        "key [path]",
        "Returns the lengths of the strings at a path.",
    ),
    reading("json.type", -2, json_type).doc(
        "1.0.0",
        "key [path]",
        "Returns the types of the values at a path.",
    ),
];

const DEBUG: &[Command] = &[
    reading("json.debug|help", -2, debug_help).keys(&[]).doc("1.0.0", "", "Lists the subcommands."),
    reading("json.debug|memory", -3, debug_memory).fact(Fact::Introspects).keys(spec::SUB_READ_META).doc(
        "1.0.0",
        "key [path]",
        "Returns the bytes of memory that the values at a path take.",
    ),
];

/// How a command that reads `key [path]` replies if it finds nothing. `None` stands for null.
pub(super) struct Query {
    /// The only type that it takes, and the error if a legacy path leads to another.
    pub(crate) only: Option<(Kind, CmdError)>,
    pub(crate) no_key: Option<CmdError>,
    pub(crate) legacy_no_key: Option<CmdError>,
    pub(crate) legacy_no_match: Option<CmdError>,
}

impl Query {
    const LENIENT: Query = Query { only: None, no_key: None, legacy_no_key: None, legacy_no_match: None };
    const USUAL: Query =
        Query { only: None, no_key: Some(NO_KEY), legacy_no_key: None, legacy_no_match: Some(NO_PATH) };

    /// Has `write` reply for each match.
    pub(crate) fn run(
        self,
        cx: &mut Cx,
        args: Args,
        write: impl Fn(&mut Output, Node, &mut Budget) -> Result<(), CmdError>,
    ) -> Result<(), CmdError> {
        let text = path_at(args, 2);
        let Some(document) = read(cx.keys, &args[1])? else {
            return if Path::is_legacy_text(text) { self.legacy_no_key } else { self.no_key }
                .map_or_else(|| reply::null(cx.out), Err);
        };
        self.run_on(document, text, cx.out, write)
    }

    /// Has `write` reply for each match in `document` of the path with this `text`.
    fn run_on(
        self,
        document: &Json,
        text: &[u8],
        out: &mut Output,
        write: impl Fn(&mut Output, Node, &mut Budget) -> Result<(), CmdError>,
    ) -> Result<(), CmdError> {
        let is_legacy = Path::is_legacy_text(text);
        let budget = &mut Budget::of(document);
        let path = if is_legacy && self.legacy_no_match.is_none() {
            lenient_path(text, budget)?
        } else {
            Some(Path::parse(text)?)
        };
        let Some(path) = path else { return reply::null(out) };
        let nodes = select(document, &path, is_legacy, budget)?;
        if !is_legacy {
            let fits = |node: &Node| self.only.as_ref().is_none_or(|(kind, _)| node.kind() == *kind);
            let fitting = nodes.into_iter().map(|node| Some(node).filter(fits));
            return reply::each(out, fitting, |out, node| write(out, node, budget));
        }
        match (nodes.first(), self.only) {
            (None, _) => self.legacy_no_match.map_or_else(|| reply::null(out), Err),
            (Some(node), Some((kind, error))) if node.kind() != kind => Err(error),
            (Some(node), _) => write(out, *node, budget),
        }
    }
}

fn length(out: &mut Output, node: Node, _: &mut Budget) -> Result<(), CmdError> {
    reply::count(out, node.len())
}

/// JSON.ARRLEN key [path]
fn json_arrlen(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    Query { only: Some((Kind::Array, NO_ARRAY)), ..Query::USUAL }.run(cx, args, length)
}

/// JSON.STRLEN key [path]
fn json_strlen(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    Query { only: Some((Kind::String, EXPECTED_STRING)), ..Query::USUAL }.run(cx, args, length)
}

/// JSON.OBJLEN key [path]
fn json_objlen(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    Query { only: Some((Kind::Object, EXPECTED_OBJECT)), no_key: Some(NO_OBJECT), ..Query::LENIENT }
        .run(cx, args, length)
}

/// JSON.OBJKEYS key [path]
fn json_objkeys(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let query = Query { only: Some((Kind::Object, NO_OBJECT)), legacy_no_match: None, ..Query::USUAL };
    query.run(cx, args, |out, object, budget| {
        budget.spend(object.len())?;
        out.array(object.len());
        object.items().for_each(|item| out.bulk(&item.name_bytes()));
        Ok(())
    })
}

/// JSON.TYPE key [path]
fn json_type(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if cx.out.proto == Proto::Resp3 {
        cx.out.array(1);
    }
    Query::LENIENT.run(cx, args, |out, node, _| {
        out.bulk(match node.kind() {
            Kind::Null => b"null",
            Kind::Boolean => b"boolean",
            Kind::Integer => b"integer",
            Kind::Float => b"number",
            Kind::String => b"string",
            Kind::Array => b"array",
            Kind::Object => b"object",
        });
        Ok(())
    })
}

/// JSON.RESP key [path]
fn json_resp(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    Query { no_key: None, ..Query::USUAL }.run(cx, args, |out, node, budget| {
        budget.spend(node.text_len() / 4)?;
        Format::Bracketed.write(out, node, &Style::default())
    })
}

/// JSON.DEBUG MEMORY key [path]
fn debug_memory(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let text = path_at(args, 3);
    match read(cx.keys, &args[2])? {
        Some(document) => {
            Query::USUAL.run_on(document, text, cx.out, |out, node, _| reply::count(out, node.weight()))?
        }
        None if Path::is_legacy_text(text) => cx.out.int(0),
        None => cx.out.array(0),
    }
    Ok(())
}

/// JSON.DEBUG HELP
fn debug_help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.array(2);
    cx.out.bulk(b"MEMORY <key> [path] - reports memory usage");
    cx.out.bulk(b"HELP                - this message");
    Ok(())
}
