//! Finds the matches of a path, depth first. Only filters recurse, and their nesting is limited.

use super::filter::Pattern;
use super::{Budget, Forecast, PathError, Segment};
use crate::types::json::node::Items;
use crate::types::json::{Json, Kind, Node};
use smallvec::SmallVec;
use std::ops::Range;

pub(super) struct Search<'a, 'b> {
    pub(crate) root: Node<'a>,
    pub(crate) budget: &'b mut Budget,
    /// The last regular expression that was taken from the document, which usually serves many values.
    pub(crate) pattern: Option<(Json, Pattern)>,
}

/// A step that is being applied to a value.
struct Frame<'a, 'p> {
    /// This step and those after it.
    steps: &'p [Segment],
    value: Node<'a>,
    depth: usize,
    /// The names or indexes of the step that are left, or else the positions of the `items`.
    left: Range<usize>,
    items: Items<'a>,
    forecast: Forecast,
}

/// The position for an index that may count from the end. Redis takes one before the first element for the first.
fn position(index: i64, len: usize) -> usize {
    if index < 0 { len.saturating_sub(index.unsigned_abs() as usize) } else { len.min(index as usize) }
}

impl<'a, 'p> Frame<'a, 'p> {
    fn new(steps: &'p [Segment], value: Node<'a>, depth: usize) -> Frame<'a, 'p> {
        let left = match (&steps[0], value.kind()) {
            (Segment::Names(names), Kind::Object) => 0..names.len(),
            (Segment::Indexes(indexes), Kind::Array) => 0..indexes.len(),
            (&Segment::Slice { start, end, .. }, Kind::Array) => {
                position(start, value.len())..position(end, value.len())
            }
            (Segment::All | Segment::Descendants | Segment::Filter(_), _) => 0..value.len(),
            _ => 0..0,
        };
        Frame {
            steps,
            value,
            depth,
            items: value.items_from(left.start),
            left,
            forecast: Forecast::default(),
        }
    }
}

impl<'a, 'b> Search<'a, 'b> {
    pub(crate) fn new(root: Node<'a>, budget: &'b mut Budget) -> Search<'a, 'b> {
        Search { root, budget, pattern: None }
    }

    /// What `steps` lead to from `value`.
    pub(crate) fn collect<'t>(
        &mut self,
        steps: &[Segment],
        value: Node<'a>,
    ) -> Result<SmallVec<Node<'t>, 1>, PathError>
    where
        'a: 't,
    {
        let (mut all, has_room, mut fits) = (SmallVec::<Node<'t>, 1>::new(), self.budget.has_room(), true);
        self.run(steps, value, &mut |found, _| {
            all.push(found);
            fits = all.len() < all.capacity() || has_room(2 * size_of_val(&all[..]));
            fits
        })?;
        // While the list doubles, the old one is still there.
        if fits { Ok(all) } else { Err(PathError::NoMemory(3 * size_of_val(&all[..]))) }
    }

    /// Visits what `steps` lead to from `value`, while `visit` returns true.
    pub(crate) fn run(
        &mut self,
        mut steps: &[Segment],
        mut value: Node<'a>,
        visit: &mut dyn FnMut(Node<'a>, &[usize]) -> bool,
    ) -> Result<(), PathError> {
        let mut frames = SmallVec::<Frame, 3>::new();
        let mut place = SmallVec::<usize, 8>::new();
        loop {
            if steps.is_empty() {
                self.budget.matches = self.budget.matches.checked_sub(1).ok_or(PathError::TooCostly)?;
                self.budget.spend(place.len() / 2)?;
                if !visit(value, &place) {
                    return Ok(());
                }
            } else if value.is_container() {
                frames.push(Frame::new(steps, value, place.len()));
                if let [Segment::Descendants, rest @ ..] = steps {
                    frames.push(Frame::new(rest, value, place.len()));
                }
            }
            (steps, value) = loop {
                let Some(frame) = frames.last_mut() else { return Ok(()) };
                if let Some((position, item)) = self.next(frame)? {
                    place.truncate(frame.depth);
                    place.push(position);
                    let is_done = !matches!(frame.steps[0], Segment::Descendants);
                    break (&frame.steps[usize::from(is_done)..], item);
                }
                frames.pop();
            };
        }
    }

    /// The position and the value of the next item that the frame's step selects.
    fn next(&mut self, frame: &mut Frame<'a, '_>) -> Result<Option<(usize, Node<'a>)>, PathError> {
        let len = frame.value.len();
        while let Some(nth) = frame.left.next() {
            let is_forecast = self.budget.is_repetitive();
            if is_forecast {
                frame.forecast.check(self.budget, frame.left.len())?;
            }
            let mut in_turn = || {
                let value = frame.items.next()?.value;
                if is_forecast {
                    frame.forecast.excuse(value.text_len());
                }
                Some((nth, value))
            };
            // A lookup may scan a block.
            let lookup = 1 + len.min(128) / 8;
            let (cost, found) = match &frame.steps[0] {
                Segment::Names(names) => {
                    (lookup + names[nth].len() / 256, frame.value.member(names[nth].as_bytes()))
                }
                Segment::Indexes(indexes) => {
                    let position = position(indexes[nth], len);
                    (lookup, frame.value.item(position).map(|item| (position, item.value)))
                }
                Segment::All | Segment::Descendants | Segment::Slice { stride: 1, .. } => (1, in_turn()),
                Segment::Slice { stride, .. } => {
                    frame.left.start = nth.saturating_add(*stride);
                    (lookup, frame.value.item(nth).map(|item| (nth, item.value)))
                }
                Segment::Filter(filter) => match in_turn() {
                    Some(found) if filter.holds(found.1, self)? => (1, Some(found)),
                    _ => (1, None),
                },
            };
            self.budget.spend(cost)?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }
}
