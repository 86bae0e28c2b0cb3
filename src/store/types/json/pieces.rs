//! Sends a large document to a replica in numbered pieces, while it keeps changing.
//!
//! A piece stands for a node of the tree. Nodes never change, so a further version of the document costs only its new ones.
//! Pieces reach the log and other releases, and therefore hold text, not the bytes of blocks. In a patch, they may take
//! that text from the document that the replica has.

use super::print::{TextWriter, delimiters};
use super::tree::{Body, Tree};
use super::{Form, Json, Kind, MAX_LOADED_DEPTH, Node};
use crate::diff::{self, Matches};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

/// No tree that fits into memory has more levels of branches.
const MAX_HEIGHT: usize = 16;

/// The first byte of a piece. Numbers of other pieces have 64 bits, and are little-endian.
mod kind {
    /// The text of a whole value.
    pub(crate) const VALUE: u8 = 0;
    /// The text of an array or object that has some items of a larger one.
    pub(crate) const ITEMS: u8 = 1;
    /// Some bytes of a string.
    pub(crate) const BYTES: u8 = 2;
    /// One item: the number of its value, and that of its name if it has one.
    pub(crate) const ITEM: u8 = 3;
    /// The numbers of pieces that follow each other.
    pub(crate) const PARTS: u8 = 4;
    /// Another piece, as a [`Patch`](super::Patch) in postcard's encoding.
    pub(crate) const PATCH: u8 = 5;
}

/// The kind of a piece, and the rest of it: ranges of the text of the replica's document, and other bytes.
type Patch = (u8, Vec<diff::Piece<Vec<u8>>>);

/// The primary's side.
#[derive(Default)]
pub struct PieceWriter {
    /// The numbers of nodes, by their addresses. The weak reference keeps an address from being used again.
    numbers: HashMap<usize, (u64, Weak<Tree>)>,
    last_number: u64,
    /// The next piece is the last. One of the version that was compared has the offset of its text, as if that had delimiters
    /// of its own.
    unsent: Vec<(u64, Form, Option<usize>)>,
    root: u64,
    /// The parts of that version's text that the replica has.
    matches: Matches,
}

impl PieceWriter {
    /// A writer for a replica that has these `matches` of the text of `compared`.
    pub fn patching(compared: &Json, matches: Matches) -> PieceWriter {
        let mut writer = PieceWriter { matches, ..PieceWriter::default() };
        writer.root = writer.number(compared.0.clone(), Some(0));
        writer
    }

    /// Has the following pieces complete this version of the document.
    pub fn aim_at(&mut self, document: &Json) {
        // The version that was compared goes first, so that the nodes which it shares with this one get their offsets.
        let mut earlier = std::mem::take(&mut self.unsent);
        self.root = self.number(document.0.clone(), None);
        self.unsent.append(&mut earlier);
    }

    /// The number of the piece that stands for that version.
    pub fn root(&self) -> u64 {
        self.root
    }

    /// The next piece, and its number.
    pub fn next(&mut self) -> Option<(u64, Vec<u8>)> {
        let (number, form, offset) = self.unsent.pop()?;
        let inside = offset.map(|offset| offset + 1);
        let piece = match &form {
            Form::Packed(block) => {
                let node = Node::of_block(block);
                self.text_piece(kind::VALUE, &[], offset.map(|at| at..at + node.text_len()), || node.text())
            }
            Form::Tree(tree) => match &tree.body {
                Body::Block(_) if tree.kind == Kind::String => {
                    let has_escapes = tree.text_len - 2 > tree.len;
                    let range = inside.filter(|_| !has_escapes).map(|at| at..at + tree.len);
                    self.text_piece(kind::BYTES, &[], range, || tree.joined())
                }
                Body::Block(block) => {
                    let range = inside.map(|at| at..at + tree.text_len - 2);
                    self.text_piece(kind::ITEMS, &delimiters(tree.kind), range, || {
                        Node::of_block(block).text()
                    })
                }
                Body::Single(item) => {
                    let before_value = item.name.as_ref().map_or(0, |name| name.text_len() + 1);
                    let value = (item.value.0.clone(), inside.map(|at| at + before_value));
                    let name = item.name.as_ref().map(|name| (name.0.clone(), inside));
                    self.list(kind::ITEM, [value].into_iter().chain(name))
                }
                Body::Branch(parts) => {
                    let comma = usize::from(tree.kind != Kind::String);
                    let placed = parts.iter().scan(offset, |next, part| {
                        let after = next.map(|at| at + part.text_len - 2 + comma);
                        Some((Form::Tree(Arc::clone(part)), std::mem::replace(next, after)))
                    });
                    self.list(kind::PARTS, placed)
                }
            },
        };
        Some((number, piece))
    }

