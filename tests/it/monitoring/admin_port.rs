//! Tests of `admin-port`: health checks, metrics, the API, and whom it admits. The page is tested in a browser, by
//! `tests/clients/node/dashboard.mjs`.

mod access;
mod alerts;
mod api;
mod browser;
mod errors;
mod health;
mod history;
mod metrics;
mod waits;

use std::io::{self, Read, Write};
use std::net::SocketAddr;

use base64::Engine;
use serde_json::Value as Json;
use shoal_testkit::Server;
use shoal_testkit::server::free_port;

use crate::harness::cluster::{Cluster, member_with};
use crate::harness::{self, raw};

struct Response {
    status: u16,
    head: String,
    body: String,
}

impl Response {
    fn json(&self) -> Json {
        assert_eq!(self.status, 200, "{}", self.body);
        serde_json::from_str(&self.body).expect("JSON")
    }

    fn assert_is(&self, status: u16, part: &str) {
        assert!(self.status == status && self.body.contains(part), "{}\n\n{}", self.head, self.body);
    }
}

/// An HTTP client: the address, and the headers that it sends with each request.
#[derive(Clone)]
struct Http {
    addr: SocketAddr,
    headers: Vec<(&'static str, String)>,
}

impl Http {
    fn at(addr: SocketAddr) -> Http {
        Http { addr, headers: vec![("Host", addr.to_string()), ("Content-Type", "application/json".into())] }
    }

    fn at_free_port() -> Http {
        Http::at(SocketAddr::from(([127, 0, 0, 1], free_port().expect("a free port"))))
    }

    fn port(&self) -> String {
        self.addr.port().to_string()
    }

    fn with(&self, name: &'static str, value: &str) -> Http {
        let others = self.headers.iter().filter(|(other, _)| *other != name).cloned();
        Http { addr: self.addr, headers: others.chain([(name, value.to_string())]).collect() }
    }

    /// The same client with `user:password`.
    fn login(&self, credentials: &str) -> Http {
        self.with("Authorization", &format!("Basic {}", base64::prelude::BASE64_STANDARD.encode(credentials)))
    }

    fn get(&self, path: &str) -> Response {
        self.exchange(raw(self.addr), "GET", path, "").expect("a response")
    }

    fn post(&self, path: &str, body: &str) -> Response {
        self.exchange(raw(self.addr), "POST", path, body).expect("a response")
    }

    fn exchange(
        &self,
        mut stream: impl Read + Write,
        method: &str,
        path: &str,
        body: &str,
    ) -> io::Result<Response> {
        let headers: String =
            self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\n{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        let (sent, mut response) = (stream.write_all(request.as_bytes()), Vec::new());
        // A refusal may be followed by a reset.
        let read = stream.read_to_end(&mut response);
        let response = String::from_utf8(response).expect("text");
        let Some((head, body)) = response.split_once("\r\n\r\n") else {
            return Err(sent.and(read).err().unwrap_or(io::ErrorKind::UnexpectedEof.into()));
        };
        Ok(Response { status: head[9..12].parse().expect("a status"), head: head.into(), body: body.into() })
    }

    /// The value of a series of the metrics, if it exists.
    fn metric(&self, series: &str) -> Option<f64> {
        let value = |line: &str| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok();
        self.get("/metrics").body.lines().find_map(value)
    }
}

fn list<'a>(json: &'a Json, name: &str) -> &'a [Json] {
    json[name].as_array().unwrap_or_else(|| panic!("no {name} in {json}"))
}

const OPEN: [&str; 2] = ["--admin-without-password", "all"];

/// Starts a node with its `admin-port` open.
fn node(directives: &[&str]) -> (Server, Http) {
    let http = Http::at_free_port();
    (harness::node(&[&["--admin-port", &http.port()], &OPEN[..], directives].concat()), http)
}

/// Starts three nodes, and waits until they have settled and are ready.
fn cluster(directives: &[&str]) -> (Cluster, [Http; 3]) {
    let (mut cluster, all) = (Cluster { nodes: Vec::new() }, [(); 3].map(|()| Http::at_free_port()));
    for http in &all {
        let node = member_with(
            cluster.nodes.first(),
            &[&["--admin-port", &http.port()], &OPEN[..], directives].concat(),
        );
        cluster.nodes.push(node);
    }
    cluster.settle(3);
    cluster.await_that("all are ready", || all.iter().all(|http| http.get("/health/ready").status == 200));
    (cluster, all)
}

/// Runs commands that must succeed.
fn run(node: &Server, lines: &[&str]) {
    let mut client = node.connect();
    for line in lines {
        let reply = client.line(line).expect("a reply");
        assert!(!reply.is_error(), "{line}: {reply}");
    }
}
