//! Parses the query of FT.SEARCH for one schema. This file has the operators, `query/fields.rs` what follows a field's name.
//!
//! The dialects differ in how tightly operators bind:
//!
//! | query | dialect 1 | later ones |
//! |---|---|---|
//! | `(a) (b)\|(c)` | `a (b\|c)`, but bare words in a row stay together | `(a b)\|c` |
//! | `-a b` | `-(a b)`, up to the next `-` | `(-a) b` |
//! | `@f:a b\|c` | `@f:(a b\|c)` | `(@f:a b)\|c` |

mod fields;
mod tokens;
mod vectors;

use super::filter::Filter;
use super::language::Language;
use super::schema::Schema;
use super::terms::{Pattern, Terms, normalized};
use super::vector::Target;
use super::words::{shown, unsupported};
use shoal_base::ordered::{ColdSort, CollectTree};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokens::{Kind, Token};

/// The most that a query may take together with the parameters in it.
pub const MAX_BYTES: usize = 1 << 20;
const MAX_DEPTH: usize = 128;

const NOT_EMPTY: &str =
    "SEARCH_SYNTAX Use `INDEXEMPTY` in field creation in order to index and query for empty strings";

pub struct Query {
    pub filter: Filter,
    /// Of the documents that match, only so many are wanted: those nearest to the target.
    pub nearest: Option<(usize, Arc<Target>)>,
    /// The distances that results have like fields.
    pub distances: Vec<Distance>,
    /// Whether it looks for any word, so that some matches are better than others.
    pub has_words: bool,
}

pub struct Distance {
    pub name: Vec<u8>,
    pub target: Arc<Target>,
    /// Documents that are farther away have none.
    pub radius: f64,
}

/// The other arguments of FT.SEARCH on which the meaning of its query depends.
#[derive(Default)]
pub struct Context<'a> {
    pub dialect: u8,
    pub parameters: BTreeMap<&'a [u8], &'a [u8]>,
    /// The only fields in which words are looked for, if there are any.
    pub in_fields: Vec<&'a [u8]>,
    /// With SORTBY, Redis finds nothing for an empty tag that is not indexed. Otherwise that is an error.
    pub is_sorted: bool,
    /// Whether words match only as they are spelled.
    pub is_verbatim: bool,
    /// The language of the query, if it names one.
    pub language: Option<Language>,
}

impl Query {
    /// The query in `text`, or the error to answer with.
    pub fn parse(schema: &Schema, text: &[u8], context: &Context) -> Result<Query, String> {
        let room = MAX_BYTES.checked_sub(text.len()).ok_or_else(too_long)?;
        let in_fields: BTreeSet<_> =
            context.in_fields.iter().filter_map(|name| Some(schema.field(name)?.0)).collect_tree();
        let tokens = tokens::split(text, context.dialect);
        let mut parser = Parser {
            schema,
            context,
            tokens,
            at: 0,
            depth: 0,
            room,
            scope: Arc::default(),
            stemmed_scope: Arc::default(),
            distances: Vec::new(),
            has_words: false,
        };
        parser.set_scope(
            schema
                .texts()
                .filter(|field| context.in_fields.is_empty() || in_fields.contains(field))
                .collect(),
        );
        let filter = if parser.peek().kind == Kind::End { None } else { parser.expression()? };
        let nearest = parser.nearest()?;
        parser.expect(Kind::End)?;
        Ok(Query {
            filter: filter.unwrap_or(Filter::NONE),
            nearest,
            distances: parser.distances,
            has_words: parser.has_words,
        })
    }
}

/// Whether the query in `text` names a parameter, as every query with a vector does.
pub fn uses_parameters(text: &[u8], context: &Context) -> bool {
    let is_given =
        |token: &Token| token.kind == Kind::Parameter && context.parameters.contains_key(token.text);
    !context.parameters.is_empty() && text.len() <= MAX_BYTES && tokens::split(text, 1).iter().any(is_given)
}

/// A part of a query. `None` is one that has only stop words, and is left out.
type Part = Result<Option<Filter>, String>;

struct Parser<'a> {
    schema: &'a Schema,
    context: &'a Context<'a>,
    tokens: Vec<Token<'a>>,
    at: usize,
    depth: usize,
    /// How many more bytes parameters may bring.
    room: usize,
    /// The fields in which words are looked for here.
    scope: Arc<[usize]>,
    /// Those of them without NOSTEM.
    stemmed_scope: Arc<[usize]>,
    distances: Vec<Distance>,
    has_words: bool,
}

impl<'a> Parser<'a> {
    fn is_legacy(&self) -> bool {
        self.context.dialect == 1
    }

