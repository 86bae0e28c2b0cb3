//! Parses a path.
//!
//! As in Redis, an error names the furthest position at which something was looked for in vain, and all that was looked
//! for there. Punctuation does not count, so that position may lie before the mistake.

use super::filter::{Filter, Operator, Pattern, Term};
use super::{Budget, MAX_NESTING, PathError, Segment};
use crate::types::json::{Json, Number};

/// The maximum size of all compiled regular expressions of a path, in bytes.
const MAX_PATTERN_BYTES: usize = 4 << 20;

#[derive(Clone, Copy)]
enum Expected {
    End,
    Name,
    Names,
    Integer,
    Stride,
    Slice,
    Star,
    Term,
    Operator,
    Connective,
    Condition,
    NextStep,
    FirstStep,
}

/// Redis's words for each [`Expected`].
const WORDS: [&str; 13] = [
    "EOI",
    "<string>",
    "'<string>[,<string>,...]'",
    "'<number>'",
    "pos_number",
    "['start:end:steps']",
    "'*'",
    "decimal, from_current, from_root, boolean_true, boolean_false, null",
    "ge, gt, le, lt, eq, ne, re",
    "and, or",
    "single_filter",
    "'..'",
    "root",
];

const OPERATORS: [(&str, Operator); 7] = [
    (">=", Operator::AtLeast),
    (">", Operator::Greater),
    ("<=", Operator::AtMost),
    ("<", Operator::Less),
    ("==", Operator::Equal),
    ("!=", Operator::Unequal),
    ("=~", Operator::Matches),
];

/// The steps of a path that starts with `$`.
pub(super) fn parse(text: &str, budget: &mut Budget) -> Result<Vec<Segment>, PathError> {
    let mut parser = Parser { text, at: 1, ..Parser::default() };
    let steps = parser.steps();
    let end = parser.expect(Expected::End, |parser| parser.rest().is_empty().then_some(()));
    if parser.pattern_bytes > 0 {
        budget.parse(parser.pattern_bytes)?;
    }
    match (parser.exceeded, end) {
        (Some(error), _) => Err(error),
        (None, Some(())) => Ok(steps),
        (None, None) => {
            let words = (0..WORDS.len()).filter(|nth| parser.expected >> nth & 1 == 1).map(|nth| WORDS[nth]);
            Err(PathError::Syntax { position: parser.furthest, expected: Vec::from_iter(words).join(", ") })
        }
    }
}

