//! The nodes of a sweep: puts values where they are wanted, and counts what a request on them costs.

use std::collections::HashMap;

use shoal_testkit::memcache_binary::{self, Packet};
use shoal_testkit::resp::{self, Client};
use shoal_testkit::{Server, Value, memcache};

use super::example::{Example, Filling, Protocol, Words};
use super::shape::Shape;
use super::values::{self, split};
use crate::costs::{Meter, Traffic};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::leases::LONGEST_LEASE;
use crate::harness::{node, text};

/// The slow log is off, as the report of a script has the arguments of its slow commands. A read from a copy would hide what it costs to forward one.
const CALM: &[&str] = &[
    "--read-from",
    "primary",
    "--workers",
    "1",
    LONGEST_LEASE,
    "--region-auto",
    "no",
    "--slowlog-log-slower-than",
    "-1",
];
const SMALL_ELEMENTS: usize = 4;
/// The hash tags for each node: enough for each request of a pipeline to have its own.
const TAGS: usize = 10;
const LIBRARY: &str = "#!lua name=sweep
    redis.register_function('renew', function(keys) return redis.call('EXPIRE', keys[1], 9000) end)
    redis.register_function{function_name = 'look', flags = {'no-writes'},
        callback = function(keys) return redis.call('TYPE', keys[1]) end}";

/// Where keys lie. The client is at node 0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    OneNode,
    /// The first large key is at node 1, and all others are at node 2.
    Apart,
    /// The first large key is at node 0, and all others are at node 1.
    AtLarge,
    /// All are in one slot of node 1.
    OneSlot,
}

pub struct Cost {
    pub traffic: Traffic,
    pub request_bytes: u64,
    pub reply_bytes: u64,
}

pub struct Stage {
    clients: Clients,
    meter: Meter,
    tags: Vec<Vec<String>>,
    large_elements: usize,
    /// The DUMP of a large value of each type.
    dumps: HashMap<String, Vec<u8>>,
    /// The memory of each large key when it was stored.
    stored: HashMap<String, i64>,
    is_changed: bool,
    /// Each request gets the next element, as the one before may have removed its own.
    number: usize,
    /// Where MIGRATE sends keys.
    other_server: Server,
    pub cluster: Cluster,
}

impl Stage {
    pub fn start(nodes: usize, large_elements: usize) -> Stage {
        let cluster =
            if nodes == 1 { Cluster { nodes: vec![node(CALM)] } } else { Cluster::start_with(nodes, CALM) };
        Stage::of_shoal(cluster, large_elements)
    }

    pub fn of_shoal(cluster: Cluster, large_elements: usize) -> Stage {
        let tags_at = |node: &Server| Vec::from_iter((0..TAGS).map(|n| key_at(node, &format!("{n}."))));
        let tags = cluster.nodes.iter().map(tags_at).collect();
        Stage::new(cluster, tags, large_elements)
    }

    /// A stage with the same keys on other `servers`, of which the first takes the requests.
    pub fn twin(&self, servers: Vec<Server>) -> Stage {
        Stage::new(Cluster { nodes: servers }, self.tags.clone(), self.large_elements)
    }

    /// The same stage, whose requests go through a `gateway`.
    pub fn behind(mut self, gateway: Server) -> Stage {
        self.clients = Clients { resp: gateway.connect(), memcached: None };
        self.cluster.nodes.insert(0, gateway);
        self
    }

    /// Sends `requests` that are not counted.
    pub fn call(&mut self, requests: &[Words]) -> Result<(), String> {
        self.clients.call(requests).map(drop)
    }

    fn new(cluster: Cluster, tags: Vec<Vec<String>>, large_elements: usize) -> Stage {
        let mut clients = Clients { resp: cluster.nodes[0].connect(), memcached: None };
        assert!(!clients.resp.call(&["FUNCTION", "LOAD", LIBRARY]).expect("a reply").is_error());
        Stage {
            clients,
            meter: Meter::new(&cluster.nodes),
            tags,
            large_elements,
            dumps: HashMap::new(),
            stored: HashMap::new(),
            is_changed: false,
            number: 0,
            other_server: node(CALM),
            cluster,
        }
    }

    /// Lets `example` begin with values that no earlier one has changed.
    pub fn begin(&mut self, example: &Example) {
        let only_reads =
            example.preparation.is_empty() && example.command().is_some_and(|it| !it.may_change());
        self.number = 0;
        if !std::mem::replace(&mut self.is_changed, !only_reads) {
            return;
        }
        let removals = Vec::from_iter(self.stored.drain().map(|(key, _)| split(&format!("DEL {key}"))));
        self.clients.call(&removals).expect("keys can be removed");
    }

