//! The commands that change and search arrays.

use super::inspect::Query;
use super::matches::Change;
use super::reply::{self, Format};
use super::{
    NO_ARRAY, NO_PATH, READS_AND_WRITES, check_parsing, growing, operand, path_at, reading, value, writing,
};
use crate::engine::error::{self, CmdError};
use crate::engine::parse::is;
use crate::engine::reply::Delivery;
use crate::engine::table::command::{Command, Cx};
use crate::store::types::json::{Json, Kind, Path, Style};
use crate::store::types::string_range;
use crate::text::number::parse_i64;
use shoal_protocol::resp::{Args, Proto};

const ARRAYS: &[Kind] = &[Kind::Array];

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    growing("json.arrappend", -3, json_arrappend).doc(
        "1.0.0",
        "key path value [value ...]",
        "Appends values to the arrays at a path.",
    ),
    reading("json.arrindex", -4, json_arrindex).doc(
        "1.0.0",
        "key path value [start [stop]]",
        "Returns the first index of a value in the arrays at a path.",
    ),
    growing("json.arrinsert", -5, json_arrinsert).doc(
        "1.0.0",
        "key path index value [value ...]",
        "Inserts values into the arrays at a path.",
    ),
    writing("json.arrpop", -2, json_arrpop).inspect(&READS_AND_WRITES).doc(
        "1.0.0",
        "key [FORMAT format] [path [index]]",
        "Removes and returns an element of the arrays at a path.",
    ),
    writing("json.arrtrim", 5, json_arrtrim).doc(
        "1.0.0",
        "key path start stop",
        "Keeps only a range of the arrays at a path.",
    ),
];

fn integer(arg: &[u8]) -> Result<i64, CmdError> {
    parse_i64(arg).ok_or(CmdError::new("Couldn't parse as integer"))
}

fn from_start(index: i64, len: usize) -> i64 {
    if index < 0 { index + len as i64 } else { index }
}

/// The position of the element that is nearest to `index`.
fn nearest(index: i64, len: usize) -> usize {
    from_start(index, len).min(len as i64 - 1).max(0) as usize
}

fn values(cx: &Cx, args: Args) -> Result<Vec<Json>, CmdError> {
    check_parsing(cx.keys, args)?;
    args.iter().map(|arg| value(arg, None)).collect()
}

/// JSON.ARRAPPEND key path value [value ...]
fn json_arrappend(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() < 4 {
        return Err(error::wrong_arity(cx.command.name));
    }
    let values = values(cx, args.from(3))?;
    let change = Change::new(cx.keys, &args[1], &args[2], ARRAYS)?;
    insert(cx, change, None, &values)
}

/// JSON.ARRINSERT key path index value [value ...]
fn json_arrinsert(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (index, values) = (integer(&args[3])?, values(cx, args.from(4))?);
    let change = Change::new(cx.keys, &args[1], &args[2], ARRAYS)?.sorted();
    insert(cx, change, Some(index), &values)
}

fn insert(cx: &mut Cx, mut change: Change, index: Option<i64>, values: &[Json]) -> Result<(), CmdError> {
    change.targets.admit(&mut change.room, values, Some(Kind::Array))?;
    let lengths = change.apply(cx, |array| {
        let len = array.len();
        match index.map_or(Ok(len), |index| usize::try_from(from_start(index, len))) {
            Ok(position) if position <= len => {
                Ok((Some(array.with_elements(position, values)), len + values.len()))
            }
            _ => Err(CmdError::new("ERR index out of bounds")),
        }
    })?;
    lengths.reply(cx.out, NO_ARRAY, reply::count)
}

/// JSON.ARRTRIM key path start stop
fn json_arrtrim(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (start, stop) = (integer(&args[3])?, integer(&args[4])?);
    let lengths = Change::new(cx.keys, &args[1], &args[2], ARRAYS)?.sorted().apply(cx, |array| {
        let kept = string_range(array.len(), start, stop);
        Ok((Some(array.trimmed(kept.clone())), kept.len()))
    })?;
    lengths.reply(cx.out, NO_ARRAY, reply::count)
}

/// JSON.ARRPOP key [FORMAT format] [path [index]]
fn json_arrpop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let has_format = args.len() > 3 && is(&args[2], "format");
    let format = if has_format { Format::parse(&args[3], b"STRINGS")? } else { Format::Text };
    let rest = args.from(if has_format { 4 } else { 2 });
    // Redis takes an invalid index for the last.
    let (key, path, index) = (&args[1], path_at(rest, 0), rest.get(1).and_then(parse_i64).unwrap_or(-1));
    if has_format && cx.out.proto == Proto::Resp2 && !cx.keys.is_importing() {
        return Err(reply::FORMAT_NEEDS_RESP3);
    } else if format != Format::Text && Path::is_legacy_text(path) {
        return Err(CmdError::new("Legacy paths are supported only with FORMAT STRINGS"));
    }
    let (delivery, written, mut bytes) = (Delivery::of(cx), cx.out.len(), 0);
    let popped = Change::new(cx.keys, key, path, ARRAYS)?.sorted().apply(cx, |array| {
        let position = nearest(index, array.len());
        let element = array.item(position).map(|item| item.value.to_json());
        bytes += element.as_ref().map_or(0, |it| it.root().text_len());
        delivery.check_behind(written, bytes)?;
        Ok((element.is_some().then(|| array.without([position])), element))
    })?;
    if has_format {
        // Replicas and followers run commands in RESP2. The dot keeps a member named `format` from being the option.
        let (path, index) =
            ([if is(path, "format") { &b"."[..] } else { b"" }, path].concat(), index.to_string());
        cx.keys.replay_as([b"JSON.ARRPOP", key, &path, index.as_bytes()].into_iter(), key);
    }
    popped.reply(cx.out, NO_ARRAY, |out, element| match element {
        Some(element) => format.write(out, element.root(), &Style::default()),
        None => reply::null(out),
    })
}

/// JSON.ARRINDEX key path value [start [stop]]
fn json_arrindex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (start, stop) = (args.get(4).map_or(Ok(0), integer)?, args.get(5).map_or(Ok(0), integer)?);
    if args.len() > 6 {
        return Err(error::wrong_arity(cx.command.name));
    }
    check_parsing(cx.keys, args.from(3))?;
    let wanted = operand(&args[3])?;
    let query = Query {
        only: Some((Kind::Array, CmdError::new("WRONGTYPE wrong type of path value - expected array"))),
        no_key: Some(NO_PATH),
        legacy_no_key: Some(NO_PATH),
        legacy_no_match: Some(NO_PATH),
    };
    query.run(cx, args, |out, array, budget| {
        budget.spend(array.text_len().min(array.len().saturating_mul(wanted.text_len())) / 2)?;
        let first = nearest(start, array.len());
        let end = if stop == 0 { i64::MAX } else { from_start(stop, array.len()) };
        let found = (first as i64..end)
            .zip(array.items_from(first))
            .find(|(_, item)| item.value.equals(wanted.root()));
        out.int(found.map_or(-1, |(index, _)| index));
        Ok(())
    })
}
