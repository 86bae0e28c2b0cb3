//! What the kernel knows of sockets, and does for them.

use socket2::SockRef;
use std::io::{self, BufRead, BufReader};
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::Duration;
use tokio::net::TcpStream;

/// Whether the kernel spreads new connections among the sockets that share a port.
pub const SPREADS_CONNECTIONS: bool = true;

/// Keeps writes to closed sockets from ending the process, for this thread and all that it starts.
///
/// `writev`, which TLS and HTTP use too, has no flag for that, and the signal's action belongs to the program that embeds the
/// node. But the signal goes only to the thread that writes. If that blocks it, it is dropped when the thread ends.
pub fn block_sigpipe() {
    // SAFETY: the set is plain data, and is initialised before it is read.
    unsafe {
        let mut signals = mem::zeroed();
        libc::sigemptyset(&mut signals);
        libc::sigaddset(&mut signals, libc::SIGPIPE);
        libc::pthread_sigmask(libc::SIG_BLOCK, &signals, std::ptr::null_mut());
    }
}

/// Has the kernel end a connection whose peer takes nothing of what it is sent for so long.
pub fn set_delivery_timeout(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    SockRef::from(stream).set_tcp_user_timeout(Some(timeout))
}

/// For how long the peer's machine has confirmed nothing, although it was sent something; zero if nothing is unconfirmed.
pub fn unconfirmed_for(stream: &TcpStream) -> Duration {
    let info = tcp_info(stream.as_raw_fd());
    // While this machine has no way to the peer, data stay here although the peer has room for them. If it has no
    // room, probes ask whether that is still so.
    let is_held_back = info.tcpi_notsent_bytes > 0 && info.tcpi_snd_wnd >= info.tcpi_snd_mss;
    let is_unconfirmed = info.tcpi_unacked > 0 || is_held_back || info.tcpi_probes > 1;
    Duration::from_millis(if is_unconfirmed { info.tcpi_last_ack_recv.into() } else { 0 })
}

/// For how long the peer of the socket `fd` has taken nothing of what waits for it; `None` unless that is one of TCP.
pub fn unread_for(fd: usize) -> Option<Duration> {
    let info = tcp_info(fd.try_into().ok()?);
    let is_queued = info.tcpi_notsent_bytes > 0 || info.tcpi_unacked > 0;
    let millis = if is_queued { info.tcpi_last_data_sent } else { 0 };
    (info.tcpi_state != 0).then(|| Duration::from_millis(millis.into()))
}

/// For how long the peer of the socket `fd` was silent before it hung up. Zero if it has not, or if that is unknown.
pub fn silence_before_end(fd: usize) -> Duration {
    const CLOSE_WAIT: u8 = 8;
    let Ok(fd) = fd.try_into() else { return Duration::ZERO };
    let info = tcp_info(fd);
    // The end is the peer's last packet only if it has had nothing to confirm.
    if info.tcpi_state != CLOSE_WAIT || info.tcpi_data_segs_out > 0 {
        return Duration::ZERO;
    }
    Duration::from_millis(info.tcpi_last_data_recv.saturating_sub(info.tcpi_last_ack_recv).into())
}

/// The shortest recent round trip.
pub fn round_trip(stream: &TcpStream) -> Duration {
    Duration::from_micros(tcp_info(stream.as_raw_fd()).tcpi_min_rtt.into())
}

/// What the kernel knows of the connection; zeros where it does not tell.
fn tcp_info(fd: i32) -> libc::tcp_info {
    // SAFETY: zeros are valid for this structure of integers.
    let mut info: libc::tcp_info = unsafe { mem::zeroed() };
    let mut length = mem::size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to `info`.
    unsafe {
        libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length)
    };
    info
}

/// Whether a socket could be bound at `at` although another program accepts its connections. Linux refuses that.
pub fn would_hide_listener(_at: SocketAddr) -> bool {
    false
}

/// The addresses at which any process of this network namespace listens on the TCP port `port`.
pub fn listening(port: u16) -> Vec<SocketAddr> {
    /// The local address in a line of the kernel's table, if the socket listens.
    fn listener(line: &str) -> Option<SocketAddr> {
        const LISTEN: &str = "0A";
        let mut fields = line.split_ascii_whitespace();
        let (ip, port) = fields.nth(1)?.split_once(':')?;
        fields.nth(1).filter(|state| *state == LISTEN)?;
        // The address is printed in words of 32 bits, in the machine's byte order.
        let word = |at| Some(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
        let bytes = (0..ip.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
        let ip = match <[u8; 4]>::try_from(bytes) {
            Ok(four) => IpAddr::from(four),
            Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
        };
        Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
    }
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].map(std::fs::File::open).into_iter().flatten();
    // Listening sockets come first, so the connections, which may be many, are not read.
    let listeners = |table| BufReader::new(table).lines().skip(1).map_while(|line| listener(&line.ok()?));
    tables.flat_map(listeners).filter(|address| address.port() == port).collect()
}