    /// Runs `example` on small values, and returns whether its node has counted a change.
    pub fn changes_data(&mut self, example: &Example) -> Result<bool, String> {
        let changes = |clients: &mut Clients| {
            let info = text(&clients.resp.line("INFO persistence").expect("a reply"));
            info.lines().find(|line| line.starts_with("rdb_changes_since_last_save")).map(String::from)
        };
        let keys = self.names(example, Layout::OneNode, 0, 0, &[]);
        let requests = self.prepare(example, Shape::Alone, vec![keys])?;
        let before = changes(&mut self.clients);
        self.count(example.protocol(), &requests)?;
        Ok(changes(&mut self.clients) != before)
    }

    /// Runs `example` once. The `chosen` keys lie in the same places whether or not they `are_large`.
    pub fn run_one(
        &mut self,
        example: &Example,
        layout: Layout,
        shape: Shape,
        chosen: &[usize],
        are_large: bool,
    ) -> Result<Cost, String> {
        let large = if are_large { chosen } else { &[] };
        let keys = self.names(example, layout, 0, chosen.first().copied().unwrap_or(0), large);
        for key in large {
            self.keep_large(example.type_of(*key), &keys[*key])?;
        }
        let requests = self.prepare(example, shape, vec![keys])?;
        // A bulk read of keys that have just changed is repeated, whatever their size. After a few such reads, the keys have
        // rested for longer than one takes.
        if let Some(read) = requests.iter().find(|words| [&b"MGET"[..], b"gets"].contains(&&words[0][..])) {
            (0..4).try_for_each(|_| self.count(example.protocol(), std::slice::from_ref(read)).map(drop))?;
        }
        self.count(example.protocol(), &requests)
    }

    /// Runs a pipeline of `example` on small values, which take turns among the nodes.
    pub fn run_many(
        &mut self,
        example: &Example,
        layout: Layout,
        shape: Shape,
        length: usize,
    ) -> Result<Cost, String> {
        let keys = (0..length).map(|turn| self.names(example, layout, turn, 0, &[])).collect();
        let requests = self.prepare(example, shape, keys)?;
        self.count(example.protocol(), &requests)
    }

    /// Makes the values for `count` requests of `example` on different keys, of which these are `large`. Returns the requests.
    pub fn prepare_many(
        &mut self,
        example: &Example,
        large: &[usize],
        count: usize,
    ) -> Result<Vec<Words>, String> {
        let first = large.first().copied().unwrap_or(0);
        let all =
            Vec::from_iter((0..count).map(|turn| self.names(example, Layout::Apart, turn, first, large)));
        for keys in &all {
            large.iter().try_for_each(|key| self.keep_large(example.type_of(*key), &keys[*key]))?;
        }
        self.prepare(example, Shape::Alone, all)
    }

    /// The keys for a request that has this `turn` in its pipeline.
    fn names(
        &self,
        example: &Example,
        layout: Layout,
        turn: usize,
        first: usize,
        large: &[usize],
    ) -> Vec<String> {
        let name = |(key, name): (usize, &String)| {
            let (node, tag) = match layout {
                Layout::OneNode | Layout::Apart => (1 + usize::from(key != first), key),
                Layout::AtLarge => (usize::from(key != first), key),
                Layout::OneSlot => (1, 0),
            };
            let size = if large.contains(&key) { "large" } else { "small" };
            self.name(turn + node, turn / 3 + tag, &format!("{size}-{name}"))
        };
        example.keys.iter().enumerate().map(name).collect()
    }

    /// A key of 32 bytes, so that an example can have its length in binary data.
    fn name(&self, node: usize, tag: usize, name: &str) -> String {
        format!("{:_<32}", format!("{{{}}}{name}", self.tags[node % self.tags.len()][tag % TAGS]))
    }

    /// Stores a large value, unless `key` still has most of one. A new one may pay once for room to grow.
    fn keep_large(&mut self, name: &str, key: &str) -> Result<(), String> {
        let usage = [split(&format!("MEMORY USAGE {key}"))];
        let memory =
            |clients: &mut Clients| clients.call(&usage).map(|replies| replies[0].int().unwrap_or(0));
        if let Some(stored) = self.stored.get(key)
            && memory(&mut self.clients)? > stored / 2
        {
            return Ok(());
        }
        if !self.dumps.contains_key(name) {
            self.clients.call(&values::build(name, key, 1..self.large_elements + 1))?;
            let dump = self.clients.call(&[split(&format!("DUMP {key}"))])?;
            self.dumps.insert(name.into(), dump[0].text().expect("a value").to_vec());
        }
        let mut restore = split(&format!("RESTORE {key} 0"));
        restore.push(self.dumps[name].clone());
        self.clients.call(&[split(&format!("DEL {key}")), restore])?;
        self.stored.insert(key.into(), memory(&mut self.clients)?);
        self.renew_buffers()
    }

    /// A large value uses up the buffers of links. The request that is counted must not be the one that renews them.
    fn renew_buffers(&mut self) -> Result<(), String> {
        let writes = Vec::from_iter(self.tags.iter().flatten().map(|key| split(&format!("SET {key} x"))));
        self.clients.call(&writes).map(drop)
    }

