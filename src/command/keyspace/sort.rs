//! SORT and SORT_RO: sort the elements of a list, set or sorted set, optionally by the values of other keys.
//!
//! The elements and their weights are copied into one buffer, and only positions in it are sorted. Patterns
//! may refer to keys in any partition, so a request with such a pattern enters all partitions (see [`spec`]).

use crate::config::notify;
use crate::engine::admit::permission;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Keys;
use crate::engine::parse::{self, is, operand};
use crate::engine::table::command::{Command, Cx, Group, category, command, flag, flags};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::{self, spec};
use crate::memory::Growth;
use crate::store::entry::{Entry, ValueRef};
use crate::store::partial::{self, Contents, Extent, Part, Selection};
use crate::store::types::list::{End, List};
use crate::store::value::{Object, Stored};
use crate::text::number::parse_f64;
use shoal_protocol::resp::Args;
use std::ops::Range;

const COLLECTIONS: crate::engine::table::command::Categories =
    category::SET.or(category::SORTED_SET).or(category::LIST).or(category::DANGEROUS);

const SORTS: Inspect = Inspect { select: positions_used, ..Inspect::using(part_used) };

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("sort", -2, Group::Generic, sort)
        .inspect(&SORTS)
        .flags(flags([flag::WRITE, flag::DENYOOM]))
        .keys(spec::SORT)
        .categories(COLLECTIONS)
        .complexity("O(N+M*log(M))")
        .doc(
            "1.0.0",
            "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] \
             [STORE destination]",
            "Sorts the elements in a list, a set, or a sorted set, optionally storing the result.",
        ),
    command("sort_ro", -2, Group::Generic, sort)
        .inspect(&SORTS)
        .flags(flag::READONLY)
        .keys(spec::SORT_RO)
        .categories(COLLECTIONS)
        .complexity("O(N+M*log(M))")
        .doc(
            "7.0.0",
            "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]",
            "Returns the sorted elements of a list, a set, or a sorted set.",
        ),
];

