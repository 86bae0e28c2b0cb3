//! Sends transactions and scripts to three nodes, and compares their replies, their contents and their copies with
//! those of a reference.
//!
//! A single node gets the same requests. It shows what the [known](crate::known) differences hide: three nodes must
//! answer as one does without any such exception.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Write;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use shoal_testkit::notation::word;
use shoal_testkit::resp::{Client, PATIENCE, encode};
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, Value};

use crate::blocks::{Block, Request};
use crate::grammar::Reply;
use crate::judge::{agree, equivalent};
use crate::known::unpacked_before;
use crate::play::{TUNING, content};
use crate::reference::Reference;

/// Databases 1 and 15 are unsharded.
pub const SHARDED: &str = "yes 1 no 15 no";

/// The servers that are compared.
pub struct Servers {
    against: Reference,
    reference: Server,
    single: Server,
    /// Three nodes and a gateway.
    nodes: Vec<Server>,
    /// Number of sequences played so far. It makes each script a new one, of which no node knows that it strays.
    plays: Cell<u64>,
}

/// A reply of the three nodes that is not the expected one.
#[derive(Clone)]
pub struct Difference {
    /// The index of the block; the length of the sequence if only the final contents differ.
    pub at: usize,
    /// Equal texts are assumed to have the same cause.
    pub kind: String,
    /// The request and the replies.
    pub text: String,
    /// Whether a single node differs from the reference in the same way.
    pub is_shared: bool,
}

/// The replies of the reference, the single node and the three nodes.
type Replies = [Value; 3];

/// A request in readable form.
pub fn shown(words: &[Vec<u8>]) -> String {
    let words: Vec<String> = words.iter().map(|one| word(one)).collect();
    words.join(" ").replace(&"x".repeat(100), "<100 x>").replace(&"0123456789".repeat(100), "<1000 digits>")
}

/// A sequence as a transcript.
pub fn transcript(blocks: &[Block]) -> String {
    let mut out = String::new();
    for block in blocks {
        for request in &block.requests {
            writeln!(out, "{}> {}", block.node, shown(&request.words)).expect("memory");
        }
    }
    out
}

/// Sends all requests at once, and returns their replies.
pub fn exchange(client: &mut Client, requests: &[Request]) -> io::Result<Vec<Value>> {
    client.send_raw(&requests.iter().flat_map(|request| encode(&request.words)).collect::<Vec<u8>>())?;
    let unanswered = |error: io::Error| {
        let sent = Vec::from_iter(requests.iter().map(|request| shown(&request.words)));
        io::Error::new(error.kind(), format!("{error}, after:\n{}", sent.join("\n")))
    };
    requests.iter().map(|_| client.recv().map_err(unanswered)).collect()
}

/// Sets `read-from` for the cluster of `node`. READONLY is certain to reach a copy only without read leases.
pub fn read_from(node: &Server, place: &str) -> io::Result<()> {
    assert_eq!(node.connect().line(&format!("CONFIG SET read-from {place}"))?.to_string(), "+OK");
    Ok(())
}

