//! A command on keys of several nodes fetches only what it needs: a look at twenty members of a large set moves no megabytes.

use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};
use std::time::{Duration, Instant};

use super::traffic;
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{node, text};

/// Gives its key ARGV[2] elements of the kind ARGV[1]. Every ARGV[3]th name is used, and padded to ARGV[4] digits.
const FILL: &str = "
    local key, kind = KEYS[1], ARGV[1]
    redis.call('DEL', key)
    if kind == 'json' then redis.call('JSON.SET', key, '$', '{\"n\":1,\"all\":[]}') end
    for n = 1, ARGV[2] do
        local name = string.format('%0' .. ARGV[4] .. 'd', n * ARGV[3])
        if kind == 'set' then redis.call('SADD', key, name)
        elseif kind == 'zset' then redis.call('ZADD', key, n / 10, name)
        elseif kind == 'lex' then redis.call('ZADD', key, 0, name)
        elseif kind == 'geo' then redis.call('GEOADD', key, n % 50 / 10, n / 500, name)
        elseif kind == 'list' then redis.call('RPUSH', key, name)
        elseif kind == 'hash' then redis.call('HSET', key, 'f' .. n, name)
        elseif kind == 'text' then redis.call('APPEND', key, name)
        elseif kind == 'json' then redis.call('JSON.ARRAPPEND', key, '$.all', '\"' .. name .. '\"')
        else redis.call('XADD', key, n, 'f', name) end
    end
    if kind == 'stream' then
        redis.call('XGROUP', 'CREATE', key, 'g', 0, 'MKSTREAM')
        redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', key, '>')
        redis.call('XDEL', key, 2)
    end";

/// Three nodes and a lone one, which get the same requests.
struct Twins {
    clients: Vec<Client>,
    lone: Client,
    /// The keys for which requests say A, B, C and D. Only the last two share a node.
    keys: [String; 4],
}

#[derive(Clone, Copy, Debug)]
enum Way {
    Alone,
    Multi,
    Script,
    ScriptWithoutKeys,
}

const WAYS: [Way; 4] = [Way::Alone, Way::Multi, Way::Script, Way::ScriptWithoutKeys];

fn start() -> (Cluster, Server, Twins) {
    let cluster = Cluster::start_with(3, &[LONGEST_LEASE, "--region-auto", "no"]);
    let lone = node(&[]);
    let keys = [(0, "a"), (1, "b"), (2, "c"), (2, "d")].map(|(at, name)| key_at(&cluster.nodes[at], name));
    let twins =
        Twins { clients: cluster.nodes.iter().map(Server::connect).collect(), lone: lone.connect(), keys };
    (cluster, lone, twins)
}

impl Twins {
    /// Sends a request to the node `at` and to the lone one, and returns what both reply.
    fn call(&mut self, at: usize, words: &[&str]) -> Value {
        let position = |word: &str| ["A", "B", "C", "D"].iter().position(|name| *name == word);
        let words = Vec::from_iter(
            words.iter().map(|word| position(word).map_or(*word, |at| self.keys[at].as_str())),
        );
        let reply = self.clients[at].call(&words).expect("a reply");
        assert_eq!(
            reply.to_string(),
            self.lone.call(&words).expect("a reply").to_string(),
            "{words:?} at node {at}"
        );
        reply
    }

    fn run(&mut self, at: usize, way: Way, line: &str) -> Value {
        const CALL: &str = "return redis.pcall(unpack(ARGV))";
        let words = Vec::from_iter(line.split_whitespace());
        match way {
            Way::Alone => self.call(at, &words),
            Way::Multi => {
                self.call(at, &["MULTI"]);
                self.call(at, &words);
                self.call(at, &words);
                self.call(at, &["EXEC"])
            }
            Way::Script => {
                self.call(at, &[&["EVAL", CALL, "4", "A", "B", "C", "D"][..], &words[..]].concat())
            }
            Way::ScriptWithoutKeys => self.call(at, &[&["EVAL", CALL, "0"][..], &words[..]].concat()),
        }
    }