/// The options of a request.
struct Options<'a> {
    descending: bool,
    alpha: bool,
    offset: i64,
    /// Number of elements; all if negative.
    count: i64,
    by: Option<Pattern<'a>>,
    /// Set by a BY pattern without `*`: the elements keep their order.
    unsorted: bool,
    gets: Vec<Pattern<'a>>,
    store: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    /// Parses the options. `reads_all`: whether the client may read keys that only patterns refer to.
    fn parse(args: Args<'a>, stores: bool, reads_all: bool) -> Result<Self, CmdError> {
        let mut options = Options {
            descending: false,
            alpha: false,
            offset: 0,
            count: -1,
            by: None,
            unsorted: false,
            gets: Vec::new(),
            store: None,
        };
        let mut at = 2;
        while at < args.len() {
            let word = &args[at];
            if is(word, "asc") {
                options.descending = false;
            } else if is(word, "desc") {
                options.descending = true;
            } else if is(word, "alpha") {
                options.alpha = true;
            } else if is(word, "limit") && at + 2 < args.len() {
                options.offset = parse::int(operand(&args, &mut at)?)?;
                options.count = parse::int(operand(&args, &mut at)?)?;
            } else if is(word, "store") && stores {
                options.store = Some(operand(&args, &mut at)?);
            } else if is(word, "by") {
                let pattern = operand(&args, &mut at)?;
                options.unsorted |= !pattern.contains(&b'*');
                if pattern.contains(&b'*') && !reads_all {
                    return Err(CmdError::new(
                        "ERR BY option of SORT denied due to insufficient ACL permissions.",
                    ));
                }
                options.by = Some(Pattern::new(pattern));
            } else if is(word, "get") {
                let pattern = operand(&args, &mut at)?;
                if !reads_all {
                    return Err(CmdError::new(
                        "ERR GET option of SORT denied due to insufficient ACL permissions.",
                    ));
                }
                options.gets.push(Pattern::new(pattern));
            } else {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        Ok(options)
    }

    /// The range of indexes that LIMIT selects from `len` elements.
    fn range(&self, len: usize) -> Range<usize> {
        let start = usize::try_from(self.offset).unwrap_or(0).min(len);
        let end = usize::try_from(self.count).map_or(len, |count| start.saturating_add(count).min(len));
        start..end
    }

    /// [`Options::range`] counted from the front, in either direction.
    fn positions(&self, len: usize) -> Range<usize> {
        let Range { start, end } = self.range(len);
        if self.descending { len - end..len - start } else { start..end }
    }
}

/// The part that a request uses of its source or, `at` 0, of the keys that its patterns name.
fn part_used(args: Args, at: usize) -> Part {
    let Ok(options) = Options::parse(args, true, true) else { return Part::of(Extent::Undecided) };
    if at == 0 {
        Part::named(options.by.iter().chain(&options.gets).filter_map(|pattern| match pattern {
            Pattern::Key { field, .. } => field.map(<[u8]>::to_vec),
            Pattern::Element | Pattern::Nothing => None,
        }))
    } else if options.unsorted && (options.count >= 0 || options.offset > 0) {
        Part::selected_by(args)
    } else {
        Part::of(Extent::Whole)
    }
}

/// The positions that a request which does not sort takes from its `source`.
fn positions_used(args: Args, source: &Object) -> Option<Selection> {
    let options = Options::parse(args, true, true).ok()?;
    matches!(source, Object::List(_) | Object::ZSet(_)).then(|| vec![options.positions(source.len())])
}

/// The source of the value that belongs to an element.
enum Pattern<'a> {
    /// The element itself.
    Element,
    /// No value.
    Nothing,
    /// The key, or a field of the hash at the key, formed by inserting the element between two texts.
    Key { before: &'a [u8], after: &'a [u8], field: Option<&'a [u8]> },
}

impl<'a> Pattern<'a> {
    fn new(pattern: &'a [u8]) -> Self {
        if pattern == b"#" {
            return Pattern::Element;
        }
        let Some(star) = memchr::memchr(b'*', pattern) else { return Pattern::Nothing };
        let (before, after) = (&pattern[..star], &pattern[star + 1..]);
        // An arrow at the end of the pattern is part of the key.
        match memchr::memmem::find(after, b"->").filter(|arrow| arrow + 2 < after.len()) {
            Some(arrow) => Pattern::Key { before, after: &after[..arrow], field: Some(&after[arrow + 2..]) },
            None => Pattern::Key { before, after, field: None },
        }
    }

    /// Passes the value that belongs to `element` to `take`; `None` if there is none.
    fn value<R>(&self, keys: &mut Keys, element: &[u8], take: impl FnOnce(Option<&[u8]>) -> R) -> R {
        let (before, after, field) = match *self {
            Pattern::Element => return take(Some(element)),
            Pattern::Nothing => return take(None),
            Pattern::Key { before, after, field } => (before, after, field),
        };
        let key = [before, element, after].concat();
        // A pattern may name the destination.
        if keys.outline(&key).is_some_and(|outline| outline.contents == Contents::Nothing) {
            keys.ask_for(&key, Part::of(Extent::Whole));
        }
        match field {
            None => match keys.read_text(&key) {
                Ok(Some(mut text)) => take(Some(text.bytes())),
                Ok(None) | Err(_) => take(None),
            },
            Some(field) => {
                let mut buffer = itoa::Buffer::new();
                let value = keys.read_hash(&key).ok().flatten().and_then(|hash| hash.get(field));
                take(value.map(|value| value.as_bytes(&mut buffer)))
            }
        }
    }
}

/// A range of [`Elements::bytes`].
type Span = (usize, usize);

/// The elements to sort.
#[derive(Default)]
struct Elements {
    bytes: Vec<u8>,
    items: Vec<Item>,
}

struct Item {
    element: Span,
    score: f64,
    /// The text to sort by, if it is not the element itself.
    weight: Option<Span>,
}

impl Elements {
    fn text(&self, span: Span) -> &[u8] {
        &self.bytes[span.0..span.1]
    }

    fn push<'e>(&mut self, element: impl Into<crate::store::types::listpack::Element<'e>>) {
        let start = self.bytes.len();
        element.into().append_to(&mut self.bytes);
        self.items.push(Item { element: (start, self.bytes.len()), score: 0.0, weight: None });
    }

    /// Copies the elements of `entry`: all of them, or only the selected ones if the collection is ordered
    /// and is not to be sorted.
    fn load(&mut self, entry: &Entry, options: &Options) -> Result<(), CmdError> {
        let ValueRef::Object(object) = entry.value() else { return Err(error::WRONG_TYPE) };
        match object {
            Object::List(list) if options.unsorted => {
                let range = options.range(list.len());
                let iter = if !options.descending {
                    list.iter_from(range.start, End::Back)
                } else if range.is_empty() {
                    return Ok(());
                } else {
                    list.iter_from(list.len() - 1 - range.start, End::Front)
                };
                iter.take(range.len()).for_each(|element| self.push(element));
            }
            Object::ZSet(zset) if options.unsorted => {
                let ranks = options.positions(zset.len());
                zset.iter_ranks(ranks, options.descending).for_each(|(member, _)| self.push(member));
            }
            Object::List(list) => list.iter().for_each(|element| self.push(element)),
            Object::Set(set) => set.iter().for_each(|member| self.push(member)),
            Object::ZSet(zset) => zset.iter().for_each(|(member, _)| self.push(member)),
            _ => return Err(error::WRONG_TYPE),
        }
        Ok(())
    }

    /// Determines the weight of each element.
    fn weigh(&mut self, keys: &mut Keys, options: &Options) -> Result<(), CmdError> {
        let Elements { bytes, items } = self;
        // Many elements may have the same large weight.
        let growth = Growth::from_now();
        for item in items {
            let (start, end) = item.element;
            let Some(by) = &options.by else {
                if !options.alpha {
                    item.score = score(&bytes[start..end])?;
                }
                continue;
            };
            if options.alpha {
                let found = by.value(keys, &bytes[start..end], |value| value.map(<[u8]>::to_vec));
                if growth.exceeded_limit().is_some() && !keys.grants().is_settled() {
                    return Err(error::TAKES_TOO_MUCH);
                }
                let from = bytes.len();
                item.weight = found.map(|value| {
                    bytes.extend_from_slice(&value);
                    (from, bytes.len())
                });
            } else {
                item.score = by.value(keys, &bytes[start..end], |value| value.map_or(Ok(0.0), score))?;
            }
        }
        Ok(())
    }

    fn sort(&mut self, options: &Options) {
        let mut items = std::mem::take(&mut self.items);
        items.sort_by(|a, b| {
            let elements = || self.text(a.element).cmp(self.text(b.element));
            let order = match (options.alpha, &options.by) {
                (false, _) => a.score.total_cmp(&b.score).then_with(elements),
                (true, None) => elements(),
                (true, Some(_)) => {
                    a.weight.map(|weight| self.text(weight)).cmp(&b.weight.map(|weight| self.text(weight)))
                }
            };
            if options.descending { order.reverse() } else { order }
        });
        self.items = items;
    }
}

