//! A script that reads undeclared keys in a loop takes a few round trips, and does what it would on one node.

use shoal_testkit::Server;
use shoal_testkit::resp::Client;

use super::traffic;
use crate::harness::asking::calls;
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::node;
use crate::scripting::scripts::pipeline;

const IDS: usize = 300;

/// A client of three nodes and one of a lone node, which have the same keys.
struct Twins([Client; 2]);

impl Twins {
    fn run<S: AsRef<str>>(&mut self, lines: &[S]) -> Vec<String> {
        let [got, expected] = self.0.each_mut().map(|client| pipeline(client, lines));
        assert_eq!(got, expected, "{}", lines[0].as_ref());
        got
    }

    /// Runs `body` with the list of ids in `ids`, and returns its reply.
    fn eval(&mut self, body: &str) -> String {
        let script = format!("local ids, r = redis.call('LRANGE', KEYS[1], 0, -1), {{}} {body} return r");
        self.run(&[format!("EVAL \"{script}\" 1 ids")]).remove(0)
    }
}

fn start() -> (Cluster, Server, Twins) {
    let cluster = Cluster::start_with(3, &["--workers", "1", LONGEST_LEASE, "--region-auto", "no"]);
    let lone = node(&[]);
    let mut twins = Twins([cluster.nodes[0].connect(), lone.connect()]);
    let of_id = |id: usize| {
        [
            format!("RPUSH ids {id}"),
            format!("SET next:{id} {}", id + 1),
            format!("HSET item:{id} name n{id} price {}", id % 7),
        ]
    };
    twins.run(&Vec::from_iter((0..IDS).flat_map(of_id)));
    (cluster, lone, twins)
}

#[test]
fn a_loop_over_a_list_of_ids_takes_a_few_round_trips() {
    let (cluster, _lone, mut twins) = start();
    for body in [
        "for i, id in ipairs(ids) do r[i] = redis.call('GET', 'next:' .. id) end",
        "for i, id in ipairs(ids) do r[i] = redis.call('GET', 'none:' .. id) end",
        "for i, id in ipairs(ids) do r[i] = {redis.call('HGETALL', 'item:' .. id), redis.call('TTL', 'next:' .. id)} end",
        "for i, id in ipairs(ids) do r[i] = redis.call('GET', 'next:' .. id) end \
         for i, id in ipairs(ids) do r[i] = r[i] .. redis.call('HGET', 'item:' .. id, 'name') end",
        "for i, id in ipairs(ids) do for n = 1, 9 do r[i] = redis.call('GET', 'next:' .. id) end end",
        "for i, id in ipairs(ids) do if redis.call('GET', 'next:' .. id) == '250' then return id end end",
        "for i, id in ipairs(ids) do \
         redis.call('HINCRBY', 'item:' .. id, 'sold', redis.call('HGET', 'item:' .. id, 'price')) end",
    ] {
        // Two keys in three are elsewhere. A busy machine may split messages.
        let cost = traffic(&cluster, || assert!(!twins.eval(body).starts_with('-'), "{body}"));
        assert!(cost.round_trips < IDS as u64 / 4, "{body}: {cost:?}");
    }
    twins.run(&Vec::from_iter((0..IDS).map(|id| format!("HGETALL item:{id}"))));
}

#[test]
fn guessed_replies_leave_no_trace() {
    let (cluster, lone, mut twins) = start();
    let mut listeners = [cluster.nodes[1].connect(), lone.connect()];
    for listener in &mut listeners {
        pipeline(listener, ["SUBSCRIBE seen"]);
    }
    let large = key_at(&cluster.nodes[1], "large");
    twins.run(&[format!("SET {large} {}", "x".repeat(50_000)), "CONFIG RESETSTAT".into()]);
    for body in [
        // Each key follows from the last reply, so a guess leads round in a circle.
        "local id = 0 while id do r[#r + 1] = id id = redis.call('GET', 'next:' .. id) end",
        // These loop for ever, or fail, on a reply that they have had before.
        "for i, id in ipairs(ids) do r[i] = redis.call('GET', 'next:' .. id) while r[i] == r[i - 1] do end end",
        "for i, id in ipairs(ids) do r[i] = redis.call('GET', 'next:' .. id) assert(r[i] ~= r[i - 1]) end",
        "for i, id in ipairs(ids) do local n = redis.call('GET', 'next:' .. id) \
         redis.call('RPUSH', 'log', n) redis.call('INCR', 'count:' .. n) redis.call('PUBLISH', 'seen', n) end",
        &format!(
            "for i, id in ipairs(ids) do r[i] = #redis.call('GET', i == 99 and '{large}' or 'next:' .. id) end"
        ),
    ] {
        assert!(!twins.eval(body).starts_with('-'), "{body}");
    }
    twins.run(&["LRANGE log 0 -1", "DBSIZE", "INFO errorstats", "PUBLISH seen end"]);
    for _ in 0..=IDS {
        let [got, expected] =
            listeners.each_mut().map(|listener| listener.recv().expect("a message").to_string());
        assert_eq!(got, expected);
    }
    let [got, expected] = twins.0.each_mut().map(|client| calls(client, "get"));
    assert_eq!(got, expected);
}

#[test]
fn only_the_keys_that_a_script_really_reads_count_as_used() {
    let (cluster, _lone, mut twins) = start();
    twins.run(&["CONFIG SET maxmemory-policy allkeys-lfu lfu-log-factor 0 lfu-decay-time 0"]);
    for node in &cluster.nodes[1..] {
        pipeline(
            &mut node.connect(),
            ["CONFIG SET maxmemory-policy allkeys-lfu lfu-log-factor 0 lfu-decay-time 0"],
        );
    }
    // The keys of the first round trips are read by both attempts.
    let counts = Vec::from_iter((50..IDS).map(|id| format!("OBJECT FREQ new:{id}")));
    twins.run(&Vec::from_iter((0..IDS).map(|id| format!("SET new:{id} {id}"))));
    for body in [
        "for i, id in ipairs(ids) do r[i] = redis.call('TTL', 'new:' .. id) end",
        "for i, id in ipairs(ids) do if redis.call('GET', 'new:' .. id) == '200' then return id end end",
    ] {
        let cost = traffic(&cluster, || drop(twins.eval(body)));
        assert!(cost.round_trips < IDS as u64 / 4, "{body}: {cost:?}");
        twins.run(&counts);
    }
}

#[test]
fn a_guessed_key_is_not_logged_as_forbidden() {
    let (cluster, _lone, mut twins) = start();
    twins.run(&["ACL SETUSER app on >password +@all ~ids ~next:? ~next:??", "AUTH app password"]);
    let body =
        "for i, id in ipairs(ids) do if redis.call('GET', 'next:' .. id) == '99' then return id end end";
    let cost = traffic(&cluster, || assert!(twins.eval(body).contains("98")));
    assert!(cost.round_trips < 40, "{cost:?}");
    assert_eq!(twins.run(&["ACL LOG"]), ["[]"]);
}
