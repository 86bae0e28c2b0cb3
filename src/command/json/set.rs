//! The commands that put, merge and remove values of any type.

use super::matches::{Rank, Room, Target, Targets, repeats};
use super::{
    NO_KEY, WRITES, WRONG_TYPE, check_parsing, current, exists, growing, has_room_to_parse, is_root, path_at,
    reply, update, value, writing,
};
use crate::config::{id, notify};
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Keys;
use crate::engine::parse::{has_option, is};
use crate::engine::run::ahead::evaluating::{self, Input, Lookup, Outcome, Paths};
use crate::engine::table::command::{Command, Cx, Spread};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::ordered::ColdSort;
use crate::store::partial::{Contents, Part, Selection};
use crate::store::types::json::{Draft, Forecast, Json, Kind, Number, Path, Precision};
use crate::store::value::{Object, Stored};
use shoal_protocol::resp::Args;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::slice;

const NOT_AT_ROOT: CmdError = CmdError::new("ERR new objects must be created at the root");
const PRECISIONS: [(&str, Precision); 4] =
    [("bf16", Precision::Bf16), ("fp16", Precision::F16), ("fp32", Precision::F32), ("fp64", Precision::F64)];

const SETS_SEVERAL: Inspect = Inspect {
    part_used: Inspect::ASKING.part_used,
    select: paths_changing,
    paths: Some(Paths {
        may_search: |args| args.len() % 3 == 1 && args.iter().skip(2).step_by(3).any(Path::may_search),
        evaluate: try_ahead,
    }),
    ..WRITES
};

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    writing("json.clear", -2, json_clear).doc(
        "2.0.0",
        "key [path]",
        "Empties the arrays and objects at a path, and sets its numbers to 0.",
    ),
    writing("json.del", -2, json_del).doc("1.0.0", "key [path]", "Deletes the values at a path."),
    writing("json.forget", -2, json_del).doc("1.0.0", "key [path]", "Deletes the values at a path."),
    growing("json.merge", -4, json_merge).doc(
        "2.6.0",
        "key path value",
        "Applies a merge patch to the values at a path.",
    ),
    // Unlike MSET it can fail for one key, so nodes cannot each do their share alone.
    growing("json.mset", -4, json_mset)
        .inspect(&SETS_SEVERAL)
        .keys(spec::CHANGE_TRIPLES)
        .spread(Spread::Together)
        .doc(
            "2.6.0",
            "key path value [key path value ...]",
            "Atomically sets values in one or more documents.",
        ),
    growing("json.set", -4, json_set)
        .inspect(&Inspect { is_conditional: |args| has_option(args.from(4), &["nx"]), ..WRITES })
        .doc(
            "1.0.0",
            "key path value [NX | XX] [FPHA precision]",
            "Sets the values at a path. The document is created if the path is its root.",
        ),
];

/// What a write does, depending on whether its path has matches.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Set,
    Merge,
    IfAbsent,
    IfPresent,
}

/// JSON.SET key path value [NX | XX] [FPHA precision] [FORMAT format]
fn json_set(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_or_merge(cx, args, Mode::Set)
}

/// JSON.MERGE key path value [FORMAT format]
fn json_merge(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    set_or_merge(cx, args, Mode::Merge)
}

fn options(words: Args, mut mode: Mode, command: &Command) -> Result<(Mode, Option<Precision>), CmdError> {
    let (mut words, mut precision) = (words.iter(), None);
    while let Some(word) = words.next() {
        let mut operand = || words.next().ok_or_else(|| error::wrong_arity(command.name));
        match mode {
            Mode::Set if is(word, "nx") => mode = Mode::IfAbsent,
            Mode::Set if is(word, "xx") => mode = Mode::IfPresent,
            _ if is(word, "fpha") && mode != Mode::Merge => {
                let word = operand()?;
                let found = PRECISIONS.iter().find(|(name, _)| is(word, name));
                precision = Some(found.ok_or(CmdError::new("ERR invalid FPHA type"))?.1);
            }
            _ if is(word, "format") => match operand()? {
                b"JSON" | b"STRING" => {}
                b"BSON" => return Err(CmdError::new("ERR FORMAT BSON is not supported")),
                _ => return Err(CmdError::new("ERR wrong format")),
            },
            _ => return Err(error::SYNTAX),
        }
    }
    Ok((mode, precision))
}

