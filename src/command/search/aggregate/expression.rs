//! The expressions of FILTER: comparisons, arithmetic and logic on the columns of a row.

use crate::command::search::property::Datum;
use crate::command::search::scan::TOO_COSTLY;
use crate::engine::error::CmdError;
use crate::store::budget::Budget;
use crate::store::index::terms::is_letter;
use crate::store::index::words::{keyword, shown, unsupported};
use crate::text::number::parse_f64;
use std::cmp::Ordering;

/// The most that the filters of a request may take, and the most memory for each of these bytes when they are parsed.
pub(super) const MAX_BYTES: usize = 1 << 20;
pub(super) const BYTES_PER_BYTE: usize = 64;
const MAX_DEPTH: usize = 128;
/// A longer text is not taken for a number.
const MAX_NUMBER_BYTES: usize = 512;
/// The time that it takes to evaluate an operand.
const OPERAND_NS: usize = 20;

/// With how tightly they bind. No sign comes after a shorter one that it begins with.
const OPERATORS: [(&str, u8, Operator); 14] = [
    ("||", 1, Operator::Or),
    ("&&", 2, Operator::And),
    ("==", COMPARING, Operator::Compare(|order| order == Some(Ordering::Equal))),
    ("!=", COMPARING, Operator::Compare(|order| order != Some(Ordering::Equal))),
    ("<=", COMPARING, Operator::Compare(|order| order.is_some_and(Ordering::is_le))),
    (">=", COMPARING, Operator::Compare(|order| order.is_some_and(Ordering::is_ge))),
    ("<", COMPARING, Operator::Compare(|order| order.is_some_and(Ordering::is_lt))),
    (">", COMPARING, Operator::Compare(|order| order.is_some_and(Ordering::is_gt))),
    ("+", 4, Operator::Compute(|a, b| a + b)),
    ("-", 4, Operator::Compute(|a, b| a - b)),
    ("*", 5, Operator::Compute(|a, b| a * b)),
    ("/", 5, Operator::Compute(|a, b| a / b)),
    ("%", 5, Operator::Compute(|a, b| a % b)),
    ("^", 6, Operator::Compute(f64::powf)),
];
const COMPARING: u8 = 3;

#[derive(Clone, Copy)]
pub(super) enum Operator {
    Or,
    And,
    Compare(fn(Option<Ordering>) -> bool),
    Compute(fn(f64, f64) -> f64),
}

pub(super) enum Expression {
    Constant(Datum),
    Column(usize),
    Exists(usize),
    Not(Box<Expression>),
    /// Each operator takes the result so far and its own operand. A long row of them thus needs no deep recursion.
    Chain(Box<Expression>, Vec<(Operator, Expression)>),
}

#[derive(Clone, Copy)]
pub(super) enum Operand<'a> {
    /// Also what cannot be computed. It neither equals nor exceeds anything.
    Missing,
    Null,
    Number(f64),
    Text(&'a [u8]),
}

impl Operand<'_> {
    pub(super) fn of(datum: &Datum) -> Operand<'_> {
        match datum {
            Datum::Missing => Operand::Missing,
            Datum::Null => Operand::Null,
            Datum::Number(number) | Datum::Spelled(number, _) => Operand::Number(*number),
            Datum::Text(text) => Operand::Text(text),
        }
    }

    fn of_truth(is_true: bool) -> Self {
        Operand::Number(is_true.into())
    }

    pub(super) fn number(self) -> Option<f64> {
        match self {
            Operand::Number(number) => Some(number),
            Operand::Text(text) if text.len() <= MAX_NUMBER_BYTES => parse_f64(text),
            Operand::Text(_) | Operand::Null | Operand::Missing => None,
        }
    }

    fn is_true(self) -> bool {
        !matches!(self, Operand::Missing | Operand::Null | Operand::Number(0.0) | Operand::Text([]))
    }

    fn compare(self, other: Operand) -> Option<Ordering> {
        match (self, other) {
            (Operand::Missing, _) | (_, Operand::Missing) => None,
            (Operand::Null, Operand::Null) => Some(Ordering::Equal),
            (Operand::Null, _) => Some(Ordering::Less),
            (_, Operand::Null) => Some(Ordering::Greater),
            (Operand::Text(one), Operand::Text(other)) => Some(one.cmp(other)),
            _ => self.number()?.partial_cmp(&other.number()?),
        }
    }
}

/// Whether a row with these `values` passes all `filters`.
pub(super) fn all_hold(
    filters: &[Expression],
    values: &[Datum],
    budget: &mut Budget,
) -> Result<bool, CmdError> {
    let holds = filters.iter().all(|filter| filter.evaluate(values, budget).is_true());
    if budget.is_overdrawn() { Err(TOO_COSTLY) } else { Ok(holds) }
}

/// Gives the number of the column with a name.
type Columns<'c> = &'c mut dyn FnMut(&[u8]) -> Result<usize, String>;

impl Expression {
    pub(super) fn parse(text: &[u8], columns: Columns) -> Result<Expression, String> {
        let mut parser = Parser { rest: text.trim_ascii_start(), len: text.len(), depth: 0, columns };
        let expression = parser.chain(0)?;
        if parser.rest.is_empty() { Ok(expression) } else { Err(parser.unexpected()) }
    }

