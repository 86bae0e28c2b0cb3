//! The conditions of `[?(...)]`. An operand may have many values; a comparison holds if it does for any pair of them.

use super::select::Search;
use super::{Budget, PathError, Segment, VISIT_NS, are_static, passes};
use crate::types::json::{Json, Kind, Node};
use regex_lite::{Regex, RegexBuilder};
use shoal_base::process::thread_cpu_ns;
use smallvec::SmallVec;
use std::cmp::Ordering;

/// The sizes of compiled regular expressions that are told apart, in bytes. The last is the limit.
const PATTERN_SIZES: [usize; 5] = [1 << 10, 4 << 10, 16 << 10, 64 << 10, 256 << 10];
/// The maximum length of a regular expression.
const MAX_PATTERN_LEN: usize = 16 << 10;
/// The maximum number of its capturing groups. A search takes memory for each, in every state.
const MAX_GROUPS: usize = 64;
/// The [`passes`] of a join. One side is often a short list, so only a join within a join counts as multiplying its work.
const JOIN_PASSES: usize = 32;

#[derive(Clone, Debug)]
pub(super) enum Filter {
    /// Groups joined by `||`, of conditions joined by `&&`.
    AnyOfAll(Vec<Vec<Filter>>),
    Exists(Term),
    Compare(Term, Operator, Term),
    /// `=~` with a literal, which is compiled once.
    Matches(Term, Pattern),
}

#[derive(Clone, Debug)]
pub(super) enum Term {
    Literal(Json),
    Current(Vec<Segment>),
    Root(Vec<Segment>),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Operator {
    Equal,
    /// Holds if no pair is equal, so also if a value is missing.
    Unequal,
    Less,
    AtMost,
    Greater,
    AtLeast,
    Matches,
}

fn any<T>(items: &[T], mut holds: impl FnMut(&T) -> Result<bool, PathError>) -> Result<bool, PathError> {
    for item in items {
        if holds(item)? {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Filter {
    /// The [`passes`] over the items that it is applied to.
    pub(crate) fn passes(&self) -> usize {
        match self {
            Filter::AnyOfAll(groups) => {
                groups.iter().flatten().map(Filter::passes).fold(0, usize::saturating_add)
            }
            // These look at the same values for each item, or at all pairs.
            Filter::Matches(term @ (Term::Root(_) | Term::Literal(_)), _) => term.passes().max(JOIN_PASSES),
            Filter::Compare(a @ Term::Root(_), _, b @ Term::Root(_)) => {
                a.passes().saturating_mul(b.passes()).max(JOIN_PASSES)
            }
            Filter::Compare(Term::Current(a), _, Term::Current(b)) if !are_static(a) && !are_static(b) => {
                passes(a).max(passes(b)).saturating_mul(JOIN_PASSES)
            }
            Filter::Exists(term) | Filter::Matches(term, _) => term.passes(),
            Filter::Compare(left, _, right) => left.passes().max(right.passes()),
        }
    }

    pub(crate) fn holds<'a>(
        &self,
        current: Node<'a>,
        search: &mut Search<'a, '_>,
    ) -> Result<bool, PathError> {
        search.budget.spend(1)?;
        // Operands count as matches for as long as they take memory.
        let matches = search.budget.matches;
        self.evaluate(current, search).inspect(|_| search.budget.matches = matches)
    }

    fn evaluate<'a>(&self, current: Node<'a>, search: &mut Search<'a, '_>) -> Result<bool, PathError> {
        match self {
            Filter::AnyOfAll(groups) => {
                // All conditions of a group hold if none fails.
                any(groups, |all| Ok(!any(all, |one| Ok(!one.holds(current, search)?))?))
            }
            Filter::Exists(term) => Ok(!term.values(current, search)?.is_empty()),
            Filter::Matches(term, pattern) => {
                any(&term.values(current, search)?, |value| pattern.matches(*value, search.budget))
            }
            Filter::Compare(left, operator, right) => {
                let (left, right) = (left.values(current, search)?, right.values(current, search)?);
                let found = any(&right, |b| any(&left, |a| operator.relates(*a, *b, search)))?;
                Ok(found != (*operator == Operator::Unequal))
            }
        }
    }
}

impl Term {
    fn passes(&self) -> usize {
        match self {
            Term::Current(steps) => passes(steps),
            Term::Root(steps) if !are_static(steps) => passes(steps).saturating_mul(JOIN_PASSES),
            Term::Root(_) | Term::Literal(_) => 1,
        }
    }

    fn values<'t, 'a: 't>(
        &'t self,
        current: Node<'a>,
        search: &mut Search<'a, '_>,
    ) -> Result<SmallVec<Node<'t>, 1>, PathError> {
        match self {
            Term::Literal(value) => Ok(SmallVec::from([value.root()])),
            Term::Current(steps) => search.collect(steps, current),
            Term::Root(steps) => {
                let before = search.budget.spent();
                let values = search.collect(steps, search.root)?;
                search.budget.note_join(search.budget.spent() - before)?;
                Ok(values)
            }
        }
    }
}