fn set_or_merge(cx: &mut Cx, args: Args, mode: Mode) -> Result<(), CmdError> {
    let (keys, key, path, event) = (&mut *cx.keys, &args[1], &args[2], cx.command.name);
    let (mode, precision) = options(args.from(4), mode, cx.command)?;
    let exists = exists(keys, key)?;
    check_parsing(keys, args.from(3))?;
    let value = value(&args[3], precision)?;
    match (exists, mode) {
        (false, Mode::IfPresent) => return reply::null(cx.out),
        (true, Mode::IfAbsent) if is_root(path) => return reply::null(cx.out),
        (false, _) | (true, Mode::Set | Mode::IfPresent) if is_root(path) => replace(keys, key, value, event),
        _ => {
            let document = current(keys, key)?.ok_or(NOT_AT_ROOT)?;
            let (mut room, path) = Room::with_path(keys, &document, path)?;
            let Some(new) = put(&mut room, document, path, &value, mode)? else {
                return reply::null(cx.out);
            };
            update(keys, key, new, event)?;
        }
    }
    cx.out.ok();
    Ok(())
}

/// Stores a whole document as `SET ... KEEPTTL` stores a string: tags go, and a tombstone may stop it.
fn replace(keys: &mut Keys, key: &[u8], document: Json, event: &'static str) {
    let expires_at = keys.peek(key).and_then(|entry| entry.expires_at());
    keys.put_object(key, document.into_object(), expires_at);
    keys.modified(notify::MODULE, event, key);
    keys.note_replaced(key);
}

/// The document with `value` at `path`; `None` if there is nothing to do.
fn put(
    room: &mut Room,
    document: Json,
    path: Path,
    value: &Json,
    mode: Mode,
) -> Result<Option<Json>, CmdError> {
    let mut targets = Targets::find(room, &document, &path)?;
    match (mode, targets.all.is_empty()) {
        (Mode::IfPresent, true) => return Ok(None),
        (Mode::IfAbsent, _) | (_, true) if !path.is_static() => {
            return Err(CmdError::new("Err wrong static path"));
        }
        (_, true) => return add_member(room, document, path, value),
        (Mode::IfAbsent, false) => return Ok(None),
        // Inner values come first, as a patch may move or remove them.
        (Mode::Merge, false) => targets.all.cold_sort_by(|a, b| b.place.cmp(&a.place)),
        (Mode::Set | Mode::IfPresent, false) => targets.keep_outermost(),
    }
    targets.admit(room, slice::from_ref(value), None)?;
    if mode == Mode::Merge && value.root().kind() == Kind::Object {
        // The patch is gone through for each match.
        room.budget.spend((targets.all.len() - 1).saturating_mul(value.text_len()))?;
    }
    let mut draft = Draft::new(document);
    for target in &targets.all {
        let old = draft.at(&target.place);
        *old = if mode == Mode::Merge { old.root().merged(value.root()) } else { value.clone() };
    }
    Ok(Some(draft.finish()))
}

/// The document with the last name of a static `path` added; `None` unless the rest of the path leads to an object.
fn add_member(room: &mut Room, document: Json, path: Path, value: &Json) -> Result<Option<Json>, CmdError> {
    let (parent, name) = path.split_name().ok_or(CmdError::new("ERR array index out of range"))?;
    let targets = Targets::find(room, &document, &parent)?;
    let [Target { kind: Kind::Object, place, .. }] = &targets.all[..] else { return Ok(None) };
    targets.admit(room, slice::from_ref(value), Some(Kind::Object))?;
    let mut draft = Draft::new(document);
    let object = draft.at(place);
    *object = object.root().with_member(Json::string(&name).root(), value.root());
    Ok(Some(draft.finish()))
}

/// JSON.MSET key path value [key path value ...]
fn json_mset(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() % 3 != 1 {
        return Err(error::wrong_arity(cx.command.name));
    }
    let keys = &mut *cx.keys;
    for (key, ..) in triples(args) {
        // This removes the key if it has expired.
        keys.exists(key);
    }
    let Trial { effects, documents } = match evaluating::take(cx.client)? {
        Some(trial) => trial,
        None => {
            check_parsing(keys, args)?;
            let tried = tried_elsewhere(keys, args)?;
            Trial::run(args, &|key| keys.peek_as(key), &tried, &mut Room::of(keys))?
        }
    };
    for ((key, path, text), effect) in triples(args).zip(effects) {
        match effect {
            Effect::Nothing => continue,
            Effect::Replaces(value) => replace(keys, key, value, cx.command.name),
            Effect::Changes => update(keys, key, documents[key].clone(), cx.command.name)?,
            Effect::ChangesElsewhere => keys.modified(notify::MODULE, cx.command.name, key),
        }
        // The keys may lie in several partitions, whose replicas would otherwise be sent whole documents.
        keys.replay_as([b"JSON.SET", key, path, text].into_iter(), key);
    }
    cx.out.ok();
    Ok(())
}

