//! Sockets by their descriptors, and *local* sockets: Unix sockets here, TCP on the loopback interface on Windows.

use socket2::Socket;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::path::Path;

pub use std::os::unix::net::{UnixListener as LocalListener, UnixStream as LocalStream};
pub use tokio::net::{UnixListener as AsyncLocalListener, UnixStream as AsyncLocalStream};

/// The number of a socket in this process.
pub fn descriptor(socket: &impl AsRawFd) -> i32 {
    socket.as_raw_fd()
}

/// Shuts down the socket with this descriptor in both directions, so that its peer finds it closed. Its owner
/// still has to close it.
pub fn hang_up(fd: usize) {
    if let Ok(fd @ 1..) = i32::try_from(fd) {
        // SAFETY: the call only takes numbers.
        unsafe { libc::shutdown(fd, libc::SHUT_RDWR) };
    }
}

/// Whether the peer of the socket with this descriptor has closed it, although what it has sent may be unread. 0 stands for no
/// socket. Only one that `is_unix` tells this from a peer that has stopped sending and still reads.
pub fn has_hung_up(fd: usize, is_unix: bool) -> bool {
    let Ok(fd @ 1..) = i32::try_from(fd) else { return false };
    #[cfg(target_os = "linux")]
    let events = if is_unix { libc::POLLHUP } else { libc::POLLRDHUP };
    // It adds POLLHUP if the direction that it is asked about has ended.
    #[cfg(target_os = "macos")]
    let events = if is_unix { libc::POLLOUT } else { libc::POLLIN };
    let mut socket = libc::pollfd { fd, events, revents: 0 };
    // SAFETY: the call is given one struct of the type that it fills in.
    unsafe { libc::poll(&mut socket, 1, 0) };
    socket.revents & !(libc::POLLIN | libc::POLLOUT) != 0
}

/// Lets a listener take a port whose last connections still linger.
pub fn reuse_address(socket: &Socket) -> io::Result<()> {
    socket.set_reuse_address(true)
}

/// Sets whether other sockets that ask for it may listen at the same address.
pub fn share_port(socket: &Socket, shares: bool) -> io::Result<()> {
    socket.set_reuse_port(shares)
}

pub fn address_in_use() -> io::Error {
    io::Error::from_raw_os_error(libc::EADDRINUSE)
}

/// Two blocking sockets that are connected to each other.
pub fn socket_pair() -> io::Result<(LocalStream, LocalStream)> {
    let (one, other) = LocalStream::pair()?;
    // The libraries set this on all sockets but pairs.
    #[cfg(target_os = "macos")]
    for socket in [&one, &other] {
        socket2::SockRef::from(socket).set_nosigpipe(true)?;
    }
    Ok((one, other))
}

pub fn connect_unix(path: &Path) -> io::Result<LocalStream> {
    LocalStream::connect(path)
}

pub async fn connect_unix_async(path: &Path) -> io::Result<AsyncLocalStream> {
    AsyncLocalStream::connect(path).await
}

/// Checks that `path` fits into the address of a socket.
pub fn check_socket_path(path: &Path) -> io::Result<()> {
    std::os::unix::net::SocketAddr::from_pathname(path).map(drop)
}

/// Whether there is a socket left behind by an earlier node at `path`, or an empty placeholder file. The socket of a process that
/// runs is an error, like any other file.
pub fn has_leftover(path: &Path) -> io::Result<bool> {
    if LocalStream::connect(path).is_ok() {
        return Err(address_in_use());
    }
    match fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() || found.is_file() && found.len() == 0 => Ok(true),
        Ok(_) => Err(io::Error::from_raw_os_error(libc::EEXIST)),
        Err(_) => Ok(false),
    }
}

/// Listens at `path`, in place of a leftover.
pub fn bind_unix(path: &Path) -> io::Result<LocalListener> {
    if has_leftover(path)? {
        fs::remove_file(path)?;
    }
    let listener = LocalListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Gives the socket at `path` a `mode` unless that is 0, and a `group` unless that is empty.
pub fn set_socket_access(path: &Path, mode: u32, group: &str) -> io::Result<()> {
    if mode != 0 {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    if !group.is_empty() {
        let number = group.parse().ok().or_else(|| group_number(group));
        let unknown =
            || io::Error::new(io::ErrorKind::NotFound, format!("unixsocketgroup: there is no group {group}"));
        chown(path, None, Some(number.ok_or_else(unknown)?))?;
    }
    Ok(())
}

/// The id of a group on this machine.
fn group_number(name: &str) -> Option<u32> {
    let groups = fs::read_to_string("/etc/group").ok()?;
    let mut lines = groups.lines().map(|line| line.split(':'));
    lines.find_map(|mut fields| if fields.next()? == name { fields.nth(1)?.parse().ok() } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_have_numbers() {
        assert_eq!(group_number("root"), Some(0));
        assert_eq!(group_number("no-such-group"), None);
    }
}