    fn expression(&mut self) -> Part {
        if self.is_legacy() {
            self.sequence(|parser| parser.alternatives(Parser::operand), Parser::has_operand)
        } else {
            self.alternatives(|parser| parser.sequence(Parser::operand, Parser::has_operand))
        }
    }

    /// One `part`, and more for as long as it `goes_on`. All must match.
    fn sequence(&mut self, part: fn(&mut Self) -> Part, goes_on: fn(&Self) -> bool) -> Part {
        let mut all = Vec::from_iter(part(self)?);
        while goes_on(self) {
            all.extend(part(self)?);
        }
        // Distances cost more than any other condition.
        all.cold_sort_by_key(|filter| matches!(filter, Filter::Within(..)));
        Ok(joined(all, Filter::And))
    }

    /// part | part | ...
    fn alternatives(&mut self, part: fn(&mut Self) -> Part) -> Part {
        let mut all = Vec::from_iter(part(self)?);
        while self.take_sign(b'|') {
            all.extend(part(self)?);
        }
        Ok(joined(all, Filter::Or))
    }

    fn has_operand(&self) -> bool {
        !matches!(self.peek().kind, Kind::End | Kind::Arrow | Kind::Sign(b')' | b'|'))
    }

    fn operand(&mut self) -> Part {
        if self.depth == MAX_DEPTH {
            return Err(format!(
                "SEARCH_LIMIT_OVER The query is nested too deeply: the limit is {MAX_DEPTH}"
            ));
        }
        self.depth += 1;
        let is_bare_word = |parser: &Self| parser.peek().kind == Kind::Word && !parser.peek().has_stars();
        let filter = match self.peek().kind {
            Kind::Sign(b'(') => self.group(),
            Kind::Sign(b'-') => self.negation(),
            Kind::Sign(b'*') => self.expect(Kind::Sign(b'*')).map(|_| Some(Filter::ALL)),
            Kind::Sign(b'~') => self.after_sign(Filter::Optional),
            Kind::Sign(b'%') => Err(unsupported("a fuzzy term (%)", "fuzzy matching")),
            Kind::Field => self.in_field(),
            Kind::Word if self.peek_at(1).kind == Kind::Sign(b'(') && self.take_word("ismissing") => {
                self.missing()
            }
            Kind::Word if self.is_legacy() && is_bare_word(self) => {
                self.sequence(Parser::words, is_bare_word)
            }
            _ => self.words(),
        }?;
        self.depth -= 1;
        self.with_attributes(filter)
    }

    fn group(&mut self) -> Part {
        self.at += 1;
        let filter = self.expression()?;
        self.expect(Kind::Sign(b')')).map(|_| filter)
    }

    fn negation(&mut self) -> Part {
        let had_words = self.has_words;
        let filter = self.after_sign(Filter::Not);
        self.has_words = had_words;
        filter
    }

    /// What follows `-` or `~`.
    fn after_sign(&mut self, operator: fn(Box<Filter>) -> Filter) -> Part {
        self.at += 1;
        let goes_on =
            |parser: &Self| parser.has_operand() && !matches!(parser.peek().kind, Kind::Sign(b'-' | b'~'));
        let operand = if self.is_legacy() {
            self.sequence(|parser| parser.alternatives(Parser::operand), goes_on)
        } else {
            self.operand()
        };
        Ok(operand?.map(|filter| operator(Box::new(filter))))
    }

    /// A word, a phrase or a pattern, in the text fields of the scope.
    fn words(&mut self) -> Part {
        self.has_words = true;
        if let Some(pattern) = self.pattern(false)? {
            return Ok(Some(Filter::Terms(Arc::clone(&self.scope), pattern)));
        }
        let (token, text, mut words) = (self.peek(), self.text()?, Vec::new());
        if text.is_empty() && !self.scope.iter().any(|field| self.schema.fields[*field].options.keeps_empty) {
            return Err(NOT_EMPTY.into());
        }
        if token.kind == Kind::Quoted && !text.is_empty() {
            words.extend(Terms::of_text(token.text, &self.schema.stop_words).iter().map(Vec::from));
        } else {
            words.push(normalized(&text, false));
        }
        Ok(match &*words {
            [] => Some(Filter::NONE),
            [only] if token.kind == Kind::Word && self.schema.stop_words.contains(only) => None,
            [only] if token.kind != Kind::Quoted && !self.context.is_verbatim => Some(self.any_form(only)),
            _ => Some(Filter::Terms(Arc::clone(&self.scope), Pattern::phrase(&words))),
        })
    }

