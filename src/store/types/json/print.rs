//! Prints values: compactly, in pieces, or with the white space that a client asks for.
//!
//! A text that is stored or sent to another server is exact. In a reply, an array may be [shown](Precision::shown) with
//! fewer digits.

use super::node::{Item, View};
use super::packed::{self, Packed};
use super::tree::{Body, Tree};
use super::{Form, Json, Kind, Node, Precision};
use std::sync::Arc;

/// A word in which every byte is 1.
pub(super) const ONES: u64 = u64::MAX / 255;

#[derive(Clone, Copy, PartialEq)]
enum Floats {
    Exact,
    Shown,
}

/// How many of the first `bytes` stand for themselves in a string.
#[inline]
pub(super) fn plain_len(bytes: &[u8]) -> usize {
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES << 7);
    let (words, rest) = bytes.as_chunks();
    for (nth, word) in words.iter().enumerate() {
        // Tests eight bytes at once. A borrow can only mark bytes after the first that is special.
        let word = u64::from_le_bytes(*word);
        let special = below(word, 0x20) | below(word ^ (ONES * 0x22), 1) | below(word ^ (ONES * 0x5c), 1);
        if special != 0 {
            return 8 * nth + special.trailing_zeros() as usize / 8;
        }
    }
    8 * words.len() + rest.iter().take_while(|byte| !matches!(byte, ..0x20 | b'"' | b'\\')).count()
}

pub(super) fn needs_escapes(string: &[u8]) -> bool {
    plain_len(string) < string.len()
}

/// The length of `string` between its quotes.
pub(super) fn escaped_len(string: &[u8]) -> usize {
    let mut len = 0;
    escape(string, |text| len += text.len());
    len
}

/// How many bytes longer the text of a string gets by escaping this `byte`.
#[inline]
pub(super) fn escape_overhead(byte: u8) -> usize {
    match byte {
        b'"' | b'\\' | 8..=10 | 12 | 13 => 1,
        ..0x20 => 5,
        _ => 0,
    }
}

fn escape(mut string: &[u8], mut emit: impl FnMut(&[u8])) {
    loop {
        let (plain, rest) = string.split_at(plain_len(string));
        emit(plain);
        let Some((&byte, rest)) = rest.split_first() else { return };
        match byte {
            b'"' | b'\\' => emit(&[b'\\', byte]),
            8..=10 | 12 | 13 => emit(&[b'\\', b"btn fr"[usize::from(byte - 8)]]),
            _ => emit(&[
                b'\\',
                b'u',
                b'0',
                b'0',
                b'0' + byte / 16,
                b"0123456789abcdef"[usize::from(byte % 16)],
            ]),
        }
        string = rest;
    }
}

/// The first and the last byte of the text of a string, array or object.
#[inline]
pub(super) fn delimiters(kind: Kind) -> [u8; 2] {
    match kind {
        Kind::Array => *b"[]",
        Kind::Object => *b"{}",
        _ => *b"\"\"",
    }
}

#[inline]
fn write_packed(value: Packed, floats: Floats, out: &mut Vec<u8>) {
    match value.tag {
        // Names and most strings, which need none of the tests below.
        packed::SHORT.. => {
            out.push(b'"');
            out.extend_from_slice(value.body);
            out.push(b'"');
        }
        packed::NULL => out.extend_from_slice(b"null"),
        packed::FALSE => out.extend_from_slice(b"false"),
        packed::TRUE => out.extend_from_slice(b"true"),
        _ if let Some(number) = value.number() => number.write(out),
        _ if floats == Floats::Shown
            && value.holds_only_f32()
            && Style::default().write_narrow(Node::of(value), 0, out) => {}
        _ => {
            let [open, close] = delimiters(value.kind());
            out.push(open);
            write_inside(value, floats, out);
            out.push(close);
        }
    }
}

