//! JSON.GET and JSON.MGET.

use super::matches::{repeats, select};
use super::reply::{self, Format};
use super::{NO_PATH, READS, WRONG_TYPE, reading, utf8};
use crate::engine::error::{self, CmdError};
use crate::engine::parse::is;
use crate::engine::run::ahead::evaluating::{self, Input, Outcome, Paths};
use crate::engine::table::command::{Command, Cx, Merge, Spread};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::memory;
use crate::store::types::json::{Budget, Forecast, Json, Kind, Node, Path, PathError, Style};
use hashbrown::{HashMap, HashSet};
use shoal_protocol::resp::{Args, Output, Proto};
use smallvec::SmallVec;
use std::ops::Range;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    reading("json.get", -2, json_get).inspect(&OF_GET).doc(
        "1.0.0",
        "key [INDENT indent] [NEWLINE newline] [SPACE space] [FORMAT format] [path [path ...]]",
        "Returns the values at one or more paths of a document as JSON text.",
    ),
    reading("json.mget", -3, json_mget)
        .inspect(&OF_MGET)
        .keys(spec::READ_BUT_LAST)
        .spread(Spread::Keys(1, Merge::Places))
        .doc("1.0.0", "key [key ...] path", "Returns the values at a path of one or more documents."),
];

const OF_GET: Inspect = Inspect {
    paths: Some(Paths {
        may_search: |args| args.from(2).iter().any(Path::may_search),
        evaluate: |input| buffered(input, write_get),
    }),
    ..READS
};
const OF_MGET: Inspect = Inspect {
    paths: Some(Paths {
        may_search: |args| Path::may_search(&args[args.len() - 1]),
        evaluate: |input| buffered(input, write_mget),
    }),
    ..READS
};

/// Writes the reply to a request.
type Write = fn(&Input, &mut Output) -> Result<(), CmdError>;

/// The bytes of the reply, for [`answer`].
fn buffered(input: &Input, write: Write) -> Outcome {
    let mut out = Output::new(input.proto);
    out.bound();
    write(input, &mut out)?;
    if out.unbound() { Ok(Box::new(out.take_bytes())) } else { Err(error::REPLY_TOO_LARGE) }
}

/// Counts a read of `keys`, and has `write` reply unless it has done so ahead.
fn answer(cx: &mut Cx, args: Args, keys: Args, write: Write) -> Result<(), CmdError> {
    for key in keys.iter() {
        cx.keys.read(key);
    }
    if let Some(reply) = evaluating::take::<Vec<u8>>(cx.client)? {
        cx.out.raw(&reply);
        return Ok(());
    }
    let input =
        Input { args, proto: cx.out.proto, documents: &|key| cx.keys.peek_as(key), max_visits: usize::MAX };
    write(&input, cx.out)
}

/// Parses a path for a command that takes one with a syntax error for one without matches.
pub(super) fn lenient_path(text: &[u8], budget: &mut Budget) -> Result<Option<Path>, CmdError> {
    match Path::parse_within(text, budget) {
        Err(PathError::Syntax { .. }) => Ok(None),
        parsed => Ok(Some(parsed?)),
    }
}

/// [`select`] of values that are going to be printed.
fn select_printed<'a>(
    document: &'a Json,
    path: &Path,
    is_legacy: bool,
    budget: &mut Budget,
) -> Result<SmallVec<Node<'a>, 1>, CmdError> {
    const PRINTED_BYTES_PER_VISIT: usize = 8;
    let nodes = select(document, path, is_legacy, budget)?;
    budget.spend(reply::total(nodes.iter().map(|node| node.text_len()))? / PRINTED_BYTES_PER_VISIT)?;
    Ok(nodes)
}

