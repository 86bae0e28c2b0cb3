//! Chooses ports for servers that bind them later.
//!
//! A port that the system has chosen may go to any other socket before the server binds it. So these lie below the
//! system's own range, and so do the default cluster ports, which are 10,000 higher.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

const PORTS: Range<u16> = 12_000..22_000;
/// Processes take ports in blocks. A block belongs to the one that listens on its first port.
const BLOCK: u16 = 50;
/// A process gives up older blocks than these, so that a long run does not use up all.
const BLOCKS_KEPT: usize = 40;

struct Taken {
    blocks: VecDeque<TcpListener>,
    /// What is left of the newest block.
    unused: Range<u16>,
}

/// A port that is free, and that no test of this or another process has got lately.
pub fn free_port() -> io::Result<u16> {
    static TAKEN: Mutex<Taken> =
        Mutex::new(Taken { blocks: VecDeque::new(), unused: PORTS.start..PORTS.start });
    let mut taken = TAKEN.lock().unwrap_or_else(PoisonError::into_inner);
    for _ in PORTS {
        match taken.unused.next() {
            Some(port) if listen(port).is_ok() => return Ok(port),
            Some(_) => {}
            None => taken.try_next_block(),
        }
    }
    Err(io::Error::new(io::ErrorKind::AddrInUse, format!("no port in {PORTS:?} is free")))
}

impl Taken {
    fn try_next_block(&mut self) {
        let first = if self.unused.end < PORTS.end { self.unused.end } else { PORTS.start };
        let end = first + BLOCK;
        self.unused = end..end;
        if let Ok(claim) = listen(first) {
            self.unused.start = first + 1;
            if self.blocks.len() == BLOCKS_KEPT {
                self.blocks.pop_front();
            }
            self.blocks.push_back(claim);
        }
    }
}

fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}
