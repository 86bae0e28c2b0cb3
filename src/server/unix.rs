//! The Unix socket: a file on which all workers listen.

use crate::config::{Config, id};
use crate::persistence::file;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;

/// Whether there is a socket left behind by an earlier node at `path`, or an empty placeholder file. The socket of a process that
/// runs is an error, like any other file.
fn has_leftover(path: &Path) -> io::Result<bool> {
    if UnixStream::connect(path).is_ok() {
        return Err(io::Error::from_raw_os_error(libc::EADDRINUSE));
    }
    match fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() || found.is_file() && found.len() == 0 => Ok(true),
        Ok(_) => Err(io::Error::from_raw_os_error(libc::EEXIST)),
        Err(_) => Ok(false),
    }
}

/// Listens at `path`, in place of a leftover.
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
    if has_leftover(path)? {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Listens for clients at `path`, with the permissions and the group that `config` gives.
pub fn listen(config: &Config, path: &str) -> io::Result<UnixListener> {
    let listener = bind(Path::new(path))?;
    set_access(config, Path::new(path)).map(|()| listener)
}

/// Checks that [`listen`] would succeed, and leaves what is at `path` as it is.
pub(crate) fn probe(config: &Config, path: &Path) -> io::Result<()> {
    SocketAddr::from_pathname(path)?;
    if path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let (_file, stand_in) = file::create_beside(path)?;
    let accessible = set_access(config, &stand_in);
    file::discard(&stand_in);
    accessible.and_then(|()| has_leftover(path)).map(drop)
}

fn set_access(config: &Config, path: &Path) -> io::Result<()> {
    let mode = config.int(id::UNIXSOCKETPERM) as u32;
    if mode != 0 {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    let group = config.text(id::UNIXSOCKETGROUP);
    if !group.is_empty() {
        let number = group.parse().ok().or_else(|| group_number(&group));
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

    #[test]
    fn a_socket_left_behind_is_replaced_and_data_is_not() {
        let dir = std::env::temp_dir().join(format!("shoal-unix-{}", std::process::id()));
        fs::create_dir_all(&dir).expect("a directory");
        let (socket, file) = (dir.join("s"), dir.join("f"));
        let mut config = Config::default();
        config.set("unixsocketperm", "600").expect("a mode");
        for _ in 0..2 {
            listen(&config, &socket.to_string_lossy()).expect("listens");
            let mode = fs::metadata(&socket).expect("is there").permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
        }
        let running = listen(&config, &socket.to_string_lossy()).expect("listens");
        let refused = listen(&config, &socket.to_string_lossy()).expect_err("it is in use");
        assert_eq!(refused.kind(), io::ErrorKind::AddrInUse);
        drop(running);
        fs::write(&file, "").expect("writes");
        listen(&config, &file.to_string_lossy()).expect("listens");
        fs::remove_file(&file).expect("goes");
        fs::write(&file, "data").expect("writes");
        assert!(listen(&config, &file.to_string_lossy()).is_err());
        assert_eq!(fs::read(&file).expect("still there"), b"data");
        fs::remove_dir_all(&dir).expect("goes");
    }
}