/// The keys, paths and values of JSON.MSET.
fn triples(args: Args<'_>) -> impl Iterator<Item = (&[u8], &[u8], &[u8])> {
    let mut words = args.from(1).iter();
    std::iter::from_fn(move || Some((words.next()?, words.next()?, words.next()?)))
}

/// What JSON.MSET is going to do. Working that out first finds all errors.
struct Trial {
    effects: Vec<Effect>,
    /// The last version of each document. A version for each path could take much memory, and nobody sees the others.
    documents: HashMap<Vec<u8>, Json>,
}

/// What one path of JSON.MSET does to its document.
enum Effect {
    Nothing,
    Replaces(Json),
    Changes,
    ChangesElsewhere,
}

impl Trial {
    /// `tried` is the result of [`tried_elsewhere`].
    fn run(
        args: Args,
        stored: Lookup,
        tried: &HashMap<usize, bool>,
        room: &mut Room,
    ) -> Result<Trial, CmdError> {
        let mut trial = Trial { effects: Vec::new(), documents: HashMap::new() };
        let mut forecast = Forecast::default();
        let mut copied = 0;
        let repeats = repeats(args.len() / 3, |nth| &args[1 + 3 * nth]);
        for (nth, ((key, path, text), left)) in triples(args).zip(repeats).enumerate() {
            forecast.check(&room.budget, left)?;
            let stored = stored(key).map_err(|_| WRONG_TYPE)?;
            let within =
                if is_root(path) { None } else { Some((stored.ok_or(NOT_AT_ROOT)?, room.parse(path)?)) };
            let value = value(text, None)?;
            room.budget.add_value(&value);
            trial.effects.push(match (within, tried.get(&nth)) {
                (None, _) => {
                    trial.documents.insert(key.into(), value.clone());
                    Effect::Replaces(value)
                }
                (_, Some(true)) => Effect::ChangesElsewhere,
                (_, Some(false)) => Effect::Nothing,
                (Some((stored, path)), None) => {
                    let document = trial.documents.entry(key.into()).or_insert_with(|| {
                        room.budget.add(stored);
                        stored.clone()
                    });
                    if let Some(new) = put(room, document.clone(), path, &value, Mode::Set)? {
                        copied += new.text_len().saturating_sub(document.text_len() + text.len());
                        room.check(copied)?;
                        *document = new;
                        Effect::Changes
                    } else {
                        Effect::Nothing
                    }
                }
            });
        }
        Ok(trial)
    }
}

/// The [`Trial`] of a JSON.MSET whose documents are all on this node.
fn try_ahead(input: &Input) -> Outcome {
    if !has_room_to_parse(input.args) {
        return Err(error::TAKES_TOO_MUCH);
    }
    let mut room = Room::of_client();
    room.budget = room.budget.up_to(input.max_visits);
    Ok(Box::new(Trial::run(input.args, input.documents, &HashMap::new(), &mut room)?))
}

/// Has the paths of JSON.MSET into large documents of other nodes tried there. Returns for each of them, by its position, whether it
/// changes anything.
fn tried_elsewhere(keys: &Keys, args: Args) -> Result<HashMap<usize, bool>, CmdError> {
    let triple = |nth: usize| args.from(1 + 3 * nth).first(3);
    let mut by_key: HashMap<&[u8], Vec<usize>> = HashMap::new();
    for (nth, key) in args.from(1).iter().step_by(3).enumerate() {
        if keys.outline(key).is_some() && keys.peek_as::<Json>(key).is_ok() {
            by_key.entry(key).or_default().push(nth);
        }
    }
    // Nothing is needed of a document that is replaced first.
    by_key.retain(|_, positions| !is_root(&triple(positions[0])[1]));
    let mut tried = HashMap::new();
    for (key, positions) in by_key {
        if let Some(Contents::Selected(changing)) = keys.outline(key).map(|outline| &outline.contents) {
            tried.extend(positions.iter().map(|nth| (*nth, false)));
            tried.extend(
                changing.iter().cloned().flatten().filter_map(|at| Some((*positions.get(at)?, true))),
            );
        } else {
            let triples = positions.into_iter().flat_map(triple);
            keys.ask_for(key, Part::selected_by(args.first(1).iter().chain(triples)));
        }
    }
    keys.check_fetched().map(|()| tried)
}