    /// The piece for a `text`, which has these `delimiters` or none. Without them, it is a `range` of the version that was compared.
    fn text_piece(
        &self,
        kind: u8,
        delimiters: &[u8],
        range: Option<Range<usize>>,
        text: impl FnOnce() -> Vec<u8>,
    ) -> Vec<u8> {
        let pieces = range.map(|range| self.matches.pieces(range)).unwrap_or_default();
        if pieces.iter().all(|piece| piece.as_new().is_some()) {
            return [&[kind], &*text()].concat();
        }
        let (open, close) = delimiters.split_at(delimiters.len() / 2);
        let text = std::cell::LazyCell::new(text);
        let inside = pieces.into_iter().map(|piece| piece.map(|range| text[open.len()..][range].to_vec()));
        let [open, close] =
            [open, close].map(|bytes| (!bytes.is_empty()).then(|| diff::Piece::New(bytes.to_vec())));
        let patch: Patch = (kind, open.into_iter().chain(inside).chain(close).collect());
        [&[kind::PATCH], &*postcard::to_vec(&patch).expect("writing to a vector cannot fail")].concat()
    }

    fn list(&mut self, kind: u8, forms: impl Iterator<Item = (Form, Option<usize>)>) -> Vec<u8> {
        let numbers = forms.flat_map(|(form, offset)| self.number(form, offset).to_le_bytes());
        [kind].into_iter().chain(numbers).collect()
    }

    /// The number of the piece for `form`, which is queued if it is new.
    fn number(&mut self, form: Form, offset: Option<usize>) -> u64 {
        let new = self.last_number + 1;
        let number = match &form {
            Form::Packed(_) => new,
            Form::Tree(tree) => {
                self.numbers.entry(Arc::as_ptr(tree).addr()).or_insert_with(|| (new, Arc::downgrade(tree))).0
            }
        };
        if number == new {
            self.last_number = new;
            self.unsent.push((new, form, offset));
        }
        number
    }
}

/// The replica's side.
#[derive(Default)]
pub struct Pieces {
    all: HashMap<u64, Piece>,
    /// The document that is being patched.
    old: Option<Json>,
    /// The length of the texts that have been parsed, which is about the memory that they take beside `old`.
    pub parsed_bytes: usize,
}

enum Piece {
    Value(Json),
    Leaves(Vec<Arc<Tree>>),
    Item { value: u64, name: Option<u64> },
    Parts(Vec<u64>),
}

impl Pieces {
    /// No pieces yet, for a new version of this `old` document.
    pub fn patching(old: Json) -> Pieces {
        Pieces { old: Some(old), ..Pieces::default() }
    }

    /// Adds a piece; `None` if it makes no sense.
    pub fn add(&mut self, number: u64, piece: &[u8]) -> Option<()> {
        let (&kind, rest) = piece.split_first()?;
        let mut numbers = rest.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let piece = match kind {
            kind::VALUE => Piece::Value(Json::parse(rest).ok()?),
            kind::ITEMS => match Json::parse(rest).ok().filter(|json| json.root().item(0).is_some())?.0 {
                Form::Packed(block) => Piece::Leaves(vec![Tree::of_block(&block)]),
                Form::Tree(tree) => Piece::Leaves(leaves_of(&tree)),
            },
            kind::BYTES => Piece::Leaves(Tree::of_string(rest)),
            kind::ITEM => Piece::Item { value: numbers.next()?, name: numbers.next() },
            kind::PARTS => Piece::Parts(numbers.collect()),
            kind::PATCH => return self.add_patch(number, postcard::from_bytes(rest).ok()?),
            _ => return None,
        };
        self.parsed_bytes += rest.len();
        self.all.insert(number, piece);
        Some(())
    }

