//! A pipeline does in a cluster what it does at a single node, whichever ways its requests take.

use shoal_testkit::Server;

use crate::harness::cluster::{Cluster, key_at};
use crate::harness::{node, text};

const FLAGS: [&str; 4] = ["--workers", "2", "--region-auto", "no"];

/// Counts in its declared key, and in those that its arguments name.
const COUNT: &str = "local r = {redis.call('INCR', KEYS[1])} \
    for i, key in ipairs(ARGV) do r[i + 1] = redis.pcall('INCR', key) end return r";

/// A cluster, and a single node that knows the right replies.
struct Pair {
    cluster: Cluster,
    single: Server,
    /// A hash tag for each node of the cluster.
    tags: Vec<String>,
    runs: usize,
}

impl Pair {
    fn start() -> Pair {
        let cluster = Cluster::start_with(3, &FLAGS);
        let tags = cluster.nodes.iter().map(|node| key_at(node, "tag")).collect();
        Pair { cluster, single: node(&[]), tags, runs: 0 }
    }

    /// Sends both a `pipeline`, whose requests are separated by semicolons, and returns the replies.
    ///
    /// `@0` to `@2` stand for new keys of each node. `COUNT` stands for a new script, which has never strayed, and `FUNCTION` for
    /// the same as a function.
    fn run(&mut self, pipeline: &str) -> Vec<String> {
        self.runs += 1;
        let run = self.runs;
        let mut pipeline = pipeline
            .replace(';', "\r\n")
            .replace("COUNT", &format!("\"{COUNT} -- {run}\""))
            .replace("FUNCTION", &format!("f{run}"));
        for (at, tag) in self.tags.iter().enumerate() {
            pipeline = pipeline.replace(&format!("@{at}"), &format!("{{{tag}}}{run}"));
        }
        let library =
            format!("#!lua name=l{run}\nredis.register_function('f{run}', function(KEYS, ARGV) {COUNT} end)");
        let [got, expected] = [&self.cluster.nodes[0], &self.single].map(|server| {
            let mut client = server.connect();
            if pipeline.contains("FCALL") {
                assert!(!client.call(&["FUNCTION", "LOAD", &library]).expect("a reply").is_error());
            }
            for tag in &self.tags {
                let usual = format!("EVAL \"{COUNT} -- {run}\" 1 {tag}");
                assert!(!client.line(&usual).expect("a reply").is_error());
            }
            client.send_raw(format!("{pipeline}\r\nECHO end\r\n").as_bytes()).expect("sent");
            let replies = std::iter::repeat_with(|| client.recv().expect("a reply").to_string());
            // HELLO describes the server.
            Vec::from_iter(
                replies.take_while(|reply| reply != "\"end\"").filter(|reply| !reply.contains("\"proto\"")),
            )
        });
        assert_eq!(got, expected, "{pipeline}");
        got
    }
}

#[test]
fn a_request_runs_as_who_sent_it() {
    let mut pair = Pair::start();
    pair.run("ACL SETUSER admin on >word ~* &* +@all; ACL SETUSER shop on >word ~shop:* &* +@all");
    let requests = [
        "EVAL COUNT 1 shop:@1 blog:@1",
        "EVAL COUNT 1 shop:@1 shop:@2 blog:@1",
        "EVAL COUNT 1 shop:@0 shop:@2 blog:@1",
        "EVAL COUNT 2 shop:@1 shop:@2 blog:@1",
        "FCALL FUNCTION 1 shop:@1 shop:@2 blog:@1",
        "MULTI; EVAL COUNT 1 shop:@1 shop:@2 blog:@1; HGETALL shop:@1:none; EXEC",
        &["MSETNX shop:@1 1 shop:@2 1; EVAL COUNT 1 shop:@0 blog:@1; HGETALL shop:@0:none"; 4].join(";"),
    ];
    for request in requests {
        for (user, written, other) in [("shop", false, "admin"), ("admin", true, "shop")] {
            for later in [
                &format!("AUTH {other} word"),
                &format!("HELLO 3 AUTH {other} word"),
                "RESET",
                "SELECT 2",
                "MULTI",
                "CLIENT REPLY OFF",
                "SUBSCRIBE news",
                "ACL SETUSER shop ~blog:@1",
                "MULTI; ACL SETUSER shop ~blog:@1; EXEC",
            ] {
                let look = "RESET; SELECT 1; MGET shop:@0 shop:@1 shop:@2; EXISTS blog:@1";
                let replies = pair.run(&format!("AUTH {user} word; SELECT 1; {request}; {later}; {look}"));
                assert_eq!(replies.last(), Some(&format!(":{}", u8::from(written))), "{request}; {later}");
            }
        }
    }
}