    /// The result means nothing if the `budget` is overdrawn then.
    fn evaluate<'a>(&'a self, values: &'a [Datum], budget: &mut Budget) -> Operand<'a> {
        budget.spend(OPERAND_NS);
        match self {
            Expression::Constant(datum) => Operand::of(datum),
            Expression::Column(number) if budget.allows(values[*number].bytes() / 8) => {
                Operand::of(&values[*number])
            }
            Expression::Column(_) => Operand::Missing,
            Expression::Exists(number) => Operand::of_truth(!matches!(values[*number], Datum::Missing)),
            Expression::Not(inner) => Operand::of_truth(!inner.evaluate(values, budget).is_true()),
            Expression::Chain(first, rest) => {
                let mut left = first.evaluate(values, budget);
                for (operator, operand) in rest {
                    let right = operand.evaluate(values, budget);
                    left = match operator {
                        Operator::Or => Operand::of_truth(left.is_true() || right.is_true()),
                        Operator::And => Operand::of_truth(left.is_true() && right.is_true()),
                        Operator::Compare(holds) => Operand::of_truth(holds(left.compare(right))),
                        Operator::Compute(compute) => left
                            .number()
                            .zip(right.number())
                            .map_or(Operand::Missing, |(a, b)| Operand::Number(compute(a, b))),
                    };
                }
                left
            }
        }
    }
}

struct Parser<'t, 'c> {
    /// Never begins with a space.
    rest: &'t [u8],
    /// That of the whole text.
    len: usize,
    depth: usize,
    columns: Columns<'c>,
}

impl<'t> Parser<'t, '_> {
    /// Operands with operators between them that bind at least so tightly as the `least`.
    fn chain(&mut self, least: u8) -> Result<Expression, String> {
        if self.depth == MAX_DEPTH {
            return Err(format!(
                "SEARCH_LIMIT_OVER The filter is nested too deeply: the limit is {MAX_DEPTH}"
            ));
        }
        self.depth += 1;
        let first = self.operand()?;
        let mut rest = Vec::new();
        while let Some((sign, binding, operator)) =
            OPERATORS.iter().find(|(sign, binding, _)| *binding >= least && self.take(sign))
        {
            // Only powers group from the right.
            rest.push((*operator, self.chain(binding + u8::from(*sign != "^"))?));
        }
        self.depth -= 1;
        Ok(if rest.is_empty() { first } else { Expression::Chain(Box::new(first), rest) })
    }

    fn operand(&mut self) -> Result<Expression, String> {
        if self.take("(") {
            let inner = self.chain(0)?;
            return self.expect(")").map(|()| inner);
        } else if self.take("!") {
            return Ok(Expression::Not(Box::new(self.chain(COMPARING)?)));
        }
        match self.rest {
            [b'@', ..] => self.column().map(Expression::Column),
            [quote @ (b'"' | b'\''), ..] => {
                self.quoted(*quote).map(|text| Expression::Constant(Datum::Text(text)))
            }
            _ => self.word(),
        }
    }

    /// A number, NULL or a function.
    fn word(&mut self) -> Result<Expression, String> {
        let before = self.rest;
        let belongs = |at: &usize| match before[*at] {
            b'+' | b'-' => *at == 0 || before[*at - 1].eq_ignore_ascii_case(&b'e'),
            byte => is_letter(byte) || byte == b'.',
        };
        let word = self.advance((0..before.len()).take_while(belongs).count());
        if let Some(number) = Operand::Text(word).number() {
            return Ok(Expression::Constant(Datum::Number(number)));
        }
        match (&*keyword(word), self.take("(")) {
            ("NULL", false) => Ok(Expression::Constant(Datum::Null)),
            ("EXISTS", true) => {
                let column = self.column()?;
                self.expect(")").map(|()| Expression::Exists(column))
            }
            (_, true) if word.first().is_some_and(u8::is_ascii_alphabetic) => {
                Err(unsupported(&format!("{}()", shown(word)), "other function than exists()"))
            }
            _ => {
                self.rest = before;
                Err(self.unexpected())
            }
        }
    }

    /// @name
    fn column(&mut self) -> Result<usize, String> {
        self.expect("@")?;
        let (name, len) = unescaped(self.rest, is_letter);
        self.advance(len);
        (self.columns)(&name)
    }

    fn quoted(&mut self, quote: u8) -> Result<Vec<u8>, String> {
        let (text, len) = unescaped(&self.rest[1..], |byte| byte != quote);
        if 1 + len == self.rest.len() {
            return Err(self.unexpected());
        }
        self.advance(len + 2);
        Ok(text)
    }

    fn advance(&mut self, len: usize) -> &'t [u8] {
        let (taken, rest) = self.rest.split_at(len);
        self.rest = rest.trim_ascii_start();
        taken
    }

    fn take(&mut self, sign: &str) -> bool {
        let is_next = self.rest.starts_with(sign.as_bytes());
        if is_next {
            self.advance(sign.len());
        }
        is_next
    }

    fn expect(&mut self, sign: &str) -> Result<(), String> {
        if self.take(sign) { Ok(()) } else { Err(self.unexpected()) }
    }

    fn unexpected(&self) -> String {
        format!(
            "SEARCH_EXPR Syntax error at offset {} near '{}'",
            self.len - self.rest.len(),
            shown(self.rest)
        )
    }
}

/// Reads `text` for as long as each byte is escaped or `belongs`. Returns that part without its backslashes, and its length with them.
fn unescaped(text: &[u8], belongs: impl Fn(u8) -> bool) -> (Vec<u8>, usize) {
    let mut bytes = Vec::new();
    let mut len = 0;
    loop {
        len += match text[len..] {
            [b'\\', next, ..] if next.is_ascii_punctuation() || next.is_ascii_whitespace() => 2,
            [byte, ..] if belongs(byte) => 1,
            _ => return (bytes, len),
        };
        bytes.push(text[len - 1]);
    }
}