    /// A `word` itself, the words that are derived from its stem, or that stem. Each has its own score, so an exact match counts most.
    fn any_form(&self, word: &[u8]) -> Filter {
        let exact = Filter::Terms(Arc::clone(&self.scope), Pattern::exact(word));
        if self.stemmed_scope.is_empty() {
            return exact;
        }
        let form = |pattern| Filter::Terms(Arc::clone(&self.stemmed_scope), pattern);
        Filter::Or(match self.context.language.unwrap_or(self.schema.language).stem(word) {
            Some(stem) => {
                vec![exact, form(Pattern::stem(stem.as_bytes())), form(Pattern::exact(stem.as_bytes()))]
            }
            None => vec![exact, form(Pattern::stem(word))],
        })
    }

    /// Looks for words in these `fields` from now on.
    fn set_scope(&mut self, fields: Arc<[usize]>) {
        self.stemmed_scope =
            fields.iter().copied().filter(|field| !self.schema.fields[*field].options.is_unstemmed).collect();
        self.scope = fields;
    }

    /// Takes a term with stars, or `w'...'`, if one comes next.
    fn pattern(&mut self, keeps_case: bool) -> Result<Option<Pattern>, String> {
        let token = self.peek();
        if token.kind != Kind::Wildcard {
            let part = token.has_stars().then(|| self.text()).transpose()?;
            return Ok(part.map(|part| Pattern::affix(&normalized(&part, keeps_case), token.stars)));
        }
        self.at += 1;
        let text = token.text.strip_prefix(b"$").map_or(Ok(token.text), |name| self.parameter(name))?;
        let (mut glob, mut is_escaped) = (Vec::new(), false);
        for byte in normalized(text, keeps_case) {
            // Only `*` and `?` have a meaning here.
            glob.extend((byte == b'[' && !is_escaped).then_some(b'\\').into_iter().chain([byte]));
            is_escaped = byte == b'\\' && !is_escaped;
        }
        Ok(Some(Pattern::Glob(glob)))
    }

    /// Takes a word, a quoted text or a parameter, and returns what it stands for.
    fn text(&mut self) -> Result<Vec<u8>, String> {
        let token = self.peek();
        let text = match token.kind {
            Kind::Word | Kind::Quoted => token.unescaped(),
            Kind::Parameter if !self.is_legacy() => {
                Token { text: self.parameter(token.text)?, ..token }.unescaped()
            }
            _ => return Err(self.unexpected()),
        };
        self.at += 1;
        Ok(text)
    }

    fn parameter(&mut self, name: &[u8]) -> Result<&'a [u8], String> {
        let value = self.context.parameters.get(name);
        let value =
            value.ok_or_else(|| format!("SEARCH_PARAM_NOT_FOUND Parameter not found `{}`", shown(name)))?;
        self.room = self.room.checked_sub(value.len()).ok_or_else(too_long)?;
        Ok(value)
    }

    fn peek(&self) -> Token<'a> {
        self.peek_at(0)
    }

    fn peek_at(&self, ahead: usize) -> Token<'a> {
        self.tokens[(self.at + ahead).min(self.tokens.len() - 1)]
    }

    fn expect(&mut self, kind: Kind) -> Result<Token<'a>, String> {
        let token = Some(self.peek()).filter(|token| token.kind == kind).ok_or_else(|| self.unexpected())?;
        self.at += 1;
        Ok(token)
    }

    fn take_sign(&mut self, sign: u8) -> bool {
        let is_next = self.peek().kind == Kind::Sign(sign);
        self.at += usize::from(is_next);
        is_next
    }

    fn take_word(&mut self, word: &str) -> bool {
        let is_next =
            self.peek().kind == Kind::Word && self.peek().text.eq_ignore_ascii_case(word.as_bytes());
        self.at += usize::from(is_next);
        is_next
    }

    /// The error for the next token. A sign is described by the last word before it.
    fn unexpected(&self) -> String {
        let near = self.tokens.iter().take(self.at + 1).rfind(|token| !token.text.is_empty());
        error_at("Syntax error", Token { text: near.map_or(b"", |token| token.text), ..self.peek() })
    }
}

fn joined(mut all: Vec<Filter>, join: fn(Vec<Filter>) -> Filter) -> Option<Filter> {
    if all.len() > 1 { Some(join(all)) } else { all.pop() }
}

fn error_at(what: &str, token: Token) -> String {
    format!("SEARCH_SYNTAX {what} at offset {} near {}", token.offset, shown(token.text))
}

fn too_long() -> String {
    format!("SEARCH_LIMIT_OVER The query is too long: with its parameters, the limit is {MAX_BYTES} bytes")
}
