//! Draws requests with large and awkward arguments. The commands are those of the table, and their arguments those of COMMAND
//! DOCS, so a new command is drawn without anybody listing it here.

use crate::harness::text;
use fastrand::Rng;
use shoal::internals::engine::table;
use shoal::internals::engine::table::command::flag;
use shoal_testkit::Value;
use shoal_testkit::resp::Client;

pub type Words = Vec<Vec<u8>>;

/// Commands whose purpose is to stop, pause or reconfigure a node, or to reach other servers.
const LEFT_OUT: &[&str] = &[
    "shutdown",
    "debug",
    "replicaof",
    "slaveof",
    "failover",
    "migrate",
    "cluster",
    "sentinel",
    "cache",
    "config|set",
    "client|pause",
    "client|kill",
];
/// The groups of commands that have values of their own.
const TYPES: &[&str] =
    &["string", "list", "set", "sorted-set", "hash", "stream", "geo", "hyperloglog", "json", "bf"];
/// The values of each type: a name, the number of elements, and their length.
const SHAPES: [(&str, usize, usize); 3] = [("small", 5, 8), ("many", 100_000, 8), ("wide", 12, 1 << 20)];
/// No further argument is drawn large once a request has so many bytes.
const MAX_BYTES: usize = 40 << 20;

const NUMBERS: &[&str] = &[
    "-1",
    "-1",
    "65536",
    "1000000",
    "-1000000",
    "30000000",
    "400000000",
    "2147483647",
    "4294967295",
    "9223372036854775807",
    "-9223372036854775808",
];
const PATHS: &[&str] = &[
    "$",
    ".",
    "$..*",
    "$[*]",
    "$[0]",
    "$..a",
    "$..*..*",
    "$[?(@.a==$[*].a)]",
    "$[?(@.a=~'(x*)*y')]",
    "$[*].b",
];
const QUERIES: &[&str] = &["*", "1*", "-@tags:{*1*}", "@body:(1|2|3)", "*12*", "@n:[-inf +inf]"];
const SCRIPTS: &[&str] = &[
    "return ARGV",
    "for i = 1, 300 do redis.call('SET', 'made:' .. i, ARGV[1] or 1) end",
    "for i = 1, 300 do redis.call('PUBLISH', '1', ARGV[1] or 1) end",
    "for i = 1, 30 do redis.call('COPY', KEYS[1], 'made:' .. i, 'REPLACE') end",
];

/// A command of the table.
pub struct Known {
    pub name: &'static str,
    pub may_block: bool,
    docs: Value,
}

pub struct Requests {
    pub rng: Rng,
    /// Text that compression does not shrink much.
    noise: Vec<u8>,
    /// The group of the command that is being drawn, and the size of its request so far.
    group: String,
    bytes: usize,
    /// Set within a long list of arguments, whose elements are short and differ by this number.
    serial: Option<usize>,
}

/// All commands that are drawn.
pub fn commands(client: &mut Client) -> Vec<Known> {
    let is_left_out =
        |name: &str| LEFT_OUT.iter().any(|out| name == *out || name.split('|').next() == Some(out));
    let all = table::all().map(|row| row.command).filter(|command| !is_left_out(command.name));
    all.map(|command| Known {
        name: command.name,
        may_block: command.flags.has(flag::BLOCKING) || ["wait", "waitaof", "psync"].contains(&command.name),
        docs: client.call(&["COMMAND", "DOCS", command.name]).unwrap().items()[1].clone(),
    })
    .collect()
}

pub fn words(line: &str) -> Words {
    line.split(' ').map(Vec::from).collect()
}

fn field<'a>(map: &'a Value, name: &str) -> &'a Value {
    map.items()
        .chunks(2)
        .find(|pair| pair[0].text() == Some(name.as_bytes()))
        .map_or(&Value::Null, |pair| &pair[1])
}

fn has_flag(argument: &Value, flag: &str) -> bool {
    field(argument, "flags").items().iter().any(|one| one.text() == Some(flag.as_bytes()))
}

impl Requests {
    pub fn new(seed: u64) -> Requests {
        let mut rng = Rng::with_seed(seed);
        let noise =
            (0..1 << 20).map(|at| if at % 8 == 7 { b' ' } else { rng.alphanumeric() as u8 }).collect();
        Requests { rng, noise, group: String::new(), bytes: 0, serial: None }
    }

