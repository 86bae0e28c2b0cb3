//! The ways to send the same commands: one by one, in a transaction, or from a script.

use shoal_testkit::resp::{Client, encode};
use shoal_testkit::{Value, notation};

use super::exchange;
use crate::harness::asking::ask;

/// Runs each argument as a command, and returns all replies.
const SCRIPT: &str = "local replies = {} for at, line in ipairs(ARGV) do \
    local words = {} for word in line:gmatch('%S+') do table.insert(words, word) end \
    replies[at] = redis.call(unpack(words)) end return replies";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    Plain,
    Multi,
    Script,
    /// A script that declares only its first key.
    Undeclared,
    /// Needs [`load_function`].
    Function,
}

impl Shape {
    pub const ALL: [Shape; 5] =
        [Shape::Plain, Shape::Multi, Shape::Script, Shape::Undeclared, Shape::Function];
    pub const ATOMIC: [Shape; 4] = [Shape::Multi, Shape::Script, Shape::Undeclared, Shape::Function];

    /// The requests that run `commands`, which use these `keys` and contain no quotes.
    pub fn lines(self, keys: &[impl AsRef<str>], commands: &[String]) -> Vec<String> {
        let (call, declared) = match self {
            Shape::Plain => return commands.to_vec(),
            Shape::Multi => return [&["MULTI".into()], commands, &["EXEC".into()]].concat(),
            Shape::Script => (format!("EVAL \"{SCRIPT}\""), keys),
            // Nodes remember which scripts use undeclared keys, so this one has a text of its own.
            Shape::Undeclared => (format!("EVAL \"{SCRIPT} -- undeclared\""), &keys[..keys.len().min(1)]),
            Shape::Function => ("FCALL run".into(), keys),
        };
        let names = Vec::from_iter(declared.iter().map(AsRef::as_ref)).join(" ");
        vec![format!("{call} {} {names} '{}'", declared.len(), commands.join("' '"))]
    }

    /// Runs `commands`, which must succeed, and returns the reply to the last.
    #[track_caller]
    pub fn run(self, client: &mut Client, keys: &[String], commands: &[String]) -> Value {
        let replies = exchange(client, &self.lines(keys, commands));
        let last = replies.last().expect("there are commands");
        let results = if self == Shape::Plain { &replies } else { last.items() };
        let has_run = results.len() == commands.len() && !results.iter().any(Value::is_error);
        assert!(has_run, "{self:?} {commands:?}: {}", Value::Array(replies.clone()));
        results[commands.len() - 1].clone()
    }
}

pub fn load_function(client: &mut Client) {
    let library =
        format!("#!lua name=shapes\\nredis.register_function('run', function(_, ARGV) {SCRIPT} end)");
    ask(client, &format!("FUNCTION LOAD \"{library}\""));
}

/// The bytes of requests that are written as in transcripts.
pub fn pipeline(lines: &[impl AsRef<str>]) -> Vec<u8> {
    lines.iter().flat_map(|line| encode(&notation::words(line.as_ref()).expect("a request"))).collect()
}