    fn fill(&mut self, key: &str, kind: &str, numbers: [usize; 3]) {
        let [len, step, digits] = numbers.map(|number| number.to_string());
        let reply = self.call(0, &["EVAL", FILL, "1", key, kind, &len, &step, &digits]);
        assert!(!reply.is_error(), "{reply}");
    }

    fn compare(&mut self, key: &str) {
        let line = match text(&self.call(0, &["TYPE", key])).as_str() {
            "set" => format!("SORT_RO {key} ALPHA"),
            "zset" => format!("ZRANGE {key} 0 -1 WITHSCORES"),
            "list" => format!("LRANGE {key} 0 -1"),
            "hash" => format!("HLEN {key}"),
            "stream" => format!("XPENDING {key} g"),
            "string" | "none" => format!("GET {key}"),
            _ => format!("JSON.GET {key}"),
        };
        self.run(0, Way::Alone, &line);
    }
}

/// A value of about 500 KB, and one with twenty members of which half are in that.
const LARGE: [usize; 3] = [5000, 1, 99];
const SMALL: [usize; 3] = [20, 500, 99];

/// Runs `line` in one `way` after `prepare`, away from the large value at A, and checks that this stays there.
fn check_cheap(cluster: &Cluster, twins: &mut Twins, way: Way, line: &str, prepare: impl Fn(&mut Twins)) {
    // A count may include the end of the preparation.
    let mut counts = Vec::new();
    while counts.last().is_none_or(|bytes| *bytes > 100_000) {
        assert!(counts.len() < 3, "{line} ({way:?}) has moved {counts:?} bytes");
        prepare(twins);
        counts.push(traffic(cluster, || assert!(!twins.run(1, way, line).is_error(), "{line}")).bytes);
    }
}

#[test]
fn a_read_of_many_partitions_removes_their_expired_keys_there() {
    let (cluster, _lone, mut twins) = start();
    twins.run(0, Way::Alone, "DEBUG SET-ACTIVE-EXPIRE 0");
    let all = |prefix: &str| Vec::from_iter((0..40).map(|id| format!("{prefix}{id}"))).join(" ");
    twins.run(0, Way::Alone, &format!("RPUSH A {}", all("")));
    for id in 0..40 {
        twins.run(0, Way::Alone, &format!("HSET item{id} price {} name n{id}", id * 7 % 40));
        twins.run(0, Way::Alone, &format!("PFADD seen{id} {id} all"));
    }
    let lines = ["SORT A BY item*->price GET item*->name".into(), format!("PFCOUNT {}", all("seen"))];
    for (id, way) in WAYS.into_iter().enumerate() {
        lines.iter().for_each(|line| drop(twins.run(1, way, line)));
        for key in [format!("item{id}"), format!("seen{id}")] {
            twins.run(0, Way::Alone, &format!("PEXPIRE {key} 1"));
        }
        let written = Instant::now();
        cluster.await_that("they have expired", || written.elapsed() > Duration::from_millis(50));
        lines.iter().for_each(|line| drop(twins.run(1, way, line)));
        assert_eq!(twins.run(2, Way::Alone, "DBSIZE").int(), Some(79 - 2 * id as i64));
    }
}

/// XREADGROUP must not fetch whole streams, even if it has CLAIM or its group is missing.
#[test]
fn little_travels_of_a_stream_whose_entries_are_claimed() {
    // The idle times in the reply differ between the twins.
    const CLAIM: &str = "
        local streams = redis.call('XREADGROUP', 'GROUP', 'g', 'd', 'COUNT', 4, 'CLAIM', 60000, 'STREAMS', KEYS[1], KEYS[2], '>', '>')
        for _, stream in ipairs(streams) do
            for _, entry in ipairs(stream[2]) do entry[3] = 0 end
        end
        return streams";
    let (cluster, _lone, mut twins) = start();
    twins.fill("A", "stream", LARGE);
    twins.fill("B", "stream", SMALL);
    for line in [
        "XNACK A g FAIL IDS 2 4000 7",
        "XCLAIM A g c 0 900 3000 4999 TIME 5",
        "XCLAIM A g c 0 1 2000 TIME 6",
        "XDEL A 900",
        "XADD A 6000 f new",
    ] {
        assert!(!twins.run(0, Way::Alone, line).is_error(), "{line}");
    }
    let moved = traffic(&cluster, || {
        for count in [4, 3] {
            let reply = twins.call(1, &["EVAL", CLAIM, "2", "A", "B"]);
            assert_eq!(reply.items()[0].items()[1].items().len(), count);
        }
        assert!(twins.run(1, Way::Alone, "XREADGROUP GROUP none c STREAMS A B 0 0").is_error());
    });
    assert!(moved.bytes < 200_000, "{} bytes", moved.bytes);
    twins.compare("A");
}

