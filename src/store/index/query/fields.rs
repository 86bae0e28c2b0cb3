//! The conditions on one field: `@f:words`, `@f:{tags}`, `@f:[min max]`, `@f:[longitude latitude radius unit]`, `@f>number` and `ismissing(@f)`.

use super::tokens::{Kind, Token};
use super::{NOT_EMPTY, Parser, Part, error_at, joined};
use crate::index::filter::{Filter, Limit};
use crate::index::geo::Circle;
use crate::index::schema::Options;
use crate::index::terms::normalized;
use crate::index::words::{shown, unsupported};
use std::collections::BTreeSet;

impl Parser<'_> {
    /// A condition that begins with the name of a field.
    pub(super) fn in_field(&mut self) -> Part {
        let mut names = vec![self.expect(Kind::Field)?];
        if self.peek().kind == Kind::Comparison {
            return self.comparison(names[0]).map(Some);
        }
        while self.take_sign(b'|') {
            names.push(self.expect(Kind::Word)?);
        }
        self.expect(Kind::Sign(b':'))?;
        match names[..] {
            [name] if self.take_sign(b'{') => self.tags(name).map(Some),
            [name] if self.take_sign(b'[') => {
                let filter =
                    if self.take_word("VECTOR_RANGE") { self.within(name) } else { self.range(name) }?;
                self.expect(Kind::Sign(b']')).map(|_| Some(filter))
            }
            _ => self.in_texts(&names),
        }
    }

    /// The number of the field that `name` names, which must be of this `kind`; `None` if nothing can match in it.
    pub(super) fn field(&self, name: Token, kind: &str) -> Result<Option<usize>, String> {
        match self.schema.field(&name.unescaped()) {
            Some((number, field)) if field.kind.name() == kind => {
                Ok((!field.options.is_unindexed).then_some(number))
            }
            _ if self.is_legacy() => Ok(None),
            Some(_) => Err(error_at(&format!("Expected a {kind} field"), name)),
            None => Err(error_at("Unknown field", name)),
        }
    }

    fn in_texts(&mut self, names: &[Token]) -> Part {
        let named: BTreeSet<Option<usize>> =
            names.iter().map(|name| self.field(*name, "TEXT")).collect::<Result<_, _>>()?;
        if self.peek().kind == Kind::Sign(b'*') {
            return Err(self.unexpected());
        }
        let inner = named.into_iter().flatten().filter(|field| self.scope.contains(field)).collect();
        let outer = (self.scope.clone(), self.stemmed_scope.clone());
        self.set_scope(inner);
        let filter = if self.is_legacy() {
            self.alternatives(Parser::operand)
        } else {
            // As in Redis, a word with a star stays in the field of what comes before it.
            self.sequence(Parser::operand, |parser| parser.peek().has_stars())
        };
        (self.scope, self.stemmed_scope) = outer;
        filter
    }

    /// tag | tag | ... }
    fn tags(&mut self, name: Token) -> Result<Filter, String> {
        let (field, default) = (self.field(name, "TAG")?, Options::default());
        let options = field.map_or(&default, |field| &self.schema.fields[field].options);
        let (mut tags, mut patterns) = (BTreeSet::new(), Vec::new());
        loop {
            match self.pattern(options.keeps_case)? {
                Some(pattern) => patterns.push(pattern),
                None => _ = tags.insert(normalized(&self.tag()?, options.keeps_case)),
            }
            if !self.take_sign(b'|') {
                break;
            }
        }
        self.expect(Kind::Sign(b'}'))?;
        let Some(field) = field else { return Ok(Filter::NONE) };
        if tags.contains(&b""[..]) && !options.keeps_empty && !self.context.is_sorted {
            return Err(NOT_EMPTY.into());
        }
        let patterns = patterns.into_iter().map(|pattern| Filter::Terms([field].into(), pattern));
        Ok(joined(patterns.chain([Filter::Tags(field, tags)]).collect(), Filter::Or).expect("there is one"))
    }

    /// Several words make one tag, with single spaces.
    fn tag(&mut self) -> Result<Vec<u8>, String> {
        let mut words = vec![self.text()?];
        while matches!(self.peek().kind, Kind::Word | Kind::Parameter) && !self.peek().has_stars() {
            words.push(self.text()?);
        }
        Ok(words.join(&b' '))
    }

    /// min max, or one number.
    fn range(&mut self, name: Token) -> Result<Filter, String> {
        let is_shape =
            ["WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT"].iter().any(|word| self.take_word(word));
        if is_shape {
            return Err(unsupported("a GEOSHAPE filter", "shapes"));
        }
        if (0..4).all(|ahead| matches!(self.peek_at(ahead).kind, Kind::Word | Kind::Parameter)) {
            return self.circle(name);
        }
        let (field, min) = (self.field(name, "NUMERIC")?, self.limit("lower")?);
        let max = if self.peek().kind == Kind::Sign(b']') && !min.is_exclusive {
            min
        } else {
            self.limit("upper")?
        };
        let Some(field) = field else { return Ok(Filter::NONE) };
        if min.number > max.number {
            let (name, min, max) = (shown(name.text), min.number, max.number);
            return Err(format!(
                "SEARCH_SYNTAX Invalid numeric range (min > max): @{name}:[{min:.6} {max:.6}]"
            ));
        }
        Ok(Filter::between(field, min, max))
    }

    /// longitude latitude radius unit
    fn circle(&mut self, name: Token) -> Result<Filter, String> {
        let field = self.field(name, "GEO")?;
        let circle = Circle::new([self.number()?, self.number()?, self.number()?], &self.text()?)?;
        Ok(field.map_or(Filter::NONE, |field| Filter::Near(field, circle)))
    }

    fn comparison(&mut self, name: Token) -> Result<Filter, String> {
        let (field, sign) = (self.field(name, "NUMERIC")?, self.expect(Kind::Comparison)?.text);
        let limit = Limit { is_exclusive: sign.len() == 1, ..self.limit("lower")? };
        let end = |number| Limit { number, is_exclusive: false };
        Ok(field.map_or(Filter::NONE, |field| match sign[0] {
            b'>' => Filter::between(field, limit, end(f64::INFINITY)),
            b'<' => Filter::between(field, end(f64::NEG_INFINITY), limit),
            b'=' => Filter::between(field, limit, limit),
            _ => Filter::Not(Box::new(Filter::between(field, limit, limit))),
        }))
    }

    /// The lower or the upper `end` of a range.
    fn limit(&mut self, end: &str) -> Result<Limit, String> {
        let (is_exclusive, is_negated, token) = (self.take_sign(b'('), self.take_sign(b'-'), self.peek());
        let text = self.text()?;
        match Limit::parse(&text).filter(|_| !token.has_stars()) {
            Some(Limit { number, is_exclusive: says_so }) => Ok(Limit {
                number: if is_negated { -number } else { number },
                is_exclusive: is_exclusive || says_so,
            }),
            None if token.kind == Kind::Parameter => {
                Err(format!("SEARCH_PARSE_ARGS Bad {end} range: {}", shown(&text)))
            }
            None => Err(error_at("Syntax error", token)),
        }
    }

    /// (@field)
    pub(super) fn missing(&mut self) -> Part {
        self.expect(Kind::Sign(b'('))?;
        let name = self.expect(Kind::Field)?;
        self.expect(Kind::Sign(b')'))?;
        match self.schema.field(&name.unescaped()) {
            Some((number, field)) if field.options.tells_missing => Ok(Some(Filter::Missing(number))),
            Some(_) => Err(error_at("'ismissing' requires defining the field with 'INDEXMISSING'", name)),
            None => Err(error_at("Unknown field", name)),
        }
    }
}
