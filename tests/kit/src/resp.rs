//! A blocking RESP client without abstractions: sends one request, returns one [`Value`], including push
//! messages in their order.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use crate::value::{Scanner, Value, decode};

/// Maximum time that [`Client::recv`] waits.
pub const PATIENCE: Duration = Duration::from_secs(10);

/// A connection to a RESP server.
pub struct Client {
    stream: TcpStream,
    /// Bytes received but not yet returned.
    pending: Vec<u8>,
    /// Room for one read. Zeroing it anew each time would show in the latencies that benchmarks measure.
    chunk: Box<[u8]>,
}

impl Client {
    /// Connects; the protocol is RESP2 until `HELLO 3`.
    pub fn connect(addr: SocketAddr) -> io::Result<Client> {
        let stream = TcpStream::connect_timeout(&addr, PATIENCE)?;
        stream.set_nodelay(true)?;
        Ok(Client::over(stream))
    }

    /// Creates a client over a connected socket of any type: the client needs no address.
    pub fn over(socket: impl Into<OwnedFd>) -> Client {
        Client { stream: TcpStream::from(socket.into()), pending: Vec::new(), chunk: vec![0; 65536].into() }
    }

    /// Connects and sends `HELLO resp`.
    pub fn connect_resp(addr: SocketAddr, resp: u8) -> io::Result<Client> {
        let mut client = Client::connect(addr)?;
        let hello = client.call(&["HELLO", &resp.to_string()])?;
        if hello.is_error() { Err(io::Error::other(format!("HELLO {resp}: {hello}"))) } else { Ok(client) }
    }

    /// Sends one request and reads the next reply.
    pub fn call<A: AsRef<[u8]>>(&mut self, args: &[A]) -> io::Result<Value> {
        self.send(args)?;
        self.recv()
    }

    /// Splits `line` into arguments as in transcripts, sends it and reads the next reply.
    pub fn line(&mut self, line: &str) -> io::Result<Value> {
        let args = crate::notation::words(line).map_err(io::Error::other)?;
        self.call(&args)
    }

    /// Sends one request.
    pub fn send<A: AsRef<[u8]>>(&mut self, args: &[A]) -> io::Result<()> {
        self.stream.write_all(&encode(args))
    }

    /// Sends bytes unchanged.
    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Reads the next reply or push; an error if the server closes the connection or sends nothing within
    /// [`PATIENCE`].
    pub fn recv(&mut self) -> io::Result<Value> {
        self.recv_patiently(PATIENCE)
    }

    /// [`Client::recv`] with another `patience`.
    pub(crate) fn recv_patiently(&mut self, patience: Duration) -> io::Result<Value> {
        match self.recv_within(patience)? {
            Some(value) => Ok(value),
            None => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no reply; so far: {}", self.pending[..self.pending.len().min(4096)].escape_ascii()),
            )),
        }
    }

    /// Reads the next reply or push, if one arrives within `timeout`.
    pub fn recv_within(&mut self, timeout: Duration) -> io::Result<Option<Value>> {
        let deadline = Instant::now() + timeout;
        let mut scanner = Scanner::default();
        loop {
            if scanner.is_complete(&self.pending).map_err(io::Error::other)?
                && let Some((value, used)) = decode(&self.pending).map_err(io::Error::other)?
            {
                self.pending.drain(..used);
                return Ok(Some(value));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(None);
            }
            self.stream.set_read_timeout(Some(left))?;
            match self.stream.read(&mut self.chunk) {
                Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed")),
                Ok(n) => self.pending.extend_from_slice(&self.chunk[..n]),
                Err(e) if is_passing(&e) => {}
                Err(e) => return Err(e),
            }
        }
    }

    /// Whether the server closes the connection within [`PATIENCE`]; replies before that are ignored.
    pub fn closes(&mut self) -> bool {
        loop {
            match self.recv() {
                Ok(_) => continue,
                Err(e) => return !matches!(e.kind(), io::ErrorKind::TimedOut | io::ErrorKind::Other),
            }
        }
    }
}

/// Whether a read should be retried: it timed out or was interrupted by a signal.
fn is_passing(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut | Interrupted)
}

/// Encodes a request as an array of bulk strings.
pub fn encode<A: AsRef<[u8]>>(args: &[A]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        let arg = arg.as_ref();
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
    out
}
