//! The commands that change numbers, booleans and strings.

use super::matches::Change;
use super::{EXPECTED_STRING, READS_AND_WRITES, check_parsing, growing, operand, reply, writing};
use crate::engine::error::CmdError;
use crate::engine::table::command::{Command, Cx};
use crate::store::types::json::{Json, Kind, Number, Style};
use shoal_protocol::resp::{Args, Proto};

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    writing("json.numincrby", 4, json_numincrby).inspect(&READS_AND_WRITES).doc(
        "1.0.0",
        "key path number",
        "Adds to the numbers at a path.",
    ),
    writing("json.nummultby", 4, json_nummultby).inspect(&READS_AND_WRITES).doc(
        "1.0.0",
        "key path number",
        "Multiplies the numbers at a path.",
    ),
    writing("json.numpowby", 4, json_numpowby).inspect(&READS_AND_WRITES).doc(
        "1.0.0",
        "key path number",
        "Raises the numbers at a path to a power.",
    ),
    growing("json.strappend", -3, json_strappend).doc(
        "1.0.0",
        "key [path] value",
        "Appends to the strings at a path.",
    ),
    writing("json.toggle", 3, json_toggle).inspect(&READS_AND_WRITES).doc(
        "2.0.0",
        "key path",
        "Negates the booleans at a path.",
    ),
];

/// JSON.NUMINCRBY key path number
fn json_numincrby(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    calculate(cx, args, i64::checked_add, |a, b| a + b)
}

/// JSON.NUMMULTBY key path number
fn json_nummultby(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    calculate(cx, args, i64::checked_mul, |a, b| a * b)
}

/// JSON.NUMPOWBY key path number
fn json_numpowby(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    calculate(cx, args, |base, exponent| base.checked_pow(exponent.try_into().ok()?), f64::powf)
}

fn calculate(
    cx: &mut Cx,
    args: Args,
    on_integers: fn(i64, i64) -> Option<i64>,
    on_floats: fn(f64, f64) -> f64,
) -> Result<(), CmdError> {
    check_parsing(cx.keys, args.from(3))?;
    // A bad operand is an error only if there is a number to apply it to.
    let operand =
        operand(&args[3]).and_then(|json| json.root().as_number().ok_or(CmdError::new("bad input number")));
    let change = Change::new(cx.keys, &args[1], &args[2], &[Kind::Integer, Kind::Float])?;
    let results = change.apply(cx, |old| {
        let new = match (old.as_number().expect("only numbers are changed"), operand.clone()?) {
            (Number::Int(a), Number::Int(b)) => {
                Number::Int(on_integers(a, b).ok_or(CmdError::new("ERR numeric overflow"))?)
            }
            (a, b) => match on_floats(a.to_f64(), b.to_f64()) {
                float if float.is_finite() => Number::Float(float),
                _ => return Err(CmdError::new("ERR result is not a number")),
            },
        };
        Ok((Some(Json::number(new)), new))
    })?;
    if cx.out.proto == Proto::Resp3 {
        reply::each(cx.out, results.each.into_iter(), reply::number)
    } else if results.is_legacy {
        let none = CmdError::new("ERR Path does not exist or does not contains a number");
        results.reply(cx.out, none, |out, number| {
            reply::text(out, Json::number(number).root(), &Style::default())
        })
    } else {
        let items = results.each.into_iter().map(|number| (None, number));
        let write = |number: Option<Number>, text: &mut Vec<u8>| {
            number.map(Json::number).unwrap_or_default().write(text)
        };
        reply::bulk(cx.out, 8 * items.len(), |text| {
            Style::default().write_items(Kind::Array, items, 0, text, write)
        })
    }
}

/// JSON.TOGGLE key path
fn json_toggle(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let results = Change::new(cx.keys, &args[1], &args[2], &[Kind::Boolean])?.apply(cx, |old| {
        let new = old.as_bool() == Some(false);
        Ok((Some(Json::boolean(new)), new))
    })?;
    let is_legacy = results.is_legacy;
    results.reply(cx.out, CmdError::new("ERR Path does not exist or not a bool"), |out, new| {
        if is_legacy {
            reply::text(out, Json::boolean(new).root(), &Style::default())
        } else {
            reply::count(out, new.into())
        }
    })
}

/// JSON.STRAPPEND key [path] value
fn json_strappend(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (path, text) = args.get(3).map_or((&b"."[..], &args[2]), |text| (&args[2], text));
    check_parsing(cx.keys, args.from(2))?;
    let mut change = Change::new(cx.keys, &args[1], path, &[Kind::String])?;
    // A bad operand is an error only if there is a string to append it to.
    let has_strings = change.targets.all.iter().any(|target| target.kind == Kind::String);
    let value = if has_strings { operand(text)? } else { Json::string("") };
    let suffix = value.root().as_str().ok_or(EXPECTED_STRING)?;
    change.targets.admit(&mut change.room, std::slice::from_ref(&value), Some(Kind::String))?;
    let lengths =
        change.apply(cx, |string| Ok((Some(string.with_suffix(&suffix)), string.len() + suffix.len())))?;
    lengths.reply(cx.out, CmdError::new("ERR Path does not exist or not a string"), reply::count)
}