/// Parses a number like C's `strtod`: leading blanks are skipped, a NUL byte ends the number, an empty text
/// is 0.
fn score(text: &[u8]) -> Result<f64, CmdError> {
    let text = memchr::memchr(0, text).map_or(text, |end| &text[..end]);
    if text.is_empty() {
        return Ok(0.0);
    }
    let blanks = text.iter().take_while(|byte| matches!(byte, b' ' | b'\t'..=b'\r')).count();
    let number = parse_f64(&text[blanks..]);
    // Converts -0 to 0, so that comparing bits is equivalent to comparing numbers.
    number.map(|number| number + 0.0).ok_or(NOT_DOUBLES)
}

const NOT_DOUBLES: CmdError = CmdError::new("ERR One or more scores can't be converted into double");

/// SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA] [STORE destination],
/// SORT_RO
fn sort(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let reads_all = cx.client.is_free() || {
        let row = table::by_number(table::number_of(cx.command));
        permission::may_read_all(cx.state, &cx.client.user, cx.client.db, row, args)
    };
    let mut options = Options::parse(args, cx.command.flags.has(flag::WRITE), reads_all)?;
    let mut elements = Elements::default();
    let (script, mut ranged) = (cx.client.request.in_script, false);
    let grants = cx.keys.grants();
    if let Some(selection) = cx.keys.need_selection(&args[1])? {
        // The source's node has applied LIMIT.
        options.offset = 0;
        options.count = partial::count(selection) as i64;
    }
    if let Some(entry) = cx.keys.read(&args[1]) {
        if matches!(entry.value(), ValueRef::Object(Object::Set(_))) {
            if options.unsorted && (options.store.is_some() || script) {
                // A set has no order, but a stored result or one used by a script must be deterministic.
                options = Options { unsorted: false, alpha: true, by: None, ..options };
            }
        } else {
            ranged = options.unsorted;
        }
        let len = if let ValueRef::Object(object) = entry.value() { object.len() } else { 0 };
        let loaded = if ranged { options.range(len).len() } else { len };
        // Both lists double as they grow.
        let _memory = grants.for_work(3 * loaded * (size_of::<Item>() + entry.weight() / len.max(1)))?;
        elements.load(entry, &options)?;
    }
    if !options.unsorted {
        elements.weigh(cx.keys, &options)?;
        // Without the weights, GET would fetch the keys of other elements.
        if options.range(elements.items.len()).len() < elements.items.len() {
            cx.keys.check_fetched()?;
        }
        elements.sort(&options);
    }
    let len = elements.items.len();
    let wanted = if ranged { 0..len } else { options.range(len) };
    match options.store {
        None => {
            reply(cx, &elements, wanted, &options.gets);
            Ok(())
        }
        Some(destination) => store(cx, &elements, wanted, &options.gets, destination),
    }
}

