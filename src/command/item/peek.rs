//! ITEM.PEEK: describes a key of any type, for the dashboard's key browser.
//!
//! Its reply has a bounded size, however large the value is. Invariant: it counts no hit or miss, renews no lifetime or idle
//! time, takes no turn to refill a stale value, and fetches nothing from upstream.

use crate::command::bloom;
use crate::command::tag::SINCE;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::text;
use crate::engine::parse::is;
use crate::engine::table::command::{Command, Cx, Group, command, flag, flags};
use crate::engine::table::facts::{Fact, InProxy};
use crate::engine::table::spec;
use crate::store::entry::{Entry, ValueRef};
use crate::store::types::json::TextWriter;
use crate::store::types::listpack::Element;
use crate::store::types::stream::StreamId;
use crate::store::value::Object;
use crate::text::number::format_f64;
use shoal_protocol::resp::{Args, Output};

/// The most rows of a value, and the most tags.
const MAX_ROWS: usize = 100;
/// A longer string is cut off.
const MAX_STRING_BYTES: usize = 8 * 1024;
/// So is a longer element of any other type.
pub(crate) const MAX_ELEMENT_BYTES: usize = 1024;

/// The commands of this family. It is not in `@read`, as it tells who holds a lock, and reads all types.
pub(crate) const COMMANDS: &[Command] = &[command("item.peek", -2, Group::Generic, item_peek)
    .fact(Fact::Peeks)
    .fact(Fact::NeedsPrimary)
    .in_proxy(InProxy::Refused("the data is at the upstream servers"))
    .flags(flags([flag::ADMIN, flag::NOSCRIPT]))
    .keys(spec::READ)
    .tips(&["nondeterministic_output"])
    .doc(SINCE, "key [WITHVALUE]", "Describes a key and the beginning of its value, without using the key.")];

/// The cells of an element: for example a field and its value.
type Row = Vec<Vec<u8>>;

/// ITEM.PEEK key [WITHVALUE]
fn item_peek(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let with_value = match args.len() {
        2 => false,
        3 if is(&args[2], "withvalue") => true,
        _ => return Err(error::SYNTAX),
    };
    // A missing key may have a lock, too.
    let (lock, now_ms) = (cx.keys.lock(&args[1]), cx.keys.now_ms);
    let (entry, out) = (cx.keys.peek(&args[1]), &mut *cx.out);
    let tags = entry.map(|entry| entry.attachment().tags).unwrap_or_default();
    let left_ms = entry.and_then(Entry::expires_at).map(|at_ms| at_ms.saturating_sub(now_ms).max(0));

    out.map(if with_value { 9 } else { 6 });
    out.bulk(b"type");
    out.bulk(entry.map_or("none", Entry::type_name).as_bytes());
    for (name, figure) in [
        ("length", entry.map_or(0, length) as i64),
        ("memory", entry.map_or(0, Entry::weight) as i64),
        ("pttl", left_ms.unwrap_or(-1)),
        ("tag-count", tags.iter().count() as i64),
    ] {
        out.bulk(name.as_bytes());
        out.int(figure);
    }
    out.bulk(b"lock");
    if let Some(lock) = lock {
        out.array(4);
        out.bulk(
            if lock.node == 0 { String::new() } else { cx.state.cluster.map().name(lock.node) }.as_bytes(),
        );
        [lock.client as i64, lock.since_ms, lock.until_ms].into_iter().for_each(|number| out.int(number));
    } else {
        out.null();
    }
    if with_value {
        out.bulk(b"tags");
        out.array(tags.iter().count().min(MAX_ROWS));
        tags.iter().take(MAX_ROWS).for_each(|tag| out.bulk(tag));
        write_value(out, entry, now_ms);
    }
    Ok(())
}

/// The bytes of a string or document, or the elements of another type.
fn length(entry: &Entry) -> usize {
    match entry.value() {
        ValueRef::Object(Object::List(list)) => list.len(),
        ValueRef::Object(Object::Hash(hash)) => hash.len(),
        ValueRef::Object(Object::Set(set)) => set.len(),
        ValueRef::Object(Object::ZSet(zset)) => zset.len(),
        ValueRef::Object(Object::Stream(stream)) => stream.len() as usize,
        ValueRef::Object(Object::Bloom(filter)) => filter.items() as usize,
        ValueRef::Object(Object::Json(document)) => document.text_len(),
        _ => text(entry).map_or(0, |mut text| text.len()),
    }
}

/// Writes the first rows of the value, and whether more follows. A string is one row.
fn write_value(out: &mut Output, entry: Option<&Entry>, now_ms: i64) {
    let (rows, has_more) = match entry.map(|entry| (entry.value(), text(entry))) {
        Some((ValueRef::Object(object), _)) => rows_of(object, now_ms),
        Some((_, Ok(mut text))) => {
            (vec![vec![cut(text.bytes(), MAX_STRING_BYTES)]], text.len() > MAX_STRING_BYTES)
        }
        _ => (Vec::new(), false),
    };
    out.bulk(b"value");
    out.array(rows.len());
    for row in rows {
        out.array(row.len());
        row.iter().for_each(|cell| out.bulk(cell));
    }
    out.bulk(b"more");
    out.int(has_more.into());
}

fn rows_of(object: &Object, now_ms: i64) -> (Vec<Row>, bool) {
    match object {
        Object::List(list) => first_rows(list.iter().map(|element| vec![cell(element)])),
        Object::Set(set) => first_rows(set.iter().map(|member| vec![cell(member)])),
        Object::ZSet(zset) => first_rows(zset.iter().map(|(member, score)| {
            let mut digits = Vec::new();
            format_f64(score, &mut digits);
            vec![cell(member), digits]
        })),
        Object::Hash(hash) => {
            // Expired fields count towards the limit, as there may be millions of them.
            let alive = hash.iter().take(MAX_ROWS).filter(|(field, _)| {
                let expiry = hash.stored_expiry(field.as_bytes(&mut itoa::Buffer::new())).flatten();
                expiry.is_none_or(|at_ms| at_ms > now_ms as u64)
            });
            (alive.map(|(field, value)| vec![cell(field), cell(value)]).collect(), hash.len() > MAX_ROWS)
        }
        Object::Bloom(filter) => {
            let figures = bloom::figures(filter).into_iter();
            first_rows(
                figures.filter_map(|(_, name, figure)| Some(vec![name.into(), figure?.to_string().into()])),
            )
        }
        Object::Json(document) => {
            let mut text = Vec::new();
            TextWriter::new(document.clone()).write(&mut text, MAX_STRING_BYTES);
            (vec![vec![cut(&text, MAX_STRING_BYTES)]], document.text_len() > MAX_STRING_BYTES)
        }
        Object::Stream(stream) => {
            first_rows(stream.range_back(StreamId::MIN, StreamId::MAX).flat_map(|entry| {
                entry
                    .pairs
                    .map(move |(field, value)| vec![entry.id.spelled().to_vec(), cell(field), cell(value)])
            }))
        }
    }
}

/// The first of `rows`, and whether there are more.
fn first_rows(mut rows: impl Iterator<Item = Row>) -> (Vec<Row>, bool) {
    (rows.by_ref().take(MAX_ROWS).collect(), rows.next().is_some())
}

fn cell(element: Element) -> Vec<u8> {
    cut(element.as_bytes(&mut itoa::Buffer::new()), MAX_ELEMENT_BYTES)
}

fn cut(bytes: &[u8], limit: usize) -> Vec<u8> {
    bytes[..bytes.len().min(limit)].to_vec()
}