/// Starts a cluster, and waits until it has settled.
pub fn three_nodes(binary: &Path) -> io::Result<Vec<Server>> {
    let mut nodes: Vec<Server> = Vec::new();
    for _ in 0..3 {
        let (port, seed) = (free_port()?.to_string(), nodes.first().map(|n| n.resp_addr().to_string()));
        let mut args = vec!["--workers", "2", "--cluster-port", &port, "--sharded", SHARDED];
        // No node fails here, however busy the machine is.
        args.extend(["--cluster-lease-time", "5000", "--compression", "yes"]);
        args.extend(seed.iter().flat_map(|seed| ["--join", seed]));
        nodes.push(Server::shoal(binary, &args)?);
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    for node in &nodes {
        let mut client = node.connect();
        while !(client.line("CLUSTER STATUS")?.to_string().contains("left to do: nothing")
            && client.line("CLUSTER PARTITIONS")?.items().len() >= 3)
        {
            assert!(Instant::now() < deadline, "the cluster does not settle");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    Ok(nodes)
}

/// Lowers the limits of encodings, so that short sequences reach them.
pub fn tune(server: &Server) -> io::Result<()> {
    for (name, value) in TUNING {
        assert!(!server.connect().call(&["CONFIG", "SET", name, value])?.is_error(), "{name}");
    }
    Ok(())
}

impl Servers {
    /// Starts a single node and a cluster.
    pub fn start(against: Reference, reference: Server, binary: &Path) -> io::Result<Servers> {
        let single = Server::shoal(binary, &["--workers", "2"])?;
        let mut nodes = three_nodes(binary)?;
        let seed = nodes[0].resp_addr().to_string();
        nodes.push(Server::shoal(binary, &["--gateway", "yes", "--join", &seed])?);
        nodes.iter().chain([&reference, &single]).try_for_each(tune)?;
        Ok(Servers { against, reference, single, nodes, plays: Cell::new(0) })
    }

    /// The names of the commands that write.
    pub fn writes(&self) -> io::Result<BTreeSet<String>> {
        let names = self.reference.connect().line("ACL CAT write")?;
        Ok(names
            .items()
            .iter()
            .filter_map(Value::text)
            .map(|name| String::from_utf8_lossy(name).into())
            .collect())
    }

    /// The logs of the three nodes.
    pub fn logs(&self) -> String {
        let log = |node: &Server| std::fs::read_to_string(node.dir().join("log")).unwrap_or_default();
        self.nodes.iter().map(log).collect::<Vec<_>>().join("\n")
    }

    /// Sends `blocks` to all servers after emptying them. After a difference that the single node shares, the reference
    /// may hold other data, so only the single node is compared with.
    pub fn play(&self, resp: u8, blocks: &[Block]) -> io::Result<Option<Difference>> {
        read_from(&self.nodes[0], "local")?;
        let mut clients = Vec::new();
        for node in &self.nodes {
            let connect = |server: &Server| Client::connect_resp(server.resp_addr(), resp);
            clients.push([connect(&self.reference)?, connect(&self.single)?, connect(node)?]);
        }
        for client in &mut clients[0] {
            exchange(client, &["FLUSHALL", "SCRIPT FLUSH"].map(Request::of))?;
        }
        let mark = format!(" -- {}", self.plays.replace(self.plays.get() + 1));
        // With RESP3, the gateway takes the place of the last node.
        let entries = [0, 1, 2 + usize::from(resp == 3)];
        let mut judge =
            Judge { against: self.against, sent: transcript(blocks).to_lowercase(), shared: None };
        for (at, block) in blocks.iter().enumerate() {
            let mut requests = block.requests.clone();
            for script in requests.iter_mut().filter(|request| request.words[0] == b"EVAL") {
                script.words[1].extend(mark.as_bytes());
            }
            if let Some(found) = judge.compare(&mut clients[entries[block.node]], &requests, at)? {
                return Ok(Some(found));
            }
        }
        let (mut requests, at) = (self.inspection(&mut clients[0][1])?, blocks.len());
        if let Some(found) = judge.compare(&mut clients[0], &requests, at)? {
            return Ok(Some(found));
        }
        // A copy chooses its own encodings, and may not know when a consumer was last seen.
        requests
            .retain(|request| request.words[0] != b"OBJECT" && !request.words.contains(&b"FULL".to_vec()));
        read_from(&self.nodes[0], "primary")?;
        for clients in &mut clients {
            clients[2].line("READONLY")?;
            // A copy may lag for a moment on a busy machine.
            let deadline = Instant::now() + PATIENCE / 10;
            while let Some(found) = judge.compare(clients, &requests, at)? {
                if Instant::now() > deadline {
                    return Ok(Some(Difference { kind: format!("a copy: {}", found.kind), ..found }));
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        Ok(judge.shared)
    }

    /// The requests that show all that the `single` node holds.
    fn inspection(&self, single: &mut Client) -> io::Result<Vec<Request>> {
        let mut all = Vec::new();
        for db in ["SELECT 0", "SELECT 1", "SELECT 2", "SELECT 15"] {
            single.line(db)?;
            all.extend([db, "DBSIZE"].map(Request::of));
            all.push(Request { reply: Reply::Unordered, ..Request::of("KEYS *") });
            for key in single.line("KEYS *")?.items().iter().filter_map(Value::text) {
                let kind = single.call(&[b"TYPE", key])?;
                let mut checks = content(self.against, kind.text().unwrap_or_default(), key);
                for group in [&b"g1"[..], b"g2", b"{t}g1", b"{t}g2"]
                    .into_iter()
                    .filter(|_| kind.text() == Some(b"stream"))
                {
                    checks.push((vec![b"XPENDING", key, group], Reply::Exact));
                }
                checks.push((vec![b"PEXPIRETIME", key], Reply::Near(2000)));
                checks.push((vec![b"OBJECT", b"ENCODING", key], Reply::Exact));
                let request = |(words, how): (Vec<&[u8]>, _)| {
                    Request::new(words.into_iter().map(Vec::from).collect(), how)
                };
                all.extend(checks.into_iter().map(request));
            }
        }
        Ok(all)
    }

    /// Omits every block without which a difference of the same kind remains, for a limited time.
    pub fn shrink(
        &self,
        resp: u8,
        blocks: &[Block],
        found: Difference,
    ) -> io::Result<(Vec<Block>, Difference)> {
        let (mut best, mut found) = (blocks[..blocks.len().min(found.at + 1)].to_vec(), found);
        let deadline = Instant::now() + Duration::from_secs(20);
        for at in (0..best.len()).rev().take_while(|_| Instant::now() < deadline) {
            let shorter = [&best[..at], &best[at + 1..]].concat();
            if let Some(again) = self.play(resp, &shorter)?.filter(|again| again.kind == found.kind) {
                (best, found) = (shorter, again);
            }
        }
        Ok((best, found))
    }
}

/// Compares the replies of one sequence.
struct Judge {
    against: Reference,
    /// The sequence, in lower case.
    sent: String,
    /// The first difference from the reference that the single node shares.
    shared: Option<Difference>,
}

impl Judge {
    fn compare(
        &mut self,
        clients: &mut [Client; 3],
        requests: &[Request],
        at: usize,
    ) -> io::Result<Option<Difference>> {
        let [reference, single, three] = clients.each_mut().map(|client| exchange(client, requests));
        let reference = reference.map_err(|error| io::Error::other(format!("the reference: {error}")));
        let mut all = requests.iter().zip(reference?).zip(single?).zip(three?);
        Ok(all.find_map(|(((request, a), b), c)| self.difference(request, [a, b, c], at)))
    }

    fn difference(&mut self, request: &Request, replies: Replies, at: usize) -> Option<Difference> {
        let Request { words, reply: how, parts } = request;
        let [reference, single, three] = &replies;
        if !parts.is_empty() && [single, three].iter().all(|reply| reply.items().len() == parts.len()) {
            let nth = |reply: &Value, n: usize| reply.items().get(n).unwrap_or(reply).clone();
            let mut parts = parts.iter().enumerate();
            return parts
                .find_map(|(n, part)| self.difference(part, replies.each_ref().map(|r| nth(r, n)), at));
        }
        let unpacked = unpacked_before(&|name| self.sent.contains(name), words, reference, single);
        // A value that is sent to another node gets the encoding that suits it, as by RESTORE.
        let is_repacked = || {
            ["store", "move", "rename", "copy", "swapdb"].iter().any(|name| self.sent.contains(name))
                && words.get(1).is_some_and(|word| word == b"ENCODING")
                && ![single, three].iter().any(|reply| reply.is_error() || reply.text().is_none())
        };
        let is_shared = equivalent(*how, single, three) || is_repacked();
        let is_right = || agree(self.against, words, *how, reference, single) || unpacked;
        if is_shared && (self.shared.is_some() || is_right()) {
            return None;
        }
        let [reference, single, three] =
            replies.map(|reply| reply.to_string().replace(&"x".repeat(100), "<100 x>"));
        let found = Difference {
            at,
            kind: format!("{} ({is_shared})", shown(&words[..1])),
            text: format!(
                "  to: {}\n  reference:   {reference:.2000}\n  one node:    {single:.2000}\n  three nodes: {three:.2000}\n",
                shown(words)
            ),
            is_shared,
        };
        if is_shared {
            self.shared = Some(found);
            return None;
        }
        Some(found)
    }
}