#[test]
fn a_count_with_a_limit_fetches_about_as_many_members_as_it_looks_at() {
    let (cluster, _lone, mut twins) = start();
    for (kind, lines) in [
        ("set", &["SINTERCARD 2 A B", "SINTERCARD 3 B A B", "SDIFFCARD 2 A B", "SUNIONCARD 2 A B"][..]),
        ("zset", &["ZINTERCARD 2 A B"]),
    ] {
        twins.fill("A", kind, LARGE);
        // A third of its members are in the other.
        twins.fill("B", kind, [4000, 3, 99]);
        for line in lines {
            check_cheap(&cluster, &mut twins, Way::Alone, &format!("{line} LIMIT 5"), |_| {});
            for limit in [0, 1, 100, 1666, 1667, 4000, 6000, i64::MAX] {
                twins.run(2, Way::Alone, &format!("{line} LIMIT {limit}"));
            }
        }
        // Only one is, so the samples grow until the whole set is needed.
        twins.fill("B", kind, [4000, 5000, 99]);
        for (line, way) in lines.iter().zip(WAYS) {
            twins.run(2, way, &format!("{line} LIMIT 2"));
        }
    }
}

#[test]
fn the_members_that_were_looked_up_for_a_sample_do_not_stand_for_a_whole_set() {
    let (_cluster, _lone, mut twins) = start();
    let neighbours = ["first", "second"].map(|name| format!("{{{}}}{name}", twins.keys[0]));
    twins.keys[2..].clone_from_slice(&neighbours);
    twins.fill("C", "set", LARGE);
    twins.fill("D", "set", [200, 9000, 99]);
    twins.fill("B", "set", [50_000, 1, 99]);
    // The union leaves whole copies of the first two, which replace the sample once the second is needed whole.
    for line in ["MULTI", "SUNIONCARD 3 C D B", "SDIFFCARD 3 C D B LIMIT 100"] {
        twins.run(2, Way::Alone, line);
    }
    assert_eq!(twins.call(2, &["EXEC"]).items()[1].int(), Some(0));
}

/// The kinds of values that suit some requests. In these, K stands for any key, N for a number, M for a member, and bars part choices.
const DRAWN: &[(&[&str], &[&str])] = &[
    (
        &["set"],
        &[
            "SINTERSTORE|SDIFFSTORE|SUNIONSTORE K K K K|",
            "SINTERCARD|SDIFFCARD|SUNIONCARD 3 K K K LIMIT N",
            "SMOVE K K M",
        ],
    ),
    (
        &["zset", "zset", "set"],
        &[
            "ZINTER 3 K K K WEIGHTS 0.1|1e16 0.7|inf -1e16|3 AGGREGATE SUM|SUM|MIN WITHSCORES",
            "ZINTERSTORE|ZDIFFSTORE K 2 K K",
            "ZDIFF|ZINTERCARD 3 K K K",
            "ZINTERCARD 2 K K LIMIT N",
            "ZRANGESTORE K K N N REV|",
            "ZRANGESTORE K K N N BYSCORE REV| LIMIT N N",
        ],
    ),
    (&["lex", "list"], &["ZRANGESTORE K K - + BYLEX LIMIT N N", "SORT K BY nosort LIMIT N N DESC| STORE K"]),
    (
        &["geo"],
        &[
            "GEOSEARCHSTORE K K FROMMEMBER M BYRADIUS N km ASC|DESC| STOREDIST|",
            "GEORADIUSBYMEMBER K M N km COUNT N ANY| DESC| STORE K",
        ],
    ),
    (
        &["hash", "text"],
        &[
            "SORT names BY *->f9|* ALPHA LIMIT 0 N GET *->f1|* STORE K",
            "RENAME|RENAMENX|COPY K K",
            "MSETNX K 1 K 2",
        ],
    ),
    (&["json"], &["JSON.MSET K $.n|$.all[99]|$.x.y N K $|$.x|$..n|$.x {}|{}|1|{ K $.x.y|$.n N"]),
    (&["stream"], &["XREADGROUP GROUP g c|d COUNT N STREAMS K K N N|>", "XREAD COUNT 3 STREAMS K K K N N N"]),
];

