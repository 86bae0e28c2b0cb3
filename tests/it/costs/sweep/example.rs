//! Reads `examples.txt`, whose head explains the notation, and makes requests of its lines.

use shoal::internals::engine::table;
use shoal::internals::engine::table::command::Command;
use shoal_testkit::Value;
use shoal_testkit::notation::{fits, words};

use super::{lines_of, values};

pub type Words = Vec<Vec<u8>>;

#[derive(Clone, Copy, PartialEq)]
pub enum Protocol {
    Resp,
    Text,
    Binary,
}

pub struct Example {
    line: String,
    pub preparation: Vec<Words>,
    pub request: Words,
    /// Its keys without their `@`, such as `set2`.
    pub keys: Vec<String>,
}

/// What the marks of an example stand for in one request.
pub struct Filling {
    /// The name for each of [`Example::keys`].
    pub keys: Vec<String>,
    pub number: usize,
    pub last_reply: Value,
    pub other_port: u16,
}

/// All examples, with each of `types` for `@any`.
pub fn all(types: &[&str]) -> Vec<Example> {
    let mut lines = Vec::new();
    for line in lines_of("examples.txt") {
        lines.extend(types.iter().map(|name| line.replace("@any", &format!("@{name}"))));
    }
    lines.dedup();
    lines.iter().map(|line| Example::parse(line)).collect()
}

/// The patterns in SHOAL_SWEEP_ONLY, or one for everything.
pub fn only() -> Vec<String> {
    std::env::var("SHOAL_SWEEP_ONLY").unwrap_or("*".into()).split('|').map(String::from).collect()
}

/// Those whose requests match one of these.
pub fn matching(types: &[&str]) -> Vec<Example> {
    let (only, mut examples) = (only(), all(types));
    examples.retain(|example| only.iter().any(|one| fits(one.as_bytes(), example.line.as_bytes())));
    examples
}

/// The same, of which there must be some.
pub fn chosen(types: &[&str]) -> Vec<Example> {
    let examples = matching(types);
    assert!(!examples.is_empty(), "no example matches {:?}", only());
    examples
}

impl Example {
    fn parse(line: &str) -> Example {
        let mut preparation = Vec::from_iter(line.split(" ; ").map(|step| words(step).expect(line)));
        let (request, mut keys) = (preparation.pop().expect("a request"), Vec::new());
        for key in line.split('@').skip(1).map(|rest| rest[..name_length(rest.as_bytes())].to_string()) {
            if !keys.contains(&key) {
                keys.push(key);
            }
        }
        Example { line: line.rsplit(" ; ").next().expect("a request").into(), preparation, request, keys }
    }

    pub fn protocol(&self) -> Protocol {
        match &self.request[0][..] {
            b"binary" => Protocol::Binary,
            [b'a'..=b'z', ..] => Protocol::Text,
            _ => Protocol::Resp,
        }
    }

    /// Its command in the table, unless it is memcached's.
    pub fn command(&self) -> Option<&'static Command> {
        let row = table::by_name(&self.request[..2].join(&b'|')).or(table::by_name(&self.request[0]));
        row.filter(|_| self.protocol() == Protocol::Resp).map(|row| row.command)
    }

    pub fn type_of(&self, key: usize) -> &str {
        self.keys[key].trim_end_matches(char::is_numeric)
    }

    /// The keys that are large together: each one alone, and then all.
    pub fn turns(&self) -> Vec<Vec<usize>> {
        let all =
            Vec::from_iter((0..self.keys.len()).filter(|key| values::TYPES.contains(&self.type_of(*key))));
        let mut turns = Vec::from_iter(all.iter().map(|key| vec![*key]));
        if all.len() != 1 {
            turns.push(all);
        }
        turns
    }

    /// Its request, with the `large` keys in capitals.
    pub fn title(&self, large: &[usize]) -> String {
        let is_large =
            |word: &str| large.iter().any(|key| word.strip_prefix('@') == Some(self.keys[*key].as_str()));
        let mark = |word: &str| if is_large(word) { word.to_uppercase() } else { word.to_string() };
        Vec::from_iter(self.line.split(' ').map(mark)).join(" ")
    }

    pub fn fill(&self, step: &[Vec<u8>], filling: &Filling) -> Words {
        step.iter().map(|word| self.fill_word(word, filling)).collect()
    }

    fn fill_word(&self, mut word: &[u8], filling: &Filling) -> Vec<u8> {
        let bytes = |reply: &Value| match reply.int() {
            Some(number) => number.to_string().into_bytes(),
            None => reply.text().expect(&self.line).to_vec(),
        };
        match word {
            b"^port" => return filling.other_port.to_string().into_bytes(),
            [b'^'] => return bytes(&filling.last_reply),
            [b'^', digit] => return bytes(&filling.last_reply.items()[usize::from(*digit - b'0')]),
            _ => {}
        }
        let mut filled: Vec<u8> = Vec::new();
        while let Some((byte, rest)) = word.split_first() {
            word = rest;
            match *byte {
                b'#' => filled.extend(filling.number.to_string().bytes()),
                b'%' => filled.extend(values::element(filling.number).bytes()),
                b'@' => {
                    let (name, rest) = word.split_at(name_length(word));
                    let key = self.keys.iter().position(|key| key.as_bytes() == name).expect(&self.line);
                    filled.extend(filling.keys[key].bytes());
                    word = rest;
                }
                other => filled.push(other),
            }
        }
        filled
    }
}

fn name_length(text: &[u8]) -> usize {
    text.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count()
}
