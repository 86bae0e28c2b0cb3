//! A relay on this machine that delays and throttles what passes.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::Server;

/// A node names itself within so many bytes of a connection that it opens.
const GREETING_BYTES: usize = 64;

/// How long data take in each direction, and how much longer for each byte.
#[derive(Clone)]
pub struct Speed(Arc<Mutex<Settings>>);

#[derive(Default)]
struct Settings {
    times: Times,
    /// Each with the id of the node on whose connections it lies.
    traps: Vec<(u64, Trap)>,
    sprung: usize,
}

#[derive(Clone, Copy, Default)]
struct Times {
    delay: Duration,
    per_byte: Duration,
}

/// Data that are held up, and with them all that follows in their direction on their connection.
#[derive(Clone, Copy)]
pub struct Trap {
    /// What they contain.
    pub word: &'static str,
    /// For how long.
    pub time: Duration,
    /// Whether they pass themselves, and only what follows is held up.
    pub lets_pass: bool,
}

impl Speed {
    /// A `delay` without a limit on the bandwidth.
    pub fn new(delay: Duration) -> Speed {
        let times = Times { delay, ..Times::default() };
        Speed(Arc::new(Mutex::new(Settings { times, ..Settings::default() })))
    }

    /// Changes the speed of all connections.
    pub fn set(&self, delay: Duration, per_byte: Duration) {
        self.0.lock().expect("no thread panics").times = Times { delay, per_byte };
    }

    /// How often data have fallen into a trap.
    pub fn sprung(&self) -> usize {
        self.0.lock().expect("no thread panics").sprung
    }
}

impl Trap {
    /// Lays this between two nodes, each with the speed of the way to it. Either may have opened their link.
    pub fn lay(self, ends: [(&Server, &Speed); 2]) {
        for ((_, speed), (opener, _)) in [(ends[0], ends[1]), (ends[1], ends[0])] {
            let status = opener.connect().line("CLUSTER STATUS").expect("a reply");
            let status = String::from_utf8_lossy(status.text().unwrap_or_default());
            let named = status.split_once("this is node ").or_else(|| status.split_once("this is gateway "));
            let id = named.map(|(_, rest)| u64::from_str_radix(&rest[..16], 16));
            let id = id.and_then(Result::ok).expect("a node names itself");
            speed.0.lock().expect("no thread panics").traps.push((id, self));
        }
    }
}

/// A way to a port of this machine.
pub struct SlowWay {
    /// The port at which it begins.
    pub port: u16,
    /// The connections that have been passed on.
    open: Arc<Mutex<Vec<TcpStream>>>,
}

impl SlowWay {
    /// Opens a way to `port`.
    pub fn to(port: u16, speed: &Speed) -> SlowWay {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let way = SlowWay { port: listener.local_addr().expect("it is bound").port(), open: Arc::default() };
        let (open, speed) = (Arc::clone(&way.open), speed.clone());
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { continue };
                let greeting = Arc::default();
                for (from, to) in [(&near, &far), (&far, &near)] {
                    let clone = |stream: &TcpStream| stream.try_clone().expect("descriptors");
                    carry(clone(from), clone(to), speed.clone(), Arc::clone(&greeting));
                }
                open.lock().expect("no thread panics").push(near);
            }
        });
        way
    }

    /// Ends all connections.
    pub fn cut(&self) {
        for stream in self.open.lock().expect("no thread panics").drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

/// Passes on one direction of a connection. The `greeting` is what has passed first in either, and names the node that has
/// opened it.
fn carry(mut from: TcpStream, mut to: TcpStream, speed: Speed, greeting: Arc<Mutex<Vec<u8>>>) {
    let (sent, arrives) = mpsc::channel::<(Instant, Vec<u8>)>();
    let _ = to.set_nodelay(true);
    thread::spawn(move || {
        let (mut buffer, mut free) = (vec![0; 1 << 16], Instant::now());
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            let (data, mut greeting) = (&buffer[..read], greeting.lock().expect("no thread panics"));
            let missing = GREETING_BYTES - greeting.len();
            greeting.extend(data.iter().take(missing));
            let Settings { times: Times { delay, per_byte }, traps, sprung } =
                &mut *speed.0.lock().expect("no thread panics");
            let is_sprung = |(opener, trap): &&(u64, Trap)| {
                contains(&greeting, &opener.to_le_bytes()) && contains(data, trap.word.as_bytes())
            };
            let trap = traps.iter().find(is_sprung).map(|(_, trap)| trap);
            *sprung += usize::from(trap.is_some());
            let passes = free.max(Instant::now()) + *per_byte * read as u32;
            free = passes + trap.map_or(Duration::ZERO, |trap| trap.time);
            let leaves = if trap.is_some_and(|trap| trap.lets_pass) { passes } else { free };
            let _ = sent.send((leaves + *delay, data.to_vec()));
        }
    });
    thread::spawn(move || {
        for (at, bytes) in arrives {
            thread::sleep(at.saturating_duration_since(Instant::now()));
            let _ = to.write_all(&bytes);
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

fn contains(data: &[u8], part: &[u8]) -> bool {
    part.is_empty() || data.windows(part.len()).any(|window| window == part)
}
