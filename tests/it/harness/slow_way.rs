//! A relay on this machine that delays and throttles what passes.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use shoal_testkit::server::free_port;

use super::cluster::Cluster;

/// How long data take in each direction, and how much longer for each byte.
#[derive(Clone)]
pub struct Speed(Arc<Mutex<Times>>);

#[derive(Clone, Copy, Default)]
struct Times {
    delay: Duration,
    per_byte: Duration,
    /// A word, and for how long data with it are held up.
    trap: Option<(&'static str, Duration)>,
}

impl Speed {
    /// A `delay` without a limit on the bandwidth.
    pub fn new(delay: Duration) -> Speed {
        Speed(Arc::new(Mutex::new(Times { delay, ..Times::default() })))
    }

    /// Changes the speed of all connections.
    pub fn set(&self, delay: Duration, per_byte: Duration) {
        *self.0.lock().expect("no thread panics") = Times { delay, per_byte, trap: None };
    }

    /// Holds up data that contain `word`, and so all that follows on their connection.
    pub fn trap(&self, word: &'static str, time: Duration) {
        self.0.lock().expect("no thread panics").trap = Some((word, time));
    }
}

/// A cluster with a node for each of `speeds`, which the links that others open to it have.
pub fn distant(speeds: &[Speed], directives: &[&str]) -> Cluster {
    let mut cluster = Cluster { nodes: Vec::new() };
    for speed in speeds {
        let port = free_port().expect("a free port");
        let (announced, port) = (SlowWay::to(port, speed).port.to_string(), port.to_string());
        let seed = cluster.nodes.first().map(|first| first.resp_addr().to_string());
        let mut args = vec!["--cluster-port", &port, "--cluster-announce-bus-port", &announced];
        args.extend(seed.iter().flat_map(|seed| ["--join", seed]));
        args.extend(directives);
        cluster.nodes.push(super::node(&args));
    }
    cluster.settle(speeds.len());
    cluster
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
                for (from, to) in [(&near, &far), (&far, &near)] {
                    let clone = |stream: &TcpStream| stream.try_clone().expect("descriptors");
                    carry(clone(from), clone(to), speed.clone());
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

fn carry(mut from: TcpStream, mut to: TcpStream, speed: Speed) {
    let (sent, arrives) = mpsc::channel::<(Instant, Vec<u8>)>();
    let _ = to.set_nodelay(true);
    thread::spawn(move || {
        let (mut buffer, mut free) = (vec![0; 1 << 16], Instant::now());
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            let Times { delay, per_byte, trap } = *speed.0.lock().expect("no thread panics");
            free = free.max(Instant::now()) + per_byte * read as u32;
            let trap =
                trap.filter(|(word, _)| memchr::memmem::find(&buffer[..read], word.as_bytes()).is_some());
            free += trap.map_or(Duration::ZERO, |(_, time)| time);
            let _ = sent.send((free + delay, buffer[..read].to_vec()));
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
