//! The Unix socket: a file on which all workers listen.

use crate::config::{Config, id};
use crate::os::{self, LocalListener};
use crate::persistence::file;
use std::io;
use std::path::Path;

/// Listens for clients at `path`, with the permissions and the group that `config` gives.
pub(crate) fn listen(config: &Config, path: &str) -> io::Result<LocalListener> {
    let listener = os::bind_unix(Path::new(path))?;
    set_access(config, Path::new(path)).map(|()| listener)
}

/// Checks that [`listen`] would succeed, and leaves what is at `path` as it is.
pub(crate) fn probe(config: &Config, path: &Path) -> io::Result<()> {
    os::check_socket_path(path)?;
    if path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let (_file, stand_in) = file::create_beside(path)?;
    let accessible = set_access(config, &stand_in);
    file::discard(&stand_in);
    accessible.and_then(|()| os::has_leftover(path)).map(drop)
}

fn set_access(config: &Config, path: &Path) -> io::Result<()> {
    os::set_socket_access(path, config.int(id::UNIXSOCKETPERM) as u32, &config.text(id::UNIXSOCKETGROUP))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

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