/// The events that `listener` gets up to a message on the channel `__keyspace@end`. Those of each key keep their order.
fn events(listener: &mut Client) -> Vec<[String; 2]> {
    let all = std::iter::repeat_with(|| listener.recv().expect("a message"));
    let all = all.map(|message| [2, 3].map(|at| text(&message.items()[at])));
    let mut all = Vec::from_iter(all.take_while(|[channel, _]| channel != "__keyspace@end"));
    all.sort_by(|one, other| one[0].cmp(&other[0]));
    all
}

mod long {
    use super::*;

    #[test]
    fn little_travels_of_a_large_source() {
        let (cluster, _lone, mut twins) = start();
        let by_member = format!("GEORADIUSBYMEMBER A {:099} 20 km COUNT 3 DESC STOREDIST C", 777);
        twins.fill("A", "lex", [500, 1, 1]);
        for line in ["ZUNIONSTORE A 1 A WEIGHTS -1", "SADD B 7", "ZINTER 2 A B AGGREGATE MIN WITHSCORES"] {
            // Only a large sorted set can hold the score -0.
            twins.run(1, Way::Alone, line);
        }
        twins.run(1, Way::Alone, "ZRANGESTORE C A 0 200");
        twins.compare("C");
        let groups: &[(&str, &[&str])] = &[
            (
                "set",
                &["SINTERCARD 2 A B", "SINTER A D", "SDIFF D A", "SINTERSTORE C B A", "SDIFFSTORE C B A"],
            ),
            (
                "set",
                &[
                    "SINTERSTORE B A B",
                    "ZINTER 2 A B",
                    "RENAMENX A B",
                    "RENAMENX B A",
                    "COPY A B",
                    "COPY B A",
                ],
            ),
            (
                "zset",
                &["ZINTERSTORE C 2 A B", "ZINTERCARD 2 B A", "ZDIFF 2 B A WITHSCORES", "ZDIFFSTORE B 2 B A"],
            ),
            ("zset", &["ZRANGESTORE C A 900 909 REV", "ZRANGESTORE C A 5 +inf BYSCORE LIMIT 3000 10"]),
            ("lex", &["ZRANGESTORE C A + - BYLEX REV LIMIT 7 10", "ZRANGESTORE C A [x + BYLEX"]),
            (
                "geo",
                &[
                    "GEOSEARCHSTORE C A FROMLONLAT 2 5 BYBOX 30 30 km",
                    "GEORADIUS A 2 5 900 km COUNT 9 STORE C",
                    &by_member,
                ],
            ),
            ("list", &["SORT A BY nosort LIMIT 2000 10 DESC GET # GET x* STORE C"]),
            ("hash", &["SORT names BY *->f1 GET *->f2 GET *->none GET *"]),
            ("text", &["MSETNX A 1 C 2", "MSETEX 2 A 1 C 2 NX"]),
            ("json", &["JSON.MSET A $.all[7] 1 B $.n 2 A $.no.such 3", "JSON.MGET A B $.all[7]"]),
            (
                "stream",
                &["XREADGROUP GROUP g c COUNT 5 STREAMS A B 0 0", "XREADGROUP GROUP g new STREAMS A B 0 >"],
            ),
        ];
        twins.run(0, Way::Alone, "RPUSH names B A");
        for (kind, lines) in groups {
            twins.fill("A", kind, LARGE);
            twins.fill("B", kind, SMALL);
            for line in *lines {
                for way in WAYS {
                    check_cheap(&cluster, &mut twins, way, line, |_| {});
                }
                twins.compare("B");
                twins.compare("C");
            }
            twins.compare("A");
        }
    }

