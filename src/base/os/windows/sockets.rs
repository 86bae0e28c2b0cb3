//! Sockets. tokio has no Unix sockets here, so paths are refused, and a pair is a TCP connection on the loopback interface.

use socket2::Socket;
use std::io;
use std::net::Ipv4Addr;
use std::os::windows::io::AsRawSocket;
use std::path::Path;
use windows_sys::Win32::Networking::WinSock::{
    POLLERR, POLLHUP, POLLRDNORM, SD_BOTH, WSAEADDRINUSE, WSAPOLLFD, WSAPoll, shutdown,
};

pub use std::net::{TcpListener as LocalListener, TcpStream as LocalStream};
pub use tokio::net::{TcpListener as AsyncLocalListener, TcpStream as AsyncLocalStream};

/// Only the lower 32 bits of a handle are significant.
pub fn descriptor(socket: &impl AsRawSocket) -> i32 {
    socket.as_raw_socket() as i32
}

pub fn hang_up(fd: usize) {
    if fd != 0 {
        // SAFETY: the call only takes numbers.
        unsafe { shutdown(fd, SD_BOTH) };
    }
}

pub fn has_hung_up(fd: usize, _is_unix: bool) -> bool {
    let mut socket = WSAPOLLFD { fd, events: POLLRDNORM, revents: 0 };
    // SAFETY: the call is given one struct of the type that it fills in.
    fd != 0 && unsafe { WSAPoll(&mut socket, 1, 0) } > 0 && socket.revents & (POLLHUP | POLLERR) != 0
}

/// That is the default. SO_REUSEADDR would let another process take the port.
pub fn reuse_address(_: &Socket) -> io::Result<()> {
    Ok(())
}

/// There is no safe way, so a second socket at the same address fails to bind.
pub fn share_port(_: &Socket, _: bool) -> io::Result<()> {
    Ok(())
}

pub fn address_in_use() -> io::Error {
    io::Error::from_raw_os_error(WSAEADDRINUSE)
}

pub fn socket_pair() -> io::Result<(LocalStream, LocalStream)> {
    let listener = LocalListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let one = LocalStream::connect(listener.local_addr()?)?;
    loop {
        // Another process may have connected first, and must not get the rights of the node's own connection.
        let (other, peer) = listener.accept()?;
        if peer == one.local_addr()? {
            one.set_nodelay(true)?;
            other.set_nodelay(true)?;
            return Ok((one, other));
        }
    }
}

pub fn connect_unix(_: &Path) -> io::Result<LocalStream> {
    refuse()
}

pub async fn connect_unix_async(_: &Path) -> io::Result<AsyncLocalStream> {
    refuse()
}

pub fn check_socket_path(_: &Path) -> io::Result<()> {
    refuse()
}

pub fn has_leftover(_: &Path) -> io::Result<bool> {
    refuse()
}

pub fn bind_unix(_: &Path) -> io::Result<LocalListener> {
    refuse()
}

pub fn set_socket_access(_: &Path, _: u32, _: &str) -> io::Result<()> {
    refuse()
}

fn refuse<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "Unix sockets are not supported on Windows"))
}