    fn add_patch(&mut self, number: u64, patch: Patch) -> Option<()> {
        let old = self.old.as_ref().filter(|_| patch.0 != kind::PATCH)?;
        if let Some(leaf) = equal_leaf(old, &patch) {
            self.all.insert(number, Piece::Leaves(vec![leaf]));
            return Some(());
        }
        let mut piece = vec![patch.0];
        for part in patch.1 {
            match part {
                diff::Piece::New(bytes) => piece.extend(bytes),
                diff::Piece::Kept(range) => {
                    let (mut writer, skipped) = TextWriter::from_offset(old.clone(), range.start);
                    let (end, mut text) = (skipped.checked_add(range.len())?, Vec::new());
                    writer.write(&mut text, end);
                    piece.extend_from_slice(text.get(skipped..end)?);
                }
            }
        }
        self.add(number, &piece)
    }

    /// The document for which the piece `root` stands; `None` if pieces are missing or do not fit.
    pub fn finish(self, root: u64) -> Option<Json> {
        self.value(root, 0)
    }

    fn value(&self, number: u64, depth: usize) -> Option<Json> {
        if let Piece::Value(value) = self.all.get(&number)? {
            return Some(value.clone());
        }
        let mut leaves = Vec::new();
        self.gather(number, (depth, 0), &mut leaves)?;
        let kind = leaves.first()?.kind;
        leaves.iter().all(|leaf| leaf.kind == kind).then(|| Tree::join(kind, leaves).indexed())
    }

    /// Adds the leaves of a piece that lies within `depth` values, and below `height` branches of its own value.
    fn gather(
        &self,
        number: u64,
        (depth, height): (usize, usize),
        leaves: &mut Vec<Arc<Tree>>,
    ) -> Option<()> {
        match self.all.get(&number).filter(|_| depth <= MAX_LOADED_DEPTH && height <= MAX_HEIGHT)? {
            Piece::Value(_) => return None,
            Piece::Leaves(own) => leaves.extend_from_slice(own),
            Piece::Item { value, name } => {
                let name = match name {
                    Some(name) => {
                        Some(self.value(*name, depth + 1).filter(|name| name.root().kind() == Kind::String)?)
                    }
                    None => None,
                };
                leaves.push(Tree::of_single(name, self.value(*value, depth + 1)?));
            }
            Piece::Parts(parts) => {
                parts.iter().try_for_each(|part| self.gather(*part, (depth, height + 1), leaves))?;
            }
        }
        Some(())
    }
}

/// The leaf of the `old` document that is just what `patch` describes, if there is one. Both documents then share its memory.
fn equal_leaf(old: &Json, (kind, parts): &Patch) -> Option<Arc<Tree>> {
    let (open, range) = match (*kind, &parts[..]) {
        (kind::BYTES, [diff::Piece::Kept(range)]) => (b'"', range),
        (kind::ITEMS, [diff::Piece::New(open), diff::Piece::Kept(range), diff::Piece::New(_)]) => {
            (*open.first()?, range)
        }
        _ => return None,
    };
    let (writer, skipped) = TextWriter::from_offset(old.clone(), range.start);
    let leaf = writer.next_part()?;
    (skipped == 0 && leaf.text_len - 2 == range.len() && delimiters(leaf.kind)[0] == open)
        .then(|| Arc::clone(leaf))
}

fn leaves_of(tree: &Arc<Tree>) -> Vec<Arc<Tree>> {
    match &tree.body {
        Body::Branch(parts) => parts.iter().flat_map(leaves_of).collect(),
        _ => vec![Arc::clone(tree)],
    }
}
