//! What a client sends around a request.

use shoal::internals::engine::table::command::flag;

use super::example::{Example, Protocol, Words};
use super::values::split;

#[derive(Clone, Copy, Debug)]
pub enum Shape {
    Alone,
    /// It follows a write on another node, and its key is renewed after it.
    Pipeline,
    Multi,
    Script,
    /// These two also write a key of another node.
    WideMulti,
    WideScript,
    /// A MULTI under WATCH.
    Watched,
    /// A script that declares no key.
    Stray,
}

impl Shape {
    pub const PLAIN: [Shape; 4] = [Shape::Alone, Shape::Pipeline, Shape::Multi, Shape::Script];
    pub const OTHERS: [Shape; 4] = [Shape::WideMulti, Shape::WideScript, Shape::Watched, Shape::Stray];

    pub fn suits(self, example: &Example) -> bool {
        let forbidding = match self {
            Shape::Alone | Shape::Pipeline => return true,
            Shape::Multi | Shape::WideMulti | Shape::Watched if example.request[0] == b"WATCH" => {
                return false;
            }
            Shape::Multi | Shape::WideMulti | Shape::Watched => flag::NO_MULTI,
            Shape::Script | Shape::WideScript | Shape::Stray => flag::NOSCRIPT,
        };
        example.command().is_some_and(|command| !command.flags.has(forbidding))
    }

    /// All that is sent for a `request` on `keys`. The `other` key lies on another node.
    pub fn around(self, protocol: Protocol, request: Words, keys: &[String], other: &str) -> Vec<Words> {
        let (write, key) = (split(&format!("SET {other} x")), &keys[0]);
        // Nodes remember which scripts stray, so each command and each shape has a text of its own.
        let name = format!("{self:?} {} {}", request[0].escape_ascii(), request.len());
        let script = |start: &str, keys: &[String]| {
            let head = [
                "EVAL".into(),
                format!("{start} return redis.call(unpack(ARGV)) -- {name}"),
                keys.len().to_string(),
            ];
            vec![Words::from_iter(
                head.iter().chain(keys).map(|word| word.clone().into_bytes()).chain(request.clone()),
            )]
        };
        match self {
            Shape::Alone => vec![request],
            Shape::Pipeline => match protocol {
                Protocol::Resp => vec![write, request, split(&format!("EXPIRE {key} 100000"))],
                Protocol::Text => {
                    vec![
                        split(&format!("set {other} 0 0 1\r\nx")),
                        request,
                        split(&format!("touch {key} 100000")),
                    ]
                }
                Protocol::Binary => vec![
                    split(&format!("binary 01 {other} \0\0\0\0\0\0\0\0 x")),
                    request,
                    split(&format!("binary 1c {key} \0\x01\0\0")),
                ],
            },
            Shape::Multi => vec![split("MULTI"), request, split("EXEC")],
            Shape::WideMulti => vec![split("MULTI"), write, request, split("EXEC")],
            Shape::Watched => vec![split(&format!("WATCH {key}")), split("MULTI"), request, split("EXEC")],
            Shape::Script => script("", keys),
            Shape::WideScript => {
                script("redis.call('SET', KEYS[#KEYS], 'x')", &[keys, &[other.to_string()]].concat())
            }
            Shape::Stray => script("", &[]),
        }
    }
}
