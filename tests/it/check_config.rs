//! `--check-config` passed files with which no node starts, so the operator learned of them only once the first node was down.

use crate::harness;
use shoal_testkit::server::free_port;
use shoal_testkit::{Server, TempDir};
use std::net::SocketAddr;
use std::process::Command;

/// A directory with a `shoal.conf` that ends with some lines, and a file `junk`.
struct Trial {
    dir: TempDir,
    port: u16,
}

impl Trial {
    fn new(lines: &str) -> Trial {
        let (dir, [port, cluster_port]) = (TempDir::new().unwrap(), [(); 2].map(|()| free_port().unwrap()));
        let common = format!(
            "dir {}\nbind 127.0.0.1\nport {port}\ncluster-port {cluster_port}\nmemcached-port 0\nworkers 1",
            dir.display()
        );
        std::fs::write(dir.join("shoal.conf"), format!("{common}\n{lines}\n")).unwrap();
        std::fs::write(dir.join("junk"), "neither users nor keys\n").unwrap();
        Trial { dir, port }
    }

    /// Whether the program succeeds with these `args`, and what it prints. A node that starts is stopped after a minute.
    fn run(&self, args: &[&str]) -> (bool, String) {
        let mut command = Command::new("timeout");
        let ended = command
            .args(["60", harness::BINARY])
            .arg(self.dir.join("shoal.conf"))
            .args(args)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
        assert!(matches!(ended.status.code(), Some(0 | 1)), "{said}");
        (ended.status.success(), said)
    }

    #[track_caller]
    fn assert_refused(&self, cause: &str) {
        for args in [&["--check-config"][..], &[]] {
            let (passes, said) = self.run(args);
            assert!(!passes && said.contains(cause), "{cause} with {args:?}: {said}");
        }
    }
}

#[test]
fn the_check_and_a_start_fail_alike() {
    for (lines, cause) in [
        ("bind 127.0.0.1 # only this machine", "a comment must be on a line of its own"),
        ("admin-hosts cache #not *", "a comment must be on a line of its own"),
        ("maxmemory 1gb # half", "a comment must be on a line of its own"),
        ("bind 127.0.0.1 127.0.0.1", "cannot listen on 127.0.0.1"),
        ("port 0", "nobody could reach this node"),
        ("logfile none/log", "cannot write"),
        ("logfile .", "cannot write"),
        ("unixsocket none/socket", "unixsocket: cannot listen"),
        ("unixsocket none/", "unixsocket: cannot listen"),
        ("unixsocket both\npidfile both", "unixsocket"),
        ("memcached-unixsocket junk", "File exists"),
        (&format!("unixsocket {}", "s".repeat(110)), "unixsocket: cannot listen"),
        ("unixsocket socket\nunixsocketgroup no-such-group", "there is no group"),
        ("user app on +@reed", "+@reed"),
        ("aclfile none", "cannot read"),
        ("aclfile junk", "should start with user"),
        ("memcached-auth-file none", "cannot read"),
        ("rename-command gett other", "there is no command gett"),
        ("tls-cluster yes", "tls-cert-file"),
        ("tls-cluster yes\ntls-cert-file none\ntls-key-file none", "tls-cert-file"),
        ("appendonly yes\nappenddirname junk", "junk"),
        ("dbfilename junk", "cannot load"),
    ] {
        Trial::new(lines).assert_refused(cause);
    }
}

#[test]
fn the_check_leaves_no_file_and_passes_beside_the_running_node() {
    let trial = Trial::new(
        "logfile log\nunixsocket socket\nappendonly yes\nsave 3600 1\nuser default on nopass ~* +@all\nrequirepass new",
    );
    let (passes, said) = trial.run(&["--check-config"]);
    assert!(passes && said.contains("no effect here: requirepass") && !said.contains("Warning"), "{said}");
    assert_eq!(trial.dir.read_dir().unwrap().count(), 2);

    let (mut command, address) = (harness::command(), SocketAddr::from(([127, 0, 0, 1], trial.port)));
    command.arg(trial.dir.join("shoal.conf"));
    let node = Server::other(command, Some(address), None).unwrap();
    let until = std::time::Instant::now() + harness::cluster::SETTLES;
    while node.connect().line("SAVE").unwrap().is_error() {
        assert!(std::time::Instant::now() < until, "it does not save");
    }
    let (passes, said) = trial.run(&["--check-config"]);
    assert!(passes && said.contains(&format!("no longer in use: {address}")), "{said}");
    std::os::unix::net::UnixStream::connect(trial.dir.join("socket")).unwrap();

    let (saved, other) = (std::fs::read(trial.dir.join("dump.rdb")).unwrap(), Trial::new(""));
    std::fs::write(other.dir.join("dump.rdb"), &saved).unwrap();
    assert!(other.run(&["--check-config"]).0);
    std::fs::write(other.dir.join("dump.rdb"), &saved[..saved.len() - 12]).unwrap();
    other.assert_refused("cannot load");
}