fn reply(cx: &mut Cx, elements: &Elements, wanted: Range<usize>, gets: &[Pattern]) {
    let Cx { keys, out, .. } = cx;
    out.array(wanted.len() * gets.len().max(1));
    for item in &elements.items[wanted] {
        if out.is_cut() {
            return;
        }
        let element = elements.text(item.element);
        if gets.is_empty() {
            out.bulk(element);
        }
        for get in gets {
            get.value(keys, element, |value| match value {
                Some(value) => out.bulk(value),
                None => out.null(),
            });
        }
    }
}

fn store(
    cx: &mut Cx,
    elements: &Elements,
    wanted: Range<usize>,
    gets: &[Pattern],
    destination: &[u8],
) -> Result<(), CmdError> {
    let limits = crate::engine::encoding::list_limits(cx.state);
    let (mut list, mut too_long, growth) = (List::new(), false, Growth::from_now());
    let mut push = |element: &[u8]| {
        if element.len() > List::MAX_ELEMENT_BYTES {
            too_long = true;
        } else {
            list.push(End::Back, [element], limits);
        }
    };
    for item in &elements.items[wanted] {
        let element = elements.text(item.element);
        if gets.is_empty() {
            push(element);
        }
        for get in gets {
            get.value(cx.keys, element, |value| push(value.unwrap_or(b"")));
            if growth.exceeded_limit().is_some() && !cx.keys.grants().is_settled() {
                return Err(error::TAKES_TOO_MUCH);
            }
        }
    }
    if too_long {
        return Err(crate::command::list::TOO_LONG);
    }
    let _memory = cx.keys.grants().for_value(list.allocated_bytes())?;
    cx.out.int(list.len() as i64);
    if !list.is_empty() {
        cx.keys.put_object(destination, list.into_object(), None);
        cx.keys.modified(notify::LIST, "sortstore", destination);
    } else if cx.keys.remove(destination) {
        cx.keys.modified(notify::GENERIC, "del", destination);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_read_as_strtod_reads_them() {
        for (text, expected) in [
            (&b""[..], Some(0.0)),
            (b"  5", Some(5.0)),
            (b"\t-1.5e3", Some(-1500.0)),
            (b"0x10", Some(16.0)),
            (b"-inf", Some(f64::NEG_INFINITY)),
            (b"7\0x", Some(7.0)),
            (b"\0x", Some(0.0)),
            (b" ", None),
            (b"5 ", None),
            (b"nan", None),
            (b"1e999", None),
            (b"x", None),
        ] {
            assert_eq!(score(text).ok(), expected, "{}", text.escape_ascii());
        }
        assert_eq!(score(b"-0").map(f64::is_sign_negative), Ok(false));
    }

    #[test]
    fn patterns_are_cut_at_the_star_and_the_arrow() {
        let cut = |pattern: &'static str| match Pattern::new(pattern.as_bytes()) {
            Pattern::Element => "#".to_owned(),
            Pattern::Nothing => "-".to_owned(),
            Pattern::Key { before, after, field } => {
                let show = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                format!("{}|{}|{}", show(before), show(after), field.map_or("-".to_owned(), show))
            }
        };
        for (pattern, expected) in [
            ("#", "#"),
            ("w", "-"),
            ("w_*", "w_||-"),
            ("w_*_x", "w_|_x|-"),
            ("w_*->f", "w_||f"),
            ("w_*_x->f->g", "w_|_x|f->g"),
            ("w_*->", "w_|->|-"),
            ("a->b*", "a->b||-"),
            ("**", "|*|-"),
        ] {
            assert_eq!(cut(pattern), expected, "{pattern}");
        }
    }
}
