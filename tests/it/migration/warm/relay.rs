//! A relay in front of an old server, which a test can make fail.

use shoal_testkit::Server;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

/// What the relay does.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Mode {
    #[default]
    Open,
    /// The server gets the requests, but its replies are held back.
    Holds,
    /// Requests are held back, and reach the server later even if their connection has been given up.
    Stalls,
    /// Connections end at their next request.
    Dead,
    /// Requests get nonsense in reply.
    Garbles,
    /// The server does not know `mg`.
    WithoutMeta,
    /// The server does not know `delete`.
    KeepsKeys,
}

#[derive(Default)]
struct Seen {
    mode: Mode,
    /// The only process whose requests stall, if they do.
    stalled_pid: Option<u32>,
    /// The lines of all requests.
    lines: Vec<Vec<u8>>,
    is_holding: bool,
}

/// A relay; its threads end with the process.
#[derive(Clone)]
pub struct Relay {
    pub addr: SocketAddr,
    shared: Arc<(Mutex<Seen>, Condvar)>,
}

impl Relay {
    pub fn to(server: SocketAddr) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let relay = Relay { addr: listener.local_addr().expect("it is bound"), shared: Arc::default() };
        let own = relay.clone();
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let Ok(far) = TcpStream::connect(server) else { continue };
                let ends = [&near, &far]
                    .map(|end| end.set_nodelay(true).and_then(|()| end.try_clone()).expect("a socket"));
                let (there, back) = (own.clone(), own.clone());
                thread::spawn(move || there.pass_requests(&near, &far));
                thread::spawn(move || back.pass_replies(&ends[0], &ends[1]));
            }
        });
        relay
    }

    pub fn set(&self, mode: Mode) {
        self.set_for(mode, None);
    }

    /// [`Mode::Stalls`] for the connections of one `node`.
    pub fn stall(&self, node: &Server) {
        self.set_for(Mode::Stalls, Some(node.pid()));
    }

    fn set_for(&self, mode: Mode, pid: Option<u32>) {
        let mut seen = self.seen();
        (seen.mode, seen.stalled_pid) = (mode, pid);
        self.shared.1.notify_all();
    }

    /// How many lines of requests have begun with `start`.
    pub fn count(&self, start: &str) -> usize {
        self.seen().lines.iter().filter(|line| line.starts_with(start.as_bytes())).count()
    }

    /// Whether a reply is held back.
    pub fn is_holding(&self) -> bool {
        self.seen().is_holding
    }

    fn seen(&self) -> std::sync::MutexGuard<'_, Seen> {
        self.shared.0.lock().expect("no thread panics")
    }

    fn pass_requests(&self, mut near: &TcpStream, mut far: &TcpStream) {
        let mut origins = std::collections::BTreeMap::new();
        for line in BufReader::new(near).split(b'\n').map_while(Result::ok) {
            // It is recorded first, as its reply may reach the test at once.
            let mode = {
                let mut seen = self.seen();
                if seen.mode != Mode::Dead {
                    seen.lines.push(line.clone());
                }
                let is_hit = seen
                    .stalled_pid
                    .is_none_or(|pid| *origins.entry(pid).or_insert_with(|| may_be_from(near, pid)));
                while is_hit && seen.mode == Mode::Stalls {
                    seen = self.shared.1.wait(seen).expect("no thread panics");
                }
                seen.mode
            };
            let _ = match mode {
                Mode::Dead => break,
                Mode::Garbles => near.write_all(b"VA nonsense\r\n"),
                Mode::WithoutMeta if line.starts_with(b"mg ") => far.write_all(b"unknown\r\n"),
                Mode::KeepsKeys if line.starts_with(b"delete ") => far.write_all(b"unknown\r\n"),
                _ => far.write_all(&[&line[..], b"\n"].concat()),
            };
        }
        let _ = (near.shutdown(Shutdown::Both), far.shutdown(Shutdown::Both));
    }

    fn pass_replies(&self, mut near: &TcpStream, mut far: &TcpStream) {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(read @ 1..) = far.read(&mut buffer) {
            let mut seen = self.seen();
            while seen.mode == Mode::Holds {
                seen.is_holding = true;
                seen = self.shared.1.wait(seen).expect("no thread panics");
            }
            seen.is_holding = false;
            drop(seen);
            let _ = near.write_all(&buffer[..read]);
        }
    }
}

/// Whether the process `pid` has the other end of `near`, or nobody has it any more.
fn may_be_from(near: &TcpStream, pid: u32) -> bool {
    let ports =
        [near.peer_addr(), near.local_addr()].map(|end| format!(":{:04X}", end.map_or(0, |it| it.port())));
    // The kernel's list may skip a socket while others come and go.
    let inode = (0..3).find_map(|_| {
        let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux lists its sockets");
        let mut rows = table.lines().map(|row| Vec::from_iter(row.split_whitespace()));
        let is_own =
            |row: &Vec<&str>| row[1].ends_with(&ports[0]) && row[2].ends_with(&ports[1]) && row[9] != "0";
        rows.find(is_own).map(|row| format!("socket:[{}]", row[9]))
    });
    let mut files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    inode.is_none_or(|inode| {
        files.any(|file| file.path().read_link().is_ok_and(|it| it.as_os_str() == &*inode))
    })
}