    /// Makes the small values for each set of `keys`, and runs the example's preparation. Returns what is to be counted.
    fn prepare(
        &mut self,
        example: &Example,
        shape: Shape,
        keys: Vec<Vec<String>>,
    ) -> Result<Vec<Words>, String> {
        self.number += 1;
        let (number, other_port) = (self.number, self.other_server.resp_addr().port());
        let (mut building, mut fillings) = (vec![split("UNWATCH")], Vec::new());
        for keys in keys {
            for (at, key) in keys.iter().enumerate().filter(|(_, key)| !self.stored.contains_key(*key)) {
                building.extend(values::build(example.type_of(at), key, number..number + SMALL_ELEMENTS));
            }
            fillings.push(Filling { keys, number, last_reply: Value::Null, other_port });
        }
        self.clients.call(&building)?;
        for step in &example.preparation {
            let replies =
                self.clients.call(&Vec::from_iter(fillings.iter().map(|it| example.fill(step, it))))?;
            fillings.iter_mut().zip(replies).for_each(|(filling, reply)| filling.last_reply = reply);
        }
        if !example.preparation.is_empty() {
            self.renew_buffers()?;
        }
        let around = |(turn, filling): (usize, &Filling)| {
            let other = self.name(turn + 2, turn / 3 + TAGS / 2, "other");
            shape.around(example.protocol(), example.fill(&example.request, filling), &filling.keys, &other)
        };
        Ok(fillings.iter().enumerate().flat_map(around).collect())
    }

    fn count(&mut self, protocol: Protocol, requests: &[Words]) -> Result<Cost, String> {
        if protocol != Protocol::Resp && self.clients.memcached.is_none() {
            let node = &self.cluster.nodes[0];
            let binary = memcache_binary::Client::connect(node.memcached_addr()).expect("it runs");
            self.clients.memcached = Some((node.connect_memcached(), binary));
        }
        let mut reply_bytes = Ok(0);
        let traffic = self.meter.during(|| reply_bytes = self.clients.exchange(protocol, requests));
        let request_bytes = requests.iter().flatten().map(|word| word.len() as u64).sum();
        Ok(Cost { traffic, request_bytes, reply_bytes: reply_bytes? as u64 })
    }
}

struct Clients {
    resp: Client,
    /// Those for the text and the binary protocol, once they are needed.
    memcached: Option<(memcache::Client, memcache_binary::Client)>,
}

impl Clients {
    /// Sends `requests` in one write. Fails if one of them does.
    fn call(&mut self, requests: &[Words]) -> Result<Vec<Value>, String> {
        let bytes = Vec::from_iter(requests.iter().map(|words| resp::encode(words))).concat();
        self.resp.send_raw(&bytes).expect("it runs");
        let replies = Vec::from_iter(requests.iter().map(|_| self.resp.recv().expect("a reply")));
        let error =
            replies.iter().chain(replies.iter().flat_map(Value::items)).find(|reply| reply.is_error());
        let error = error.map(Value::to_string);
        error.map_or(Ok(replies), Err)
    }

    /// Like [`Clients::call`] for any protocol; returns the size of the replies.
    fn exchange(&mut self, protocol: Protocol, requests: &[Words]) -> Result<usize, String> {
        let encoded =
            |encode: fn(&[Vec<u8>]) -> Vec<u8>| Vec::from_iter(requests.iter().map(|it| encode(it))).concat();
        match protocol {
            Protocol::Resp => Ok(self.call(requests)?.iter().map(size).sum()),
            Protocol::Text => {
                let lines = encoded(|words| [words.join(&b' '), b"\r\n".to_vec()].concat());
                let reply = self.memcached.as_mut().expect("connected").0.exchange(&lines).expect("a reply");
                let reply = String::from_utf8_lossy(&reply);
                let is_error = |line: &&str| line.contains("ERROR") || ["EXISTS", "EX"].contains(line);
                reply.lines().find(is_error).map_or(Ok(reply.len()), |line| Err(line.to_string()))
            }
            Protocol::Binary => {
                let replies = self
                    .memcached
                    .as_mut()
                    .expect("connected")
                    .1
                    .exchange(&encoded(packet))
                    .expect("a reply");
                // Status 1 is a miss, as when a deleted key is renewed.
                match replies.iter().find(|reply| reply.status > 1) {
                    Some(reply) => Err(format!("status {}", reply.status)),
                    None => Ok(replies.iter().map(|reply| reply.value.len()).sum()),
                }
            }
        }
    }
}

/// Encodes `binary opcode key [extras [value]]`.
fn packet(words: &[Vec<u8>]) -> Vec<u8> {
    let opcode = u8::from_str_radix(&String::from_utf8_lossy(&words[1]), 16).expect("an opcode");
    let part = |at: usize| words.get(at).map_or(&[][..], Vec::as_slice);
    Packet::request(opcode, part(3), part(2), part(4)).bytes()
}

/// About how many bytes `reply` has taken.
fn size(reply: &Value) -> usize {
    7 + reply.text().map_or(0, <[u8]>::len) + reply.items().iter().map(size).sum::<usize>()
}