/// What a path adds to a text.
enum Found<'a> {
    First(Node<'a>),
    All(SmallVec<Node<'a>, 1>),
}

impl<'a> Found<'a> {
    fn new(
        document: &'a Json,
        path: &Path,
        is_legacy: bool,
        budget: &mut Budget,
    ) -> Result<Option<Self>, CmdError> {
        let mut nodes = select_printed(document, path, is_legacy, budget)?;
        Ok(if is_legacy { nodes.pop().map(Found::First) } else { Some(Found::All(nodes)) })
    }

    fn text_len(&self, style: &Style, depth: usize) -> Result<usize, CmdError> {
        match self {
            Found::First(node) => Ok(style.text_len(*node, depth)),
            Found::All(nodes) => {
                let own = [nodes.len() + 2, style.own_white_len(Kind::Array, nodes.len(), depth)];
                reply::total(nodes.iter().map(|node| style.text_len(*node, depth + 1)).chain(own))
            }
        }
    }

    fn write(&self, style: &Style, depth: usize, text: &mut Vec<u8>) {
        match self {
            Found::First(node) => style.write(*node, depth, text),
            Found::All(nodes) => {
                let items = nodes.iter().map(|node| (None, *node));
                style.write_items(Kind::Array, items, depth, text, |node, text| {
                    style.write(node, depth + 1, text)
                });
            }
        }
    }

    fn reply(&self, out: &mut Output, style: &Style) -> Result<(), CmdError> {
        reply::bulk(out, self.text_len(style, 0)?, |text| self.write(style, 0, text))
    }
}

/// JSON.GET key [INDENT indent] [NEWLINE newline] [SPACE space] [NOESCAPE] [FORMAT format] [path ...]
fn json_get(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    answer(cx, args, args.first(2).from(1), write_get)
}

fn write_get(&Input { args, documents, max_visits, .. }: &Input, out: &mut Output) -> Result<(), CmdError> {
    let (mut style, mut format, mut paths) = (Style::default(), Format::Text, SmallVec::<&[u8], 2>::new());
    let mut words = args.from(2).iter();
    while let Some(word) = words.next() {
        let mut operand =
            || utf8(words.next().ok_or_else(|| error::wrong_arity("json.get"))?).map(str::as_bytes);
        match word {
            _ if is(word, "indent") => style.indent = operand()?,
            _ if is(word, "newline") => style.newline = operand()?,
            _ if is(word, "space") => style.space = operand()?,
            _ if is(word, "noescape") => {}
            _ if !is(word, "format") => paths.push(word),
            _ if out.proto == Proto::Resp2 && paths.is_empty() => return Err(reply::FORMAT_NEEDS_RESP3),
            _ => format = Format::parse(operand()?, b"STRING")?,
        }
    }
    if paths.is_empty() {
        paths.push(b".");
    }
    let Some(document) = documents(&args[1]).map_err(|_| WRONG_TYPE)? else { return reply::null(out) };
    let budget = &mut Budget::of(document).up_to(max_visits);
    if format != Format::Text && out.proto == Proto::Resp3 {
        reply::each(out, paths.into_iter().map(Some), |out, path| {
            let nodes =
                lenient_path(path, budget)?.map(|path| select_printed(document, &path, false, budget));
            let nodes = nodes.transpose()?.unwrap_or_default();
            reply::each(out, nodes.into_iter().map(Some), |out, node| format.write(out, node, &style))
        })
    } else if let [path] = paths[..] {
        let path = Path::parse(path)?;
        Found::new(document, &path, path.is_legacy(), budget)?.ok_or(NO_PATH)?.reply(out, &style)
    } else {
        reply_by_path(out, document, &paths, &style, budget)
    }
}

/// Replies with the text of an object whose names are the `paths`.
fn reply_by_path(
    out: &mut Output,
    document: &Json,
    paths: &[&[u8]],
    style: &Style,
    budget: &mut Budget,
) -> Result<(), CmdError> {
    let is_legacy = paths.iter().all(|path| Path::is_legacy_text(path));
    let (mut seen, mut members) = (HashSet::new(), Vec::new());
    let mut len = style.own_white_len(Kind::Object, paths.len(), 0);
    let (mut held, mut forecast) = (0, Forecast::default());
    for (text, left) in paths.iter().zip((0..paths.len()).rev()).filter(|(text, _)| seen.insert(**text)) {
        forecast.check(budget, left)?;
        let Some(path) = lenient_path(text, budget)? else { continue };
        let name = Json::string(utf8(text)?);
        let found = Found::new(document, &path, is_legacy, budget)?.ok_or(NO_PATH)?;
        len = reply::total([len, name.text_len() + 3, found.text_len(style, 1)?])?;
        // The matches of all paths are kept until the text is written, in lists that have grown by doubling.
        let matches = if let Found::All(nodes) = &found { nodes.capacity() * size_of::<Node>() } else { 0 };
        held = reply::total([held, matches, 3 * size_of::<(Json, Found)>()])?;
        members.push((name, found));
    }
    let items = members.iter().map(|(name, found)| (Some(name.root()), found));
    reply::bulk(out, len, |text| {
        style.write_items(Kind::Object, items, 0, text, |found, text| found.write(style, 1, text));
    })
}

/// JSON.MGET key [key ...] path
fn json_mget(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    answer(cx, args, args.first(args.len() - 1).from(1), write_mget)
}

fn write_mget(&Input { args, documents, max_visits, .. }: &Input, out: &mut Output) -> Result<(), CmdError> {
    /// Up to this length, the result of a static path is made as fast as it is looked up.
    const SHORT_BYTES: usize = 256;
    let budget = &mut Budget::of_read().up_to(max_visits);
    let path = lenient_path(&args[args.len() - 1], budget)?;
    let (keys, start) = (args.first(args.len() - 1).from(1), out.mark());
    // Where the reply has the result for a key, which may come again.
    let mut places: HashMap<&[u8], Range<usize>> = HashMap::new();
    reply::each(out, keys.iter().zip(repeats(keys.len(), |nth| &keys[nth])).map(Some), |out, (key, left)| {
        // A value of another type is reported as missing.
        let (Ok(Some(document)), Some(path)) = (documents(key), &path) else {
            return reply::null(out);
        };
        if let Some(place) = places.get(key) {
            reply::total([place.len().saturating_mul(left)])?;
            let written = out.since(start).expect("texts are copied into the reply");
            let result = memory::aside(|| written[place.clone()].to_vec());
            out.raw(&result);
            return Ok(());
        }
        budget.add(document);
        let from = out.len_since(start);
        match Found::new(document, path, path.is_legacy(), budget)? {
            Some(found) => found.reply(out, &Style::default())?,
            None => out.null(),
        }
        let place = from..out.len_since(start);
        if !path.is_static() || place.len() > SHORT_BYTES {
            places.insert(key, place);
        }
        Ok(())
    })
}
