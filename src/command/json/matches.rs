//! Collects the matches of a path within the memory that a request may take, and changes them.

use super::{NO_KEY, current, update};
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Keys;
use crate::engine::table::command::Cx;
use crate::memory::{self, For};
use crate::store::types::json::{Budget, Draft, Json, Kind, MAX_DEPTH, Node, Path};
use shoal_protocol::resp::{Output, parse_u64};
use smallvec::SmallVec;
use std::borrow::Cow;
use std::cmp::{Ordering, Reverse};

/// About the bytes that a write takes for each match, besides its place and the new value.
const BYTES_PER_TARGET: usize = 256;
/// The visits that it takes to change a match by itself, which rewrites a block.
const VISITS_PER_REWRITE: usize = 64;

/// Whether a request may take `bytes`.
pub(super) fn may_take(bytes: usize) -> bool {
    memory::fits(For::Request(0), bytes)
}

/// For each of `count` keys, how often it is repeated right after. Only those belong in a forecast: other keys add to the budget.
pub(super) fn repeats<'a>(
    count: usize,
    key: impl Fn(usize) -> &'a [u8],
) -> impl ExactSizeIterator<Item = usize> {
    let mut end = 0;
    (0..count).map(move |nth| {
        if end == nth {
            end = (nth + 1..count).find(|later| key(*later) != key(nth)).unwrap_or(count);
        }
        end - nth - 1
    })
}

/// The matches of `path`; only the first if it `is_legacy`.
pub(super) fn select<'a>(
    document: &'a Json,
    path: &Path,
    is_legacy: bool,
    budget: &mut Budget,
) -> Result<SmallVec<Node<'a>, 1>, CmdError> {
    if !is_legacy {
        return Ok(path.select(document, budget)?);
    }
    let mut first = SmallVec::new();
    path.visit(document, budget, |node, _| {
        first.push(node);
        false
    })?;
    Ok(first)
}

/// The memory and the work that a write may take.
pub(super) struct Room {
    has_any_memory: bool,
    pub(crate) budget: Budget,
}

impl Room {
    /// For a write that has not run anywhere yet.
    pub(crate) fn of_client() -> Room {
        Room { has_any_memory: false, budget: Budget::of_write() }
    }

    pub(crate) fn of(keys: &Keys) -> Room {
        let has_run = keys.is_replaying() || keys.is_importing();
        let budget = if has_run { Budget::unlimited() } else { Budget::of_write() };
        Room { has_any_memory: keys.is_replaying(), budget }
    }

    /// For a write to one `document`, and the path with this `text`.
    pub(crate) fn with_path(keys: &Keys, document: &Json, text: &[u8]) -> Result<(Room, Path), CmdError> {
        let mut room = Room::of(keys);
        room.budget.add(document);
        let path = room.parse(text)?;
        Ok((room, path))
    }

    pub(crate) fn parse(&mut self, path: &[u8]) -> Result<Path, CmdError> {
        Ok(Path::parse_within(path, &mut self.budget)?)
    }

    pub(crate) fn check(&self, bytes: usize) -> Result<(), CmdError> {
        if self.has_any_memory || may_take(bytes) { Ok(()) } else { Err(error::TAKES_TOO_MUCH) }
    }
}

/// A match that may be changed.
pub(super) struct Target {
    pub(crate) place: SmallVec<usize, 4>,
    pub(crate) kind: Kind,
    /// Whether it is an array or object with items, or a number other than 0.
    pub(crate) can_be_cleared: bool,
}

/// The matches of a path for a write.
pub(super) struct Targets {
    pub(crate) all: Vec<Target>,
}

impl Targets {
    pub(crate) fn find(room: &mut Room, document: &Json, path: &Path) -> Result<Targets, CmdError> {
        let (mut all, mut bytes, mut fits) = (Vec::new(), 0, true);
        path.visit(document, &mut room.budget, |node, place| {
            let can_be_cleared = node.as_f64().map_or(node.items().len() > 0, |number| number != 0.0);
            all.push(Target { place: place.into(), kind: node.kind(), can_be_cleared });
            bytes += BYTES_PER_TARGET + size_of_val(place);
            fits = all.len() % 4096 != 0 || room.has_any_memory || may_take(bytes);
            fits
        })?;
        if room.budget.is_repetitive() {
            room.budget.spend(all.len().saturating_sub(1) * VISITS_PER_REWRITE)?;
        }
        if fits { Ok(Targets { all }) } else { Err(error::TAKES_TOO_MUCH) }
    }

    /// Keeps each place once, and none that lies within another. They are then in the order of the document.
    pub(crate) fn keep_outermost(&mut self) {
        self.all.sort_unstable_by(|a, b| a.place.cmp(&b.place));
        self.all.dedup_by(|later, kept| later.place.starts_with(&kept.place));
    }

