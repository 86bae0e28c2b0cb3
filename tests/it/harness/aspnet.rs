//! A client of the State Server that writes its requests as ASP.NET does.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use shoal_testkit::Server;
use shoal_testkit::server::free_port;

/// What the keys of the sessions begin with, and how ASP.NET writes that application.
pub const PREFIX: &str = "aspnet:/LM/W3SVC/7/ROOT(q+8=)/";
const APPLICATION: &str = "%2fLM%2fW3SVC%2f7%2fROOT(q%2b8%3d)%2f";

/// A web server's connection.
pub struct Site(pub BufReader<TcpStream>);

/// A reply.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Answer {
    /// The number in a header.
    pub fn number(&self, name: &str) -> Option<i64> {
        self.headers.get(name)?.parse().ok()
    }
}

/// Gives `node` a `state-server-port`.
pub fn open_port(node: &Server) -> SocketAddr {
    let port = free_port().expect("a free port");
    let reply = node.connect().line(&format!("CONFIG SET state-server-port {port}")).expect("a reply");
    assert_eq!(reply.to_string(), "+OK");
    SocketAddr::new(node.resp_addr().ip(), port)
}

impl Site {
    pub fn connect(addr: SocketAddr) -> Site {
        Site(BufReader::new(super::raw(addr)))
    }

    /// Sends a `line` that has a verb, a session and headers without spaces.
    pub fn try_request(&mut self, line: &str, body: &[u8]) -> io::Result<Answer> {
        let words: Vec<&str> = line.split(' ').collect();
        let mut head = format!("{} {APPLICATION}{} HTTP/1.1\r\nHost: localhost\r\n", words[0], words[1]);
        head.extend(words[2..].iter().map(|header| format!("{header}\r\n")));
        head.extend((!body.is_empty()).then(|| format!("Content-Length:{}\r\n", body.len())));
        self.0.get_mut().write_all(&[head.as_bytes(), b"\r\n", body].concat())?;
        self.answer()
    }

    #[track_caller]
    pub fn request(&mut self, line: &str) -> Answer {
        self.try_request(line, b"").expect(line)
    }

    /// Stores a session for 20 minutes, and returns the status.
    #[track_caller]
    pub fn put(&mut self, id: &str, cookie: i64, body: &[u8]) -> u16 {
        self.try_request(&format!("PUT {id} Timeout:20 ExtraFlags:0 LockCookie:{cookie}"), body)
            .expect(id)
            .status
    }

    pub fn answer(&mut self) -> io::Result<Answer> {
        let lines = self.0.by_ref().lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
        let lines = lines.collect::<io::Result<Vec<_>>>()?;
        let status = lines.first().ok_or(io::ErrorKind::UnexpectedEof)?[..3].parse().expect("a status");
        let headers = lines[1..].iter().map(|line| line.split_once(": ").expect("a header"));
        let headers: BTreeMap<String, String> =
            headers.map(|(name, value)| (name.into(), value.into())).collect();
        let mut body = vec![0; headers["Content-Length"].parse().expect("a length")];
        self.0.read_exact(&mut body)?;
        Ok(Answer { status, headers, body })
    }

    /// Adds one to the number in a session as a page would, and returns the sum; `None` if another page has it.
    pub fn count(&mut self, id: &str) -> Option<u64> {
        let found = self.request(&format!("GET {id} Exclusive:acquire"));
        (found.status != 423).then(|| {
            assert_eq!(found.status, 200);
            let sum = String::from_utf8_lossy(&found.body).parse::<u64>().expect("a number") + 1;
            assert_eq!(
                self.put(id, found.number("LockCookie").expect("a cookie"), sum.to_string().as_bytes()),
                200
            );
            sum
        })
    }
}
