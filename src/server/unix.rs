//! The Unix socket: a file on which all workers listen.

use crate::config::{Config, id};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

/// Listens at `path`. Replaces a socket left behind by an earlier node, or an empty placeholder file, but
/// not the socket of a process that runs.
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
    if UnixStream::connect(path).is_ok() {
        return Err(io::Error::from_raw_os_error(libc::EADDRINUSE));
    }
    if fs::symlink_metadata(path)
        .is_ok_and(|found| found.file_type().is_socket() || found.is_file() && found.len() == 0)
    {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Listens for clients at `path`, with the permissions and the group that `config` gives.
pub fn listen(config: &Config, path: &str) -> io::Result<UnixListener> {
    let listener = bind(Path::new(path))?;
    let mode = config.int(id::UNIXSOCKETPERM) as u32;
    if mode != 0 {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    let group = config.text(id::UNIXSOCKETGROUP);
    if !group.is_empty() {
        let number = group.parse().ok().or_else(|| group_number(&group));
        chown(path, None, Some(number.ok_or(io::ErrorKind::NotFound)?))?;
    }
    Ok(listener)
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