    /// Checks that `values` can be put in place of each target, or else into each of the kind `within`.
    pub(crate) fn admit(
        &self,
        room: &mut Room,
        values: &[Json],
        within: Option<Kind>,
    ) -> Result<(), CmdError> {
        let targets = self.all.iter().filter(|target| within.is_none_or(|kind| kind == target.kind));
        let levels = usize::from(matches!(within, Some(Kind::Array | Kind::Object)))
            + values.iter().map(|value| value.root().depth()).max().unwrap_or(0);
        if levels > 0 && targets.clone().any(|target| target.place.len() + levels > MAX_DEPTH) {
            return Err(CmdError::new("ERR recursion limit exceeded"));
        }
        // Copies of a large value share their memory, but only until the document is saved.
        let bytes: usize = values.iter().map(|value| value.text_len().max(value.weight())).sum();
        let copies = targets.count().saturating_sub(1);
        room.check(copies.saturating_mul(bytes))?;
        Ok(room.budget.spend(copies.saturating_mul(values.len()))?)
    }
}

/// Where an item comes when Redis sorts the matches of a write. That shows in the order of members after JSON.DEL.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank<'a> {
    Name(Cow<'a, [u8]>),
    Number(Reverse<u64>),
}

impl Rank<'_> {
    pub(crate) fn of(parent: Node<'_>, position: usize) -> Rank<'_> {
        match parent.item(position).and_then(|item| item.name?.as_bytes()) {
            Some(name) => parse_u64(&name).map_or(Rank::Name(name), |number| Rank::Number(Reverse(number))),
            None => Rank::Number(Reverse(position as u64)),
        }
    }

    /// Compares two places. A value comes after those within it.
    fn compare(mut parent: Node, a: &[usize], b: &[usize]) -> Ordering {
        for (&a, &b) in a.iter().zip(b) {
            match parent.item(a) {
                Some(item) if a == b => parent = item.value,
                _ => return Rank::of(parent, a).cmp(&Rank::of(parent, b)),
            }
        }
        b.len().cmp(&a.len())
    }
}

/// A write to each match that has one of some types.
pub(super) struct Change<'a> {
    key: &'a [u8],
    document: Json,
    pub(crate) targets: Targets,
    pub(crate) room: Room,
    kinds: &'static [Kind],
    is_legacy: bool,
    /// The target whose result a legacy path gives.
    last: Option<usize>,
}

impl<'a> Change<'a> {
    pub(crate) fn new(
        keys: &mut Keys,
        key: &'a [u8],
        path: &[u8],
        kinds: &'static [Kind],
    ) -> Result<Change<'a>, CmdError> {
        let document = current(keys, key)?.ok_or(NO_KEY)?;
        let (mut room, path) = Room::with_path(keys, &document, path)?;
        let targets = Targets::find(&mut room, &document, &path)?;
        let last = targets.all.iter().rposition(|target| kinds.contains(&target.kind));
        Ok(Change { key, document, targets, room, kinds, is_legacy: path.is_legacy(), last })
    }

    fn fitting(&self) -> impl Iterator<Item = (usize, &[usize])> {
        let all = self.targets.all.iter().enumerate();
        all.filter(|(_, target)| self.kinds.contains(&target.kind))
            .map(|(nth, target)| (nth, &target.place[..]))
    }

    /// For the commands that move elements: Redis sorts their matches, so another one is the last.
    pub(crate) fn sorted(mut self) -> Change<'a> {
        if self.is_legacy {
            let root = self.document.root();
            let last = self.fitting().max_by(|(_, a), (_, b)| Rank::compare(root, a, b));
            self.last = last.map(|(nth, _)| nth);
        }
        self
    }

    /// Replaces each match by what `change` makes of it, if anything, and stores the document.
    pub(crate) fn apply<T>(
        self,
        cx: &mut Cx,
        mut change: impl FnMut(Node) -> Result<(Option<Json>, T), CmdError>,
    ) -> Result<Results<T>, CmdError> {
        let mut each = Vec::from_iter(self.targets.all.iter().map(|_| None));
        let mut order = Vec::from_iter(self.fitting());
        // Inner values come first, as a change to an array may move them.
        order.sort_by_key(|(_, place)| Reverse(*place));
        let (mut draft, mut has_changed) = (Draft::new(self.document.clone()), false);
        for (nth, place) in order {
            let value = draft.at(place);
            let (new, result) = change(value.root())?;
            each[nth] = Some(result);
            if let Some(new) = new {
                (*value, has_changed) = (new, true);
            }
        }
        // The stored document must hold the last reference to what is removed, or that would be freed here.
        drop(self.document);
        // With a legacy path, Redis also announces a pop from an empty array.
        if has_changed || self.is_legacy && self.last.is_some() {
            update(cx.keys, self.key, draft.finish(), cx.command.name)?;
        }
        Ok(Results { each, is_legacy: self.is_legacy, last: self.last })
    }
}

/// What a [`Change`] has given for each match; `None` for one of another type.
pub(super) struct Results<T> {
    pub(crate) each: Vec<Option<T>>,
    pub(crate) is_legacy: bool,
    last: Option<usize>,
}

impl<T> Results<T> {
    /// Replies with the last result for a legacy path, for which it is an error to have `none`; else with all.
    pub(crate) fn reply(
        mut self,
        out: &mut Output,
        none: CmdError,
        write: impl Fn(&mut Output, T) -> Result<(), CmdError>,
    ) -> Result<(), CmdError> {
        if self.is_legacy {
            return write(out, self.last.and_then(|last| self.each[last].take()).ok_or(none)?);
        }
        super::reply::each(out, self.each.into_iter(), write)
    }
}
