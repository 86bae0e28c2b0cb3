//! A relay on this machine that delays and throttles what passes.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// How long data take in each direction, and how much longer for each byte.
#[derive(Clone)]
pub struct Speed(Arc<Mutex<(Duration, Duration)>>);

impl Speed {
    /// A `delay` without a limit on the bandwidth.
    pub fn new(delay: Duration) -> Speed {
        Speed(Arc::new(Mutex::new((delay, Duration::ZERO))))
    }

    /// Changes the speed of all connections.
    pub fn set(&self, delay: Duration, per_byte: Duration) {
        *self.0.lock().expect("no thread panics") = (delay, per_byte);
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
            let (delay, per_byte) = *speed.0.lock().expect("no thread panics");
            free = free.max(Instant::now()) + per_byte * read as u32;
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