#[derive(Default)]
struct Parser<'a> {
    text: &'a str,
    at: usize,
    /// The furthest position of a failure, and a bit for each [`Expected`] there.
    furthest: usize,
    expected: u16,
    nesting: usize,
    pattern_bytes: usize,
    exceeded: Option<PathError>,
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn take_while(&mut self, is_taken: impl Fn(&u8) -> bool) -> &'a str {
        let rest = self.rest();
        let len = rest.bytes().take_while(is_taken).count();
        self.at += len;
        &rest[..len]
    }

    fn skip_spaces(&mut self) {
        self.take_while(|byte| *byte == b' ');
    }

    fn token(&mut self, token: &str) -> Option<()> {
        self.skip_spaces();
        self.rest().starts_with(token).then(|| self.at += token.len())
    }

    /// Goes back if `parse` fails.
    fn attempt<T>(&mut self, parse: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        self.skip_spaces();
        let start = self.at;
        let parsed = parse(self);
        if parsed.is_none() {
            self.at = start;
        }
        parsed
    }

    /// An attempt whose failure is noted as `what`, in place of the failures of its parts at the same position.
    fn expect<T>(&mut self, what: Expected, parse: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let (furthest, expected) = (self.furthest, self.expected);
        let parsed = self.attempt(parse);
        if parsed.is_none() && self.at >= self.furthest {
            self.expected = 1 << what as u16 | if self.at == furthest { expected } else { 0 };
            self.furthest = self.at;
        }
        parsed
    }

    /// One `item` or more.
    fn list<T>(
        &mut self,
        separator: fn(&mut Self) -> Option<()>,
        item: fn(&mut Self) -> Option<T>,
    ) -> Option<Vec<T>> {
        let mut items = vec![item(self)?];
        while let Some(next) = self.attempt(|parser| separator(parser).and_then(|()| item(parser))) {
            items.push(next);
        }
        Some(items)
    }

    /// What follows `$` or `@`. The first name needs no dot.
    fn steps(&mut self) -> Vec<Segment> {
        let mut steps = Vec::new();
        let mut next = self.expect(Expected::FirstStep, |parser| {
            parser.bare().map(|step| (false, step)).or_else(|| parser.step())
        });
        while let Some((descends, step)) = next {
            steps.extend(descends.then_some(Segment::Descendants));
            steps.push(step);
            next = self.attempt(Self::step);
        }
        steps
    }

    /// Whether a step starts with `..`, and the step.
    fn step(&mut self) -> Option<(bool, Segment)> {
        let descends = self.expect(Expected::NextStep, |parser| parser.token("..")).is_some();
        let bare = if descends || self.token(".").is_some() { self.bare() } else { None };
        Some((descends, bare.or_else(|| self.brackets())?))
    }

    fn bare(&mut self) -> Option<Segment> {
        let name = self.expect(Expected::Name, |parser| {
            let name =
                parser.take_while(|byte| byte.is_ascii_alphanumeric() || b"-_`~+#%$^/:".contains(byte));
            (!name.is_empty()).then(|| Segment::Names(vec![name.to_owned()]))
        });
        name.or_else(|| self.star())
    }

    fn star(&mut self) -> Option<Segment> {
        self.expect(Expected::Star, |parser| parser.token("*")).map(|()| Segment::All)
    }

    fn brackets(&mut self) -> Option<Segment> {
        let comma = |parser: &mut Self| parser.token(",");
        self.token("[")?;
        let step = match self.token("?") {
            Some(()) => Segment::Filter(Box::new(self.filter()?)),
            None => self
                .expect(Expected::Slice, Self::slice)
                .or_else(|| self.list(comma, Self::integer).map(Segment::Indexes))
                .or_else(|| {
                    self.expect(Expected::Names, |parser| parser.list(comma, Self::string))
                        .map(Segment::Names)
                })
                .or_else(|| self.star())?,
        };
        self.token("]").map(|()| step)
    }

    fn slice(&mut self) -> Option<Segment> {
        let start = self.integer().unwrap_or(0);
        self.token(":")?;
        let end = self.integer().unwrap_or(i64::MAX);
        let positive =
            |parser: &mut Self| usize::try_from(parser.integer()?).ok().filter(|stride| *stride > 0);
        let stride = self.token(":").and_then(|()| self.expect(Expected::Stride, positive));
        Some(Segment::Slice { start, end, stride: stride.unwrap_or(1) })
    }

    /// An integer, which saturates.
    fn integer(&mut self) -> Option<i64> {
        self.expect(Expected::Integer, |parser| {
            let start = parser.at;
            let limit = if parser.token("-").is_some() { i64::MIN } else { i64::MAX };
            match parser.take_while(u8::is_ascii_digit).as_bytes() {
                [] => return None,
                [b'0', others @ ..] => parser.at -= others.len(),
                _ => {}
            }
            Some(parser.text[start..parser.at].parse().unwrap_or(limit))
        })
    }

    /// A quoted string. Redis drops its leading spaces, and knows escapes only for the backslash and the quote.
    fn string(&mut self) -> Option<String> {
        let quote = self.token("'").map(|()| b'\'').or_else(|| self.token("\"").map(|()| b'"'))?;
        let is_special = |byte: &u8| [quote, b'\\'].contains(byte);
        self.skip_spaces();
        let mut string = String::new();
        loop {
            string += self.take_while(|byte| !is_special(byte));
            match self.rest().as_bytes() {
                [b'\\', escaped, ..] if is_special(escaped) => string.push(char::from(*escaped)),
                [] | [b'\\', ..] => return None,
                _ => break,
            }
            self.at += 2;
        }
        self.at += 1;
        Some(string)
    }

    fn filter(&mut self) -> Option<Filter> {
        if self.nesting == MAX_NESTING {
            return self.exceed(PathError::TooDeep);
        }
        self.nesting += 1;
        let alternatives = self.list(
            |parser| parser.connective("||"),
            |parser| parser.list(|parser| parser.connective("&&"), Self::condition),
        );
        self.nesting -= 1;
        alternatives.map(Filter::AnyOfAll)
    }

    fn exceed<T>(&mut self, error: PathError) -> Option<T> {
        self.exceeded = Some(error);
        None
    }

    fn connective(&mut self, token: &str) -> Option<()> {
        self.expect(Expected::Connective, |parser| parser.token(token))
    }

    fn condition(&mut self) -> Option<Filter> {
        if self.token("(").is_some() {
            return self.filter().filter(|_| self.token(")").is_some());
        }
        let left = self.expect(Expected::Condition, Self::term)?;
        let operator = |parser: &mut Self| OPERATORS.iter().find(|(token, _)| parser.token(token).is_some());
        let Some(&(_, operator)) = self.expect(Expected::Operator, operator) else {
            return Some(Filter::Exists(left));
        };
        match (operator, self.expect(Expected::Term, Self::term)?) {
            (Operator::Matches, Term::Literal(text)) => Some(Filter::Matches(left, self.pattern(&text)?)),
            (_, right) => Some(Filter::Compare(left, operator, right)),
        }
    }

    fn pattern(&mut self, text: &Json) -> Option<Pattern> {
        let pattern = Pattern::compile(text.root()).ok().filter(|pattern| {
            self.pattern_bytes += pattern.bytes;
            self.pattern_bytes <= MAX_PATTERN_BYTES
        });
        pattern.or_else(|| self.exceed(PathError::RegexTooLarge))
    }

    fn term(&mut self) -> Option<Term> {
        if self.token("@").is_some() {
            Some(Term::Current(self.steps()))
        } else if self.token("$").is_some() {
            Some(Term::Root(self.steps()))
        } else {
            self.literal().map(Term::Literal)
        }
    }

    fn literal(&mut self) -> Option<Json> {
        if let Some(word) = ["true", "false", "null"].iter().find(|word| self.token(word).is_some()) {
            return Json::parse(word.as_bytes()).ok();
        }
        let start = self.at;
        if self.integer().is_none() {
            return self.string().map(|string| Json::string(&string));
        }
        if let [b'.', b'0'..=b'9', ..] = self.rest().as_bytes() {
            self.at += 1;
            self.take_while(u8::is_ascii_digit);
        }
        let text = &self.text[start..self.at];
        let float = || text.parse().map(|float: f64| Number::Float(float.clamp(f64::MIN, f64::MAX)));
        text.parse().map(Number::Int).or_else(|_| float()).ok().map(Json::number)
    }
}