/// Writes what is between the [`delimiters`].
#[inline]
fn write_inside(value: Packed, floats: Floats, out: &mut Vec<u8>) {
    match value.string() {
        Some(string) if value.tag == packed::ESCAPED => escape(string, |text| out.extend_from_slice(text)),
        Some(string) => out.extend_from_slice(string),
        None => write_items(value, floats, out),
    }
}

fn write_items(container: Packed, floats: Floats, out: &mut Vec<u8>) {
    let separators = if container.kind() == Kind::Object { b",:" } else { b",," };
    for (nth, value) in container.contents().enumerate() {
        if nth > 0 {
            out.push(separators[nth % 2]);
        }
        write_packed(value, floats, out);
    }
}

impl Json {
    /// Appends the exact compact text.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.root().write_compact(Floats::Exact, out);
    }
}

impl Node<'_> {
    /// The exact compact text.
    pub fn text(self) -> Vec<u8> {
        let mut text = Vec::with_capacity(self.text_len());
        self.write_compact(Floats::Exact, &mut text);
        text
    }

    /// Appends the compact text for a reply.
    pub fn write(self, out: &mut Vec<u8>) {
        self.write_compact(Floats::Shown, out);
    }

    fn write_compact(self, floats: Floats, out: &mut Vec<u8>) {
        match self.0 {
            View::Packed(packed) => write_packed(packed, floats, out),
            View::Tree(tree) => {
                out.reserve(tree.text_len);
                TextWriter { floats, ..TextWriter::new(self.to_json()) }.write(out, usize::MAX);
            }
        }
    }
}

/// Gives the exact compact text of a document in pieces, and lets go of the parts that it has written.
pub struct TextWriter {
    /// What is left to write, the last first.
    tasks: Vec<Task>,
    floats: Floats,
}

enum Task {
    Byte(u8),
    Value(Json),
    Inside(Arc<Tree>),
}

impl TextWriter {
    pub fn new(document: Json) -> TextWriter {
        TextWriter { tasks: vec![Task::Value(document)], floats: Floats::Exact }
    }

    /// A writer that begins with the block that has this `offset` of the text, and the offset within that block.
    pub(super) fn from_offset(document: Json, mut offset: usize) -> (TextWriter, usize) {
        let mut writer = TextWriter::new(document);
        while let Some(task) = writer.tasks.pop() {
            let len = match &task {
                Task::Byte(_) => 1,
                Task::Value(value) => value.text_len(),
                Task::Inside(tree) => tree.text_len - 2,
            };
            match task {
                _ if len <= offset => offset -= len,
                Task::Value(Json(Form::Tree(tree))) => {
                    let [open, close] = delimiters(tree.kind);
                    writer.tasks.extend([Task::Byte(close), Task::Inside(tree), Task::Byte(open)]);
                }
                Task::Inside(tree) if !matches!(tree.body, Body::Block(_)) => {
                    writer.enter(&tree, &mut Vec::new())
                }
                task => {
                    writer.tasks.push(task);
                    break;
                }
            }
        }
        (writer, offset)
    }

    /// The part of a tree whose items or bytes come next, if they do.
    pub(super) fn next_part(&self) -> Option<&Arc<Tree>> {
        if let Task::Inside(tree) = self.tasks.last()? { Some(tree) } else { None }
    }

    /// Appends the next `bytes` of the text, and less than 64 KB more. Returns whether the text is complete.
    pub fn write(&mut self, out: &mut Vec<u8>, bytes: usize) -> bool {
        let end = out.len().saturating_add(bytes);
        while let Some(task) = self.tasks.pop_if(|_| out.len() < end) {
            match task {
                Task::Byte(byte) => out.push(byte),
                Task::Value(Json(Form::Packed(block))) => write_packed(Packed::of(&block), self.floats, out),
                Task::Value(value)
                    if self.floats == Floats::Shown
                        && Style::default().write_narrow(value.root(), 0, out) => {}
                Task::Value(Json(Form::Tree(tree))) => {
                    let [open, close] = delimiters(tree.kind);
                    out.push(open);
                    self.tasks.extend([Task::Byte(close), Task::Inside(tree)]);
                }
                Task::Inside(tree) => self.enter(&tree, out),
            }
        }
        self.tasks.is_empty()
    }

