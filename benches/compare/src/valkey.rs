//! Valkey with a replica for each primary: separate pairs, or a Valkey Cluster.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use shoal_testkit::Server;
use shoal_testkit::resp::Client;
use shoal_testkit::server::free_port;

use crate::cost::Meter;
use crate::load::Load;
use crate::nodes::{SLOTS, slot};
use crate::workload::name;
use crate::{Failure, contender};

/// The slots of each of a cluster's three primaries, but for the last.
const SHARE: usize = SLOTS.div_ceil(3);

/// Primaries, each with its replica.
pub struct Valkeys(Vec<Pair>);

struct Pair {
    servers: [Server; 2],
    /// A connection to the primary, and a key that it serves.
    client: RefCell<Client>,
    mark: String,
}

impl Valkeys {
    /// Starts pairs that do not know each other.
    pub fn pairs(count: usize) -> Result<Valkeys, Failure> {
        let mut pairs = Vec::new();
        for _ in 0..count {
            let primary = start(&[])?;
            let replica = start(&["--replicaof", "127.0.0.1", &primary.resp_addr().port().to_string()])?;
            pairs.push(Pair::new([primary, replica], 0)?);
        }
        Ok(Valkeys(pairs))
    }

    /// Starts a Valkey Cluster of three pairs.
    pub fn cluster() -> Result<Valkeys, Failure> {
        let mut meetings: Vec<String> = Vec::new();
        let mut member = || -> Result<Server, Failure> {
            let bus = free_port()?.to_string();
            let server = start(&["--cluster-enabled", "yes", "--cluster-port", &bus])?;
            meetings.iter().try_for_each(|line| await_reply(&server, line, "+OK"))?;
            meetings.push(format!("CLUSTER MEET 127.0.0.1 {} {bus}", server.resp_addr().port()));
            Ok(server)
        };
        let mut pairs = Vec::new();
        for shard in 0..3 {
            let (primary, replica) = (member()?, member()?);
            let (first, last) = (shard * SHARE, SLOTS.min((shard + 1) * SHARE) - 1);
            await_reply(&primary, &format!("CLUSTER ADDSLOTSRANGE {first} {last}"), "+OK")?;
            let id = primary.connect().line("CLUSTER MYID")?;
            let id = String::from_utf8_lossy(id.text().unwrap_or_default());
            await_reply(&replica, &format!("CLUSTER REPLICATE {id}"), "+OK")?;
            pairs.push(Pair::new([primary, replica], shard)?);
        }
        for pair in &pairs {
            await_reply(&pair.servers[0], "CLUSTER INFO", "cluster_state:ok")?;
        }
        Ok(Valkeys(pairs))
    }

    /// The addresses of the primaries.
    pub fn addrs(&self) -> Vec<SocketAddr> {
        self.0.iter().map(|pair| pair.servers[0].resp_addr()).collect()
    }

    /// Deletes all keys.
    pub fn flush(&self) -> io::Result<()> {
        self.0.iter().try_for_each(|pair| pair.client.borrow_mut().line("FLUSHALL SYNC").map(drop))
    }

    /// Stores so many `keys` in a cluster, with values of `bytes`. Returns the numbers of each primary's keys.
    pub fn fill_cluster(&self, keys: u64, bytes: usize) -> io::Result<Vec<Vec<u64>>> {
        let (value, mut by_shard) = (vec![b'x'; bytes], Vec::new());
        for (shard, pair) in self.0.iter().enumerate() {
            let own = Vec::from_iter((0..keys).filter(|key| slot(&name(*key)) / SHARE == shard));
            let mut client = pair.client.borrow_mut();
            for batch in own.chunks(500) {
                batch.iter().try_for_each(|key| client.send(&[&b"SET"[..], &name(*key)[..], &value[..]]))?;
                batch.iter().try_for_each(|_| client.recv().map(drop))?;
            }
            by_shard.push(own);
        }
        Ok(by_shard)
    }

    /// The CPU time of all, once the replicas have done their part, in nanoseconds.
    pub fn cpu_ns(&self) -> io::Result<u64> {
        self.0.iter().try_for_each(Pair::catch_up)?;
        self.0.iter().flat_map(|pair| &pair.servers).map(|server| contender::cpu_ns(server.pid())).sum()
    }

    /// Measures these servers under `load`.
    pub fn meter(&self, load: Load) -> Meter<'_> {
        Meter { load, keys: None, cpu_ns: Box::new(|| self.cpu_ns()) }
    }
}

impl Pair {
    fn new(servers: [Server; 2], shard: usize) -> Result<Pair, Failure> {
        await_reply(&servers[1], "INFO replication", "master_link_status:up")?;
        let mark = (0..100).map(|n| format!("mark{n}")).find(|key| slot(key.as_bytes()) / SHARE == shard);
        Ok(Pair { client: RefCell::new(servers[0].connect()), servers, mark: mark.ok_or("no key fits")? })
    }

    /// Waits until the replica has all writes.
    fn catch_up(&self) -> io::Result<()> {
        let mut client = self.client.borrow_mut();
        // WAIT covers only the writes up to this connection's last one.
        client.call(&["SET", &self.mark, "1"])?;
        match client.line("WAIT 1 9000")? {
            reply if reply.int() == Some(1) => Ok(()),
            other => Err(io::Error::other(format!("Valkey's replica does not follow: WAIT answers {other}"))),
        }
    }
}

fn start(args: &[&str]) -> io::Result<Server> {
    // With a limit, a burst of large values would cut the replica off.
    let common = ["--repl-diskless-sync-delay", "0", "--client-output-buffer-limit", "replica 0 0 0"];
    Server::like_redis("valkey-server", &[&common[..], args].concat())
}

/// Repeats `line` until its reply has the `wanted` text.
fn await_reply(server: &Server, line: &str, wanted: &str) -> Result<(), Failure> {
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        let reply = server.connect().line(line)?.to_string();
        if reply.contains(wanted) {
            return Ok(());
        }
        if Instant::now() > until {
            return Err(format!("Valkey answers {line} with {reply}").into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
