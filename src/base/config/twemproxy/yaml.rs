//! Reads the YAML of twemproxy: names of pools, each with settings whose values are text or lists of text.
//!
//! It takes the parser's events, not its tree, so that a password like `007` stays text and every error has a line.

use yaml_rust2::parser::{Event, Parser};

/// The number of a line, and what is wrong there. It quotes no value, as that may be a password.
pub(super) type Complaint = (usize, String);

/// A name and its value.
pub(super) struct Entry<T> {
    pub line: usize,
    pub name: String,
    pub value: T,
}

pub(super) enum Value {
    Text(String),
    /// Each element with its line.
    List(Vec<(usize, String)>),
}

pub(super) type Settings = Vec<Entry<Value>>;

/// The pools in a file.
pub(super) fn parse(text: &str) -> Result<Vec<Entry<Settings>>, Complaint> {
    // Text that was copied from a web page has these, and YAML takes them for a part of a word.
    if let Some(at) = text
        .lines()
        .position(|line| line.chars().take_while(|char| *char != '#').any(|char| char == '\u{a0}'))
    {
        return Err((at + 1, "replace the non-breaking space by a plain one".into()));
    }
    let mut reader = Reader(Parser::new_from_str(text));
    let pools =
        reader.mapping("names of pools", |reader| reader.mapping("the settings of a pool", Reader::value))?;
    match reader.next()? {
        (_, Event::StreamEnd) if !pools.is_empty() => Ok(pools),
        (line, _) => Err((line, "expected one YAML document with at least one pool".into())),
    }
}

struct Reader<'a>(Parser<std::str::Chars<'a>>);

impl Reader<'_> {
    fn next(&mut self) -> Result<(usize, Event), Complaint> {
        loop {
            match self.0.next_token() {
                Err(error) => return Err((error.marker().line(), format!("invalid YAML: {}", error.info()))),
                Ok((Event::StreamStart | Event::DocumentStart | Event::DocumentEnd, _)) => {}
                Ok((Event::Alias(_), at)) => {
                    return Err((at.line(), "YAML aliases are not supported".into()));
                }
                Ok((event, at)) => return Ok((at.line(), event)),
            }
        }
    }

    fn mapping<T>(
        &mut self,
        what: &str,
        value: fn(&mut Self) -> Result<T, Complaint>,
    ) -> Result<Vec<Entry<T>>, Complaint> {
        let unexpected = |line| Err((line, format!("expected {what}, each followed by a colon")));
        let (line, first) = self.next()?;
        let Event::MappingStart(..) = first else { return unexpected(line) };
        let mut entries: Vec<Entry<T>> = Vec::new();
        loop {
            match self.next()? {
                (line, Event::Scalar(name, ..)) => match entries.iter().find(|entry| entry.name == name) {
                    Some(earlier) => return Err((line, format!("line {} has the same name", earlier.line))),
                    None => entries.push(Entry { line, name, value: value(self)? }),
                },
                (_, Event::MappingEnd) => return Ok(entries),
                (line, _) => return unexpected(line),
            }
        }
    }

    fn value(&mut self) -> Result<Value, Complaint> {
        let mut list: Option<Vec<_>> = None;
        loop {
            match (self.next()?, &mut list) {
                ((_, Event::Scalar(text, ..)), None) => return Ok(Value::Text(text)),
                ((line, Event::Scalar(text, ..)), Some(list)) => list.push((line, text)),
                ((_, Event::SequenceStart(..)), None) => list = Some(Vec::new()),
                ((_, Event::SequenceEnd), Some(list)) => return Ok(Value::List(std::mem::take(list))),
                ((line, _), _) => {
                    return Err((
                        line,
                        "expected a plain value: check the indentation, or use quotes".into(),
                    ));
                }
            }
        }
    }
}