    pub fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.rng.usize(..all.len())]
    }

    pub fn noise(&self, len: usize) -> Vec<u8> {
        let mut text = self.noise.repeat(len / self.noise.len());
        text.extend_from_slice(&self.noise[..len - text.len()]);
        text
    }

    /// How many values [`Requests::value`] can make.
    pub const VALUES: usize = TYPES.len() * SHAPES.len();

    /// The requests that make one of the values for the commands to work on.
    pub fn value(&mut self, number: usize) -> Vec<Words> {
        let (kind, (shape, count, len)) = (TYPES[number % TYPES.len()], SHAPES[number / TYPES.len()]);
        let (key, padding) = (format!("{kind}:{shape}"), String::from_utf8(self.noise(len - 8)).unwrap());
        let element = |n: usize| format!("{n}{padding}").into_bytes();
        let with = |head: &str, before: &dyn Fn(usize) -> Words| {
            let elements = (0..count).flat_map(|n| before(n).into_iter().chain([element(n)]));
            vec![words(&format!("{head} {key}")).into_iter().chain(elements).collect()]
        };
        let made = match kind {
            "string" => vec![[words(&format!("SET {key}")), vec![self.noise(count * len)]].concat()],
            "list" => with("RPUSH", &|_| vec![]),
            "set" => with("SADD", &|_| vec![]),
            "hyperloglog" => with("PFADD", &|_| vec![]),
            "bf" => with("BF.MADD", &|_| vec![]),
            "sorted-set" => with("ZADD", &|n| words(&n.to_string())),
            "hash" => with("HSET", &|n| words(&n.to_string())),
            "geo" => with("GEOADD", &|n| words(&format!("1.{n} 1"))),
            "stream" => {
                let add = |n| [words(&format!("XADD {key} * f")), vec![element(n)]].concat();
                (0..count.min(10_000)).map(add).chain([words(&format!("XGROUP CREATE {key} 1 0"))]).collect()
            }
            _ => {
                let items: Vec<_> =
                    (0..count).map(|n| format!(r#"{{"a":"{n}{padding}","b":[{n}]}}"#)).collect();
                vec![
                    [words(&format!("JSON.SET {key} $")), vec![format!("[{}]", items.join(",")).into()]]
                        .concat(),
                ]
            }
        };
        [vec![words(&format!("UNLINK {key}"))], made].concat()
    }

    /// A request for `command`.
    pub fn draw(&mut self, command: &Known) -> Words {
        self.group = match (&*text(field(&command.docs, "group")), command.name.split_once('.')) {
            (_, Some((module, _))) => module.into(),
            ("bitmap", _) => "string".into(),
            (group, _) => group.into(),
        };
        self.bytes = 0;
        let mut out = words(&command.name.replace('|', " "));
        self.sequence(field(&command.docs, "arguments").items(), &mut out);
        out
    }

    fn sequence(&mut self, arguments: &[Value], out: &mut Words) {
        let mut count_at = None;
        for argument in arguments {
            let times = match (has_flag(argument, "optional"), has_flag(argument, "multiple")) {
                (true, _) if self.rng.bool() => 0,
                (_, true) if self.serial.is_none() => {
                    self.pick(&[1, 1, 1, 2, 2, 3, 3, 3, 6, 6, 3000, 100_000])
                }
                _ => 1,
            };
            if let Some(at) = count_at.take() {
                out[at] = times.to_string().into();
            }
            let (token, outer) = (text(field(argument, "token")), self.serial);
            let (kind, name) = (text(field(argument, "type")), text(field(argument, "name")));
            let repeats_token = has_flag(argument, "multiple_token");
            for nth in 0..times {
                self.serial = if nth < 6 { outer } else { Some(nth) };
                if !token.is_empty() && (nth == 0 || repeats_token) {
                    out.push(token.clone().into());
                }
                match &*kind {
                    "pure-token" => {}
                    "block" => self.sequence(field(argument, "arguments").items(), out),
                    "oneof" => {
                        let choices = field(argument, "arguments").items();
                        let at = self.rng.usize(..choices.len());
                        self.sequence(&choices[at..=at], out);
                    }
                    _ => {
                        let word = self.word(&kind, &name);
                        self.bytes += word.len();
                        out.push(word);
                    }
                }
            }
            self.serial = outer;
            if times == 1 && (name.starts_with("num") || name.ends_with("-count")) {
                count_at = Some(out.len() - 1);
            }
        }
    }

    fn word(&mut self, kind: &str, name: &str) -> Vec<u8> {
        if let Some(serial) = self.serial {
            return serial.to_string().into();
        }
        if self.rng.u8(..40) == 0 {
            return self.blob();
        }
        match (kind, name) {
            ("key", _) => {
                let own = TYPES.iter().copied().find(|own| *own == self.group);
                let kind = own.unwrap_or_else(|| self.pick(TYPES));
                let shape = self.pick(&["small", "many", "many", "wide", "wide", "new", "other"]);
                return format!("{kind}:{shape}").into();
            }
            (_, "min" | "start") if self.rng.bool() => self.pick(&["0", "-inf", "-"]),
            (_, "max" | "stop" | "end") if self.rng.bool() => self.pick(&["-1", "+inf", "+"]),
            ("integer" | "unix-time" | "double", _) if self.rng.bool() => self.pick(NUMBERS),
            ("integer" | "unix-time" | "double", _) => self.pick(&["0", "1", "1", "2", "80"]),
            ("pattern", _) => self.pick(&["*", "*:wide", "*1*2*3*", "[a-z]*", "string:*"]),
            (_, "path") => self.pick(PATHS),
            (_, "query") => self.pick(QUERIES),
            (_, "script") => self.pick(SCRIPTS),
            (_, "id") => self.pick(&["0", "*", ">", "$"]),
            (_, "index" | "group") => "1",
            _ if self.rng.u8(..3) == 0 => return self.blob(),
            _ => self.pick(&["1", "1", "2", "", "0", "\"x\""]),
        }
        .into()
    }

    /// A long string.
    pub fn blob(&mut self) -> Vec<u8> {
        let len = match self.rng.u8(..64) {
            _ if self.bytes > MAX_BYTES => 100,
            0 => self.pick(&[60 << 20, 140 << 20, 330 << 20]),
            1..8 => self.pick(&[9 << 20, 20 << 20, 30 << 20]),
            _ => self.pick(&[5000, 70_000, 200_000, 1 << 20, 3 << 20]),
        };
        match self.rng.u8(..6) {
            0 => vec![self.pick(b"\0[*9("); len],
            1 => [&b"["[..], &b"[],".repeat(len / 3), b"1]"].concat(),
            2 => [&b"\""[..], &self.noise(len), b"\""].concat(),
            _ => self.noise(len),
        }
    }
}