/// The positions of the paths that change `stored`, in a JSON.MSET on that document alone; `None` if the request fails.
fn paths_changing(args: Args, stored: &Object) -> Option<Selection> {
    let (mut document, mut room) = (Json::of(stored)?.clone(), Room::of_client());
    let (mut changing, mut forecast, count) = (Vec::new(), Forecast::default(), args.len() / 3);
    let given_bytes = document.text_len() + args.extent();
    room.budget.add(&document);
    if !crate::memory::has_room(args.iter().map(Json::parsing_bytes).sum()) {
        return None;
    }
    for nth in 0..count {
        forecast.check(&room.budget, count - nth - 1).ok()?;
        let (path, value) = (args.get(2 + 3 * nth)?, value(args.get(3 + 3 * nth)?, None).ok()?);
        room.budget.add_value(&value);
        let new = if is_root(path) {
            Some(value)
        } else {
            let path = room.parse(path).ok()?;
            put(&mut room, document.clone(), path, &value, Mode::Set).ok()?
        };
        if let Some(new) = new {
            room.check(new.text_len().saturating_sub(given_bytes)).ok()?;
            document = new;
            changing.push(nth..nth + 1);
        }
    }
    Some(changing)
}

/// JSON.DEL key [path]
fn json_del(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (keys, key, path) = (&mut *cx.keys, &args[1], path_at(args, 2));
    if is_root(path) {
        let existed = exists(keys, key)?;
        if existed {
            keys.discard(key, cx.state.config.flag(id::LAZYFREE_LAZY_USER_DEL));
            keys.modified(notify::MODULE, "json.del", key);
            keys.note_replaced(key);
        }
        keys.note_delete(key, existed);
        return reply::count(cx.out, existed.into());
    }
    let Some(document) = current(keys, key)? else { return reply::count(cx.out, 0) };
    let (mut room, path) = Room::with_path(keys, &document, path)?;
    let mut targets = Targets::find(&mut room, &document, &path)?;
    targets.keep_outermost();
    if !targets.all.is_empty() {
        let rest = without(document, &targets);
        if rest.root().len() > 0 {
            update(keys, key, rest, "json.del")?;
        } else {
            keys.remove(key);
            keys.modified(notify::MODULE, "json.del", key);
        }
    }
    reply::count(cx.out, targets.all.len())
}

fn without(document: Json, targets: &Targets) -> Json {
    let mut items = Vec::from_iter(targets.all.iter().filter_map(|target| target.place.split_last()));
    // Inner parents come first, as a removal moves other items.
    items.cold_sort_by_key(|(_, parent)| Reverse(*parent));
    let mut draft = Draft::new(document);
    for siblings in items.chunk_by(|a, b| a.1 == b.1) {
        let parent = draft.at(siblings[0].1);
        let mut positions = Vec::from_iter(siblings.iter().map(|(position, _)| **position));
        if parent.root().kind() == Kind::Object {
            positions.cold_sort_by_cached_key(|position| Rank::of(parent.root(), *position));
        }
        *parent = parent.root().without(positions);
    }
    draft.finish()
}

/// JSON.CLEAR key [path]
fn json_clear(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() > 3 {
        return Err(error::wrong_arity(cx.command.name));
    }
    let document = current(cx.keys, &args[1])?.ok_or(NO_KEY)?;
    let (mut room, path) = Room::with_path(cx.keys, &document, path_at(args, 2))?;
    let mut targets = Targets::find(&mut room, &document, &path)?;
    targets.all.retain(|target| target.can_be_cleared);
    let count = targets.all.len();
    targets.keep_outermost();
    let mut draft = Draft::new(document);
    for target in &targets.all {
        *draft.at(&target.place) = match target.kind {
            Kind::Array | Kind::Object => Json::empty(target.kind),
            _ => Json::number(Number::Int(0)),
        };
    }
    if count > 0 {
        update(cx.keys, &args[1], draft.finish(), cx.command.name)?;
    }
    reply::count(cx.out, count)
}