    fn enter(&mut self, tree: &Tree, out: &mut Vec<u8>) {
        match &tree.body {
            Body::Block(block) => write_inside(Packed::of(block), self.floats, out),
            Body::Single(single) => {
                self.tasks.push(Task::Value(single.value.clone()));
                if let Some(name) = &single.name {
                    self.tasks.extend([Task::Byte(b':'), Task::Value(name.clone())]);
                }
            }
            Body::Branch(parts) => {
                for (nth, part) in parts.iter().enumerate().rev() {
                    self.tasks.push(Task::Inside(part.clone()));
                    if nth > 0 && tree.kind != Kind::String {
                        self.tasks.push(Task::Byte(b','));
                    }
                }
            }
        }
    }
}

/// The white space of a text, as `JSON.GET` takes it.
#[derive(Clone, Copy, Default, PartialEq)]
pub struct Style<'a> {
    /// Before an item, once for each level.
    pub indent: &'a [u8],
    /// At the end of a line.
    pub newline: &'a [u8],
    /// After a colon.
    pub space: &'a [u8],
}

impl Style<'_> {
    /// The length of the exact text of `value`, which is within `depth` others.
    pub fn text_len(&self, value: Node, depth: usize) -> usize {
        let white = if *self == Style::default() { 0 } else { self.white_len(value, depth) };
        white.saturating_add(value.text_len())
    }

    fn white_len(&self, value: Node, depth: usize) -> usize {
        let mut len = self.own_white_len(value.kind(), value.items().len(), depth);
        for item in value.items() {
            len = len.saturating_add(self.white_len(item.value, depth + 1));
        }
        len
    }

    /// The length of the white space around the `count` items of an array or object.
    pub fn own_white_len(&self, kind: Kind, count: usize, depth: usize) -> usize {
        let line = self.newline.len() + depth * self.indent.len();
        let each = line + self.indent.len() + if kind == Kind::Object { self.space.len() } else { 0 };
        if count == 0 { 0 } else { each.saturating_mul(count).saturating_add(line) }
    }

    /// Appends the text of `value`, which is within `depth` others.
    pub fn write(&self, value: Node, depth: usize, out: &mut Vec<u8>) {
        if *self == Style::default() || !value.is_container() {
            return value.write(out);
        } else if self.write_narrow(value, depth, out) {
            return;
        }
        let items = value.items().map(|Item { name, value }| (name, value));
        self.write_items(value.kind(), items, depth, out, |value, out| self.write(value, depth + 1, out));
    }

    /// Appends `value` if it is an array that is shown in a narrow format; returns whether it is.
    fn write_narrow(&self, value: Node, depth: usize, out: &mut Vec<u8>) -> bool {
        let Some(precision) = Precision::shown(value) else { return false };
        let floats = value.elements().filter_map(Node::as_f64).map(|float| (None, float));
        self.write_items(Kind::Array, floats, depth, out, |float, out| precision.write(float, out));
        true
    }

    /// Appends an array or object of `items`: names, if any, and what `write` turns into values.
    pub fn write_items<'n, T>(
        &self,
        kind: Kind,
        items: impl Iterator<Item = (Option<Node<'n>>, T)>,
        depth: usize,
        out: &mut Vec<u8>,
        write: impl Fn(T, &mut Vec<u8>),
    ) {
        let [open, close] = delimiters(kind);
        out.push(open);
        let start = out.len();
        for (name, value) in items {
            if out.len() > start {
                out.push(b',');
            }
            self.break_line(depth + 1, out);
            if let Some(name) = name {
                name.write(out);
                out.push(b':');
                out.extend_from_slice(self.space);
            }
            write(value, out);
        }
        if out.len() > start {
            self.break_line(depth, out);
        }
        out.push(close);
    }

    fn break_line(&self, depth: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(self.newline);
        (0..depth).for_each(|_| out.extend_from_slice(self.indent));
    }
}
