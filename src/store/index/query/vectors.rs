//! The parts of a query about vectors: `=>[KNN ...]`, `@f:[VECTOR_RANGE ...]`, and the attributes in `=>{...}`.

use super::tokens::{Kind, Token};
use super::{Distance, Parser, Part, error_at};
use crate::index::filter::Filter;
use crate::index::schema;
use crate::index::vector::Target;
use crate::index::words::{keyword, number, shown, unsupported};
use std::sync::Arc;

/// Settings by which Redis trades accuracy for speed. An exact search fulfils all their values.
const TUNING: [&str; 5] = ["EF_RUNTIME", "EPSILON", "HYBRID_POLICY", "BATCH_SIZE", "SHARD_K_RATIO"];
const MAX_DISTANCES: usize = 64;
const BAD_VECTOR: &str = "SEARCH_QUERY_BAD Error parsing vector similarity query";

#[derive(Default)]
struct Attributes {
    /// The name of a distance.
    distance: Option<Vec<u8>>,
    weight: Option<f64>,
}

impl Parser<'_> {
    /// =>[KNN count @field $vector [name value ...] [AS name]], if that comes next.
    pub(super) fn nearest(&mut self) -> Result<Option<(usize, Arc<Target>)>, String> {
        if self.peek().kind != Kind::Arrow {
            return Ok(None);
        }
        self.refuse_legacy(Token { text: b">[", ..self.peek() })?;
        self.at += 1;
        if !self.take_sign(b'[') || !self.take_word("KNN") {
            return Err(self.unexpected());
        }
        let (count, field) = (self.number()?, self.expect(Kind::Field)?);
        let (target, mut name) = (self.target(field)?, [b"__", &*field.unescaped(), b"_score"].concat());
        while !self.take_sign(b']') {
            match (keyword(self.expect(Kind::Word)?.text), self.text()?) {
                (option, value) if option == "AS" => name = value,
                (option, _) if TUNING.contains(&&*option) => {}
                _ => {
                    return Err(
                        "SEARCH_OPTION_INVALID Invalid option (Error parsing vector similarity parameters)"
                            .into(),
                    );
                }
            }
        }
        let name = self.attributes()?.distance.unwrap_or(name);
        self.add_distance(Distance { name, target: Arc::clone(&target), radius: f64::INFINITY })?;
        Ok(Some((count, target)))
    }

    /// radius $vector
    pub(super) fn within(&mut self, field: Token) -> Result<Filter, String> {
        self.refuse_legacy(self.tokens[self.at - 1])?;
        let radius: f64 = self.number()?;
        if radius < 0.0 {
            return Err(format!("{BAD_VECTOR}: negative radius ({radius}) given in a range query"));
        }
        let target = self.target(field)?;
        let radius = target.space.rounded(radius);
        Ok(Filter::Within(target, radius))
    }

    fn refuse_legacy(&self, token: Token) -> Result<(), String> {
        if self.is_legacy() {
            Err(error_at("Syntax error", token) + " (vectors need DIALECT 2)")
        } else {
            Ok(())
        }
    }

    pub(super) fn number<T: std::str::FromStr>(&mut self) -> Result<T, String> {
        let token = self.peek();
        number(&self.text()?).ok_or_else(|| error_at("Syntax error", token))
    }

    fn target(&mut self, name: Token) -> Result<Arc<Target>, String> {
        let field = self.field(name, "VECTOR")?.expect("vectors are always indexed");
        let schema::Kind::Vector(space, _) = self.schema.fields[field].kind else {
            unreachable!("it is of that kind")
        };
        let parameter = self.expect(Kind::Parameter)?;
        let blob = self.parameter(parameter.text)?;
        let vector = space.decode(blob).ok_or_else(|| {
            let (given, wanted) = (blob.len(), space.blob_bytes());
            format!("{BAD_VECTOR}: query vector blob size ({given}) does not match index's expected size ({wanted}).")
        })?;
        Ok(Arc::new(Target::new(field, space, vector)))
    }

    /// Takes the attributes that may follow a `filter`.
    pub(super) fn with_attributes(&mut self, filter: Option<Filter>) -> Part {
        let Attributes { distance, weight } = self.attributes()?;
        match (distance, &filter) {
            (None, _) => {}
            (Some(name), Some(Filter::Within(target, radius))) => {
                self.add_distance(Distance { name, target: Arc::clone(target), radius: *radius })?
            }
            (Some(_), _) => return Err(invalid_attribute(b"yield_distance_as")),
        }
        Ok(match weight {
            Some(weight) => filter.map(|filter| Filter::Weighted(Box::new(filter), weight)),
            None => filter,
        })
    }

    /// =>{$name: value; ...}, if that comes next.
    fn attributes(&mut self) -> Result<Attributes, String> {
        let mut all = Attributes::default();
        if (self.peek().kind, self.peek_at(1).kind) != (Kind::Arrow, Kind::Sign(b'{')) {
            return Ok(all);
        }
        self.at += 2;
        while !self.take_sign(b'}') {
            let name = self.expect(Kind::Parameter)?.text;
            self.expect(Kind::Sign(b':'))?;
            match (&*keyword(name), self.text()?) {
                ("YIELD_DISTANCE_AS", value) => all.distance = Some(value),
                ("WEIGHT", value) => match number(&value) {
                    Some(weight @ 0.0..) => all.weight = Some(weight),
                    _ => return Err(format!("SEARCH_SYNTAX Invalid value ({}) for `weight`", shown(&value))),
                },
                ("SLOP" | "INORDER", _) => {
                    return Err(unsupported(&format!("${}", shown(name)), "proximity of words"));
                }
                ("PHONETIC", _) => return Err(unsupported("$phonetic", "phonetic matching")),
                (option, _) if TUNING.contains(&option) => {}
                _ => return Err(invalid_attribute(name)),
            }
            self.take_sign(b';');
        }
        Ok(all)
    }

    fn add_distance(&mut self, distance: Distance) -> Result<(), String> {
        let name = shown(&distance.name);
        if self.schema.field(&distance.name).is_some() {
            return Err(format!("SEARCH_INDEX_EXISTS Property `{name}` already exists in schema"));
        }
        if self.distances.iter().any(|other| other.name == distance.name) {
            return Err(format!("SEARCH_FIELD_DUP Property `{name}` specified more than once"));
        }
        if self.distances.len() == MAX_DISTANCES {
            return Err(format!("SEARCH_LIMIT_OVER A query may name {MAX_DISTANCES} distances"));
        }
        self.distances.push(distance);
        Ok(())
    }
}

fn invalid_attribute(name: &[u8]) -> String {
    format!("SEARCH_OPTION_INVALID Invalid attribute {}", shown(name))
}