#[test]
fn a_forwarded_script_leaves_its_connection_in_the_later_database() {
    let Pair { cluster, tags, .. } = Pair::start();
    let mut client = cluster.nodes[0].connect();
    client
        .send_raw(format!("EVAL \"{COUNT}\" 1 {} {}\r\nSELECT 2\r\n", tags[1], tags[2]).as_bytes())
        .expect("sent");
    assert_eq!([(); 2].map(|()| client.recv().expect("a reply").to_string()), ["[:1 :1]", "+OK"]);
    assert!(text(&client.line("CLIENT INFO").expect("a reply")).contains(" db=2 "));
}

#[test]
fn a_transaction_changes_its_connection_wherever_its_keys_are() {
    let mut pair = Pair::start();
    for writes in ["INCR a@1", "INCR a@1; INCR b@2"] {
        let [to_3, to_2] =
            [3, 2].map(|version| format!("MULTI; {writes}; HELLO {version}; EXEC; HGETALL c@0; HGETALL c@1"));
        let replies = pair.run(&format!("{to_3}; {to_2}"));
        assert_ne!(replies[replies.len() / 2 - 1], replies[replies.len() - 1]);
    }
}

#[test]
fn the_slow_log_has_the_name_under_which_a_request_was_sent() {
    let mut pair = Pair::start();
    pair.run("CONFIG SET slowlog-log-slower-than 0");
    for later in ["CLIENT SETNAME two", "HELLO 2 SETNAME two", "RESET", "MULTI; RESET"] {
        pair.run(&format!("SLOWLOG RESET; CLIENT SETNAME one; SET a@1 1; {later}"));
        let log = pair.cluster.nodes[0].connect().line("SLOWLOG GET").expect("a reply");
        let entry =
            log.items().iter().map(|entry| entry.items()).find(|entry| text(&entry[3].items()[0]) == "SET");
        assert_eq!(entry.map(|entry| text(&entry[5])).as_deref(), Some("one"), "{later}");
    }
}

#[test]
fn nothing_overtakes_a_script_that_strays_for_the_first_time() {
    let mut pair = Pair::start();
    for call in ["EVAL COUNT", "FCALL FUNCTION"] {
        for (declared, other) in [(0, 1), (1, 0), (1, 2), (1, 1)] {
            let strays = format!("{call} 1 a@{declared} b@{other} c@2");
            for first in [&strays, &format!("MULTI; {strays}; EXEC"), &format!("{call} 1 d@2; {strays}")] {
                for next in [
                    format!("{call} 1 b@{other}"),
                    format!("{call} 1 b@{other}; SET b@{other} 7"),
                    format!("MULTI; {call} 1 b@{other}; EXEC"),
                    format!("GET a@{declared}; GET b@{other}"),
                    format!("DEL b@{other} c@2"),
                ] {
                    pair.run(&format!("{first}; {next}; MGET a@{declared} b@{other} c@2"));
                }
            }
        }
    }
}

#[test]
fn a_watch_of_several_keys_sees_a_change_of_each() {
    let mut pair = Pair::start();
    for watched in ["a@1 b@1 c@1", "a@0 b@1 c@2 d@1 a@0 e@0"] {
        for changed in watched.split(' ').chain(["other@1"]) {
            let replies = pair.run(&format!(
                "SET b@1 1; WATCH {watched}; INCR {changed}; MULTI; INCR n@1; EXEC; EXISTS n@1"
            ));
            assert_eq!(replies.last().is_some_and(|reply| reply == ":1"), changed == "other@1");
        }
    }
}
