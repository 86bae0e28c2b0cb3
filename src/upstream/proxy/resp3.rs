//! Turns the replies of a server without HELLO into RESP3. A reply that is in RESP3 already stays as it is, as a pool may have
//! servers of both kinds.

use super::redis::{elements, frames, string};
use crate::engine::place::upstream::Form;
use crate::engine::table::shape::ReplyShape;
use shoal_protocol::resp::{Args, Output};

/// Writes the `reply` to a request.
pub(super) fn write(out: &mut Output, form: &Form, args: Args, reply: &[u8]) {
    if let Form::Transaction(_, queue, _) = form
        && let Some(replies) = array(reply).filter(|replies| replies.len() == queue.len())
    {
        out.array(replies.len());
        for ((row, args), reply) in queue.iter().zip(replies) {
            convert(out, row.command.shape, args.as_args(), reply);
        }
    } else {
        convert(out, form.row().map_or(&ReplyShape::Same, |row| row.command.shape), args, reply);
    }
}

fn array(value: &[u8]) -> Option<Vec<&[u8]>> {
    let is_array = matches!(value, [b'*', b'0'..=b'9', ..]);
    Some(is_array.then(|| elements(value))?.ok()?.collect())
}

fn convert(out: &mut Output, shape: &ReplyShape, args: Args, value: &[u8]) {
    let is_flat =
        |items: &[&[u8]]| items.len().is_multiple_of(2) && items.iter().step_by(2).all(|it| it[0] != b'*');
    match (shape, array(value)) {
        (ReplyShape::If(applies, then, other), _) => {
            convert(out, if applies(args) { then } else { other }, args, value)
        }
        (ReplyShape::Double, _) if let Ok(Some(digits)) = string(value) => out.double_text(digits),
        (ReplyShape::Bool, _) if let [b':', digit, b'\r', b'\n'] = value => out.bool(*digit != b'0'),
        (ReplyShape::Set, Some(items)) => {
            out.set(items.len());
            items.iter().for_each(|item| out.raw(item));
        }
        (ReplyShape::Each(shape), Some(items)) => {
            out.array(items.len());
            items.iter().for_each(|item| convert(out, shape, args, item));
        }
        (ReplyShape::Tuple(shapes), Some(items)) => {
            out.array(items.len());
            for (at, item) in items.iter().enumerate() {
                convert(out, shapes.get(at).unwrap_or(&ReplyShape::Same), args, item);
            }
        }
        (ReplyShape::Pairs(shape), Some(items)) if is_flat(&items) => {
            out.array(items.len() / 2);
            for pair in items.chunks(2) {
                out.array(2);
                out.raw(pair[0]);
                convert(out, shape, args, pair[1]);
            }
        }
        (ReplyShape::Map(fields), Some(items)) if is_flat(&items) => {
            out.map(items.len() / 2);
            for pair in items.chunks(2) {
                let field =
                    fields.iter().find(|(name, _)| string(pair[0]).ok() == Some(Some(name.as_bytes())));
                out.raw(pair[0]);
                convert(out, field.map_or(&ReplyShape::Same, |(_, shape)| shape), args, pair[1]);
            }
        }
        (ReplyShape::MapOfPairs, Some(items)) => {
            let pairs: Vec<_> = items.into_iter().filter_map(array).filter(|pair| pair.len() == 2).collect();
            out.map(pairs.len());
            pairs.iter().flatten().for_each(|item| convert_nulls(out, item));
        }
        _ => convert_nulls(out, value),
    }
}

/// This does not recurse, as a script may nest arrays to any depth.
fn convert_nulls(out: &mut Output, mut rest: &[u8]) {
    while let Some(end) = memchr::memchr(b'\n', rest) {
        let piece = if rest[0] == b'*' { &rest[..=end] } else { frames(rest).next().unwrap_or(rest) };
        if matches!(piece, b"$-1\r\n" | b"*-1\r\n") {
            out.null()
        } else {
            out.raw(piece)
        }
        rest = &rest[piece.len()..];
    }
}
