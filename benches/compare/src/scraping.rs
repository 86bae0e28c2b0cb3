//! What it costs a node to be scraped each second while its dashboard is open.

use std::io::{Read, Write};
use std::net::TcpStream;

use shoal_testkit::server::free_port;

use crate::contender;
use crate::load::{Keys, Load};
use crate::nodes::Cluster;
use crate::targets::Row;
use crate::workload::{CONNECTIONS, Op, RESP, Workload};
use crate::{Failure, Options};

const NAME: &str = "scrapes and the open page : one busy core";
const BOUND: f64 = 0.01;

/// What is asked for, and every how many seconds.
const REQUESTS: [(&str, u64); 7] = [
    ("/metrics", 1),
    ("/api/session", 1),
    ("/api/cluster", 1),
    ("/api/nodes", 1),
    ("/api/hotkeys", 5),
    ("/api/slowlog", 5),
    ("/api/locks", 5),
];
/// The requests of so many seconds are sent, without the pauses.
const SECONDS: u64 = 500;

/// Measures the node that is asked, which is one of three.
pub fn rows(options: &Options) -> Result<Vec<Row>, Failure> {
    if !options.names(NAME) {
        return Ok(Vec::new());
    }
    let (cluster, port) = (Cluster::start(3, 2, &contender::all_cores(), options)?, free_port()?);
    let node = &cluster.nodes[0];
    node.ask(&format!("CONFIG SET admin-port {port} admin-without-password all"))?;
    let writes = Workload { op: Op::Set, pipeline: 16, ..RESP };
    Load::connect(node.addr(), CONNECTIONS)?.run(&writes, writes.keys, Keys::Drawn(0))?;
    let before_ns = node.cpu_ns()?;
    for second in 0..SECONDS {
        for (path, _) in REQUESTS.iter().filter(|(_, period)| second % period == 0) {
            let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
            stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
            stream.read_to_string(&mut response)?;
            if !response.starts_with("HTTP/1.0 200") {
                return Err(format!("{path}: {response}").into());
            }
        }
    }
    let figure = (node.cpu_ns()? - before_ns) as f64 / 1e9 / SECONDS as f64;
    let detail = format!("{:.2} ms of CPU time each second", figure * 1e3);
    Ok(vec![Row { name: NAME.into(), figure, bound: Some(BOUND), detail }])
}