impl Operator {
    fn relates(self, a: Node, b: Node, search: &mut Search) -> Result<bool, PathError> {
        search.budget.spend(match (a.kind(), b.kind()) {
            (Kind::String, Kind::String) => 1 + (a.len() + b.len()) / 256,
            _ if a.is_container() && b.is_container() => 1 + a.text_len().min(b.text_len()) / 4,
            _ => 1,
        })?;
        Ok(match self {
            Operator::Equal | Operator::Unequal => order(a, b).map_or_else(|| a.equals(b), Ordering::is_eq),
            Operator::Less => order(a, b).is_some_and(Ordering::is_lt),
            Operator::AtMost => order(a, b).is_some_and(Ordering::is_le),
            Operator::Greater => order(a, b).is_some_and(Ordering::is_gt),
            Operator::AtLeast => order(a, b).is_some_and(Ordering::is_ge),
            Operator::Matches if (a.kind(), b.kind()) != (Kind::String, Kind::String) => false,
            Operator::Matches => {
                let known = match search.pattern.take().filter(|(text, _)| text.root().equals(b)) {
                    Some(known) => known,
                    None => {
                        let pattern = Pattern::compile(b)?;
                        search.budget.spend(b.len() + pattern.bytes / 16)?;
                        (b.to_json(), pattern)
                    }
                };
                search.pattern.insert(known).1.matches(a, search.budget)?
            }
        })
    }
}

fn order(a: Node, b: Node) -> Option<Ordering> {
    match (a.kind(), b.kind()) {
        (Kind::Null, Kind::Null) | (Kind::Boolean, Kind::Boolean) => Some(a.as_bool().cmp(&b.as_bool())),
        (Kind::String, Kind::String) => Some(a.as_bytes().cmp(&b.as_bytes())),
        _ => a.as_number()?.compare(b.as_number()?),
    }
}

/// A regular expression. One that is invalid matches nothing, as in Redis.
#[derive(Clone, Debug, Default)]
pub(super) struct Pattern {
    regex: Option<Regex>,
    /// An upper bound of its size, and so of the work for each byte that is searched.
    pub(crate) bytes: usize,
}

impl Pattern {
    pub(crate) fn compile(text: Node) -> Result<Pattern, PathError> {
        let Some(text) = text.as_str() else { return Ok(Pattern::default()) };
        // The library does not tell the size, except by refusing it.
        for bytes in PATTERN_SIZES.into_iter().filter(|_| text.len() <= MAX_PATTERN_LEN) {
            match RegexBuilder::new(&text).size_limit(bytes).build() {
                Err(error)
                    if ["size limit", "too much nesting"].iter().any(|s| error.to_string().contains(s)) => {}
                Ok(regex) if regex.captures_len() > 1 + MAX_GROUPS => break,
                built => return Ok(Pattern { regex: built.ok(), bytes }),
            }
        }
        Err(PathError::RegexTooLarge)
    }

    fn matches(&self, value: Node, budget: &mut Budget) -> Result<bool, PathError> {
        let (Some(regex), Some(string)) = (&self.regex, value.as_str()) else { return Ok(false) };
        let worst = (1 + string.len()) * (self.bytes >> 10);
        if self.bytes == PATTERN_SIZES[0] {
            return budget.spend(worst).map(|()| regex.is_match(&string));
        }
        // A larger one may take a thousand times as long for one string as for another, which only its CPU time tells.
        budget.risk(worst)?;
        let began_ns = thread_cpu_ns();
        let is_match = regex.is_match(&string);
        let taken = thread_cpu_ns().saturating_sub(began_ns) as usize / VISIT_NS;
        // Anything beyond that bound is not the work of the expression.
        budget.spend(taken.min(16 * worst)).map(|()| is_match)
    }
}