    #[test]
    fn nothing_travels_of_a_value_that_is_replaced() {
        let (cluster, _lone, mut twins) = start();
        let cases = [
            ("set", "SINTERSTORE A A B"),
            ("set", "SINTERSTORE A B D"),
            ("set", "SUNIONSTORE A B"),
            ("zset", "ZUNIONSTORE A 1 B"),
            ("hash", "RENAME B A"),
            ("stream", "COPY B A REPLACE"),
            ("list", "SORT B STORE A"),
            ("text", "BITOP OR A B"),
            ("text", "MSETEX 2 A 1 B 2 KEEPTTL"),
            ("json", "JSON.MSET A $ {} B $ 2 A $.n 3"),
        ];
        for ((kind, line), way) in cases.into_iter().zip(WAYS.into_iter().cycle()) {
            check_cheap(&cluster, &mut twins, way, line, |twins| {
                twins.fill("A", kind, LARGE);
                twins.fill("B", kind, SMALL);
            });
            twins.compare("A");
        }
    }

    #[test]
    fn drawn_requests_do_the_same_as_on_one_node() {
        const KEYS: [&str; 4] = ["A", "B", "C", "D"];
        let (cluster, lone, mut twins) = start();
        let seed = std::env::var("SHOAL_OPERANDS_SEED").map_or(1, |seed| seed.parse().expect("a number"));
        let mut rng = fastrand::Rng::with_seed(seed);
        twins.run(0, Way::Alone, "RPUSH names A B C D");
        for (kinds, patterns) in DRAWN.iter().cycle().take(5 * DRAWN.len()) {
            let digits = [1, 30, 30][rng.usize(..3)];
            twins.run(0, Way::Alone, "CONFIG SET notify-keyspace-events K");
            for key in KEYS {
                let kinds = if rng.usize(..10) == 0 { DRAWN[rng.usize(..DRAWN.len())].0 } else { *kinds };
                let len = [0, 20, 20, 300, 400, 1500, 1600][rng.usize(..7)];
                twins.fill(key, kinds[rng.usize(..kinds.len())], [len, rng.usize(1..4), digits]);
            }
            twins.run(0, Way::Alone, "CONFIG SET notify-keyspace-events KAn");
            let mut listeners = [cluster.nodes[0].connect(), lone.connect()];
            for listener in &mut listeners {
                listener.line("PSUBSCRIBE __keyspace@*").expect("a reply");
            }
            for _ in 0..6 {
                let words = patterns[rng.usize(..patterns.len())].split(' ').map(|word| {
                    let choices = Vec::from_iter(word.split('|'));
                    match choices[rng.usize(..choices.len())] {
                        "K" => KEYS[rng.usize(..4)].to_owned(),
                        "N" => [-1, 0, 1, 3, 10, 40, 250, 1000][rng.usize(..8)].to_string(),
                        "M" => format!("{:0digits$}", 6 * rng.usize(1..9)),
                        word => word.to_owned(),
                    }
                });
                let line = Vec::from_iter(words).join(" ");
                let (at, way) = (rng.usize(..3), WAYS[rng.usize(..4)]);
                println!("seed {seed}: {line} at node {at}, {way:?}");
                twins.run(at, way, &line);
                KEYS.iter()
                    .filter(|key| line.split(' ').any(|word| word == **key))
                    .for_each(|key| twins.compare(key));
            }
            for client in [&mut twins.clients[0], &mut twins.lone] {
                client.line("PUBLISH __keyspace@end now").expect("a reply");
            }
            assert_eq!(events(&mut listeners[0]), events(&mut listeners[1]));
        }
    }
}
