//! A node that has missed a change of users lets nobody reach keys by the old ones.

mod long {
    use crate::harness::asking::says;
    use crate::harness::cluster::{Cluster, key_at, signal};
    use crate::harness::raw;
    use crate::security::rotations::until;
    use shoal_testkit::Server;
    use shoal_testkit::memcache_binary::Packet;
    use shoal_testkit::resp::Client;
    use shoal_testkit::server::free_port;
    use std::io::{Read, Write};
    use std::net::SocketAddr;
    use std::time::Duration;

    /// The opcode of memcached's binary protocol.
    const SASL_AUTH: u8 = 0x21;

    /// Three nodes with these `users`, whose password is `old`, and a client of the first.
    fn start(lease_ms: &str, users: &[&str]) -> (Cluster, Client) {
        let cluster =
            Cluster::start_with(3, &["--cluster-lease-time", lease_ms, "--cluster-secret", "the-secret"]);
        let mut admin = cluster.nodes[0].connect();
        for user in users {
            assert_eq!(says(&mut admin, &format!("ACL SETUSER {user} on >old ~* &* +@all")), "+OK");
        }
        (cluster, admin)
    }

    fn session(node: &Server, user: &str) -> Client {
        let mut client = node.connect();
        assert_eq!(says(&mut client, &format!("AUTH {user} old")), "+OK");
        client
    }

    fn send(client: &mut Client, lines: &str) {
        client.send_raw(format!("{lines}\r\n").as_bytes()).expect("sent");
    }

    /// Restarts the last node while the others are paused, after `meanwhile`.
    fn restart_alone(cluster: &mut Cluster, meanwhile: impl FnOnce()) {
        let mut node = cluster.nodes.pop().expect("three nodes");
        signal(&node, "KILL");
        node.wait(Duration::from_secs(20)).expect("it ends");
        meanwhile();
        cluster.nodes.iter().for_each(|node| signal(node, "STOP"));
        cluster.nodes.push(node.start_again().expect("it starts"));
    }

    /// The change must not be acknowledged while the paused node still has its lease. That node would check what it has
    /// been sent against its old users.
    #[test]
    fn a_paused_node_checks_all_ports_against_the_current_users() {
        let (cluster, mut admin) = start("4000", &["shop", "reader", "worker"]);
        let node = &cluster.nodes[2];
        let http = SocketAddr::new(node.resp_addr().ip(), free_port().expect("a free port"));
        assert_eq!(says(&mut node.connect(), &format!("CONFIG SET admin-port {}", http.port())), "+OK");
        let queue = key_at(&cluster.nodes[0], "queue");
        let [established, reader, mut worker] = ["shop", "reader", "worker"].map(|user| session(node, user));
        send(&mut worker, &format!("BLPOP {queue} 0"));
        until("it is blocked", || says(&mut node.connect(), "INFO clients").contains("blocked_clients:1"));

        signal(node, "STOP");
        for change in ["shop resetpass >new", "reader -set", "worker -blpop", "default resetpass >new"] {
            assert_eq!(says(&mut admin, &format!("ACL SETUSER {change}")), "+OK");
        }
        assert!(cluster.logs().contains("is marked down"));
        assert_eq!(says(&mut admin, &format!("RPUSH {queue} job")), ":1");
        let connect = || Client::connect(node.resp_addr()).expect("the kernel accepts it");
        let mut clients = [
            (connect(), "AUTH shop old", "-WRONGPASS"),
            (connect(), "HELLO 3 AUTH shop old", "-WRONGPASS"),
            (connect(), "AUTH shop new", "+OK"),
            (connect(), "CONFIG GET cluster-secret", "-NOAUTH"),
            (reader, "SET k v", "-NOPERM"),
            (established, "SET k v", "+OK"),
        ];
        clients.iter_mut().for_each(|(client, line, _)| send(client, line));
        let sasl = Packet::request(SASL_AUTH, b"", b"PLAIN", b"\0shop\0old").bytes();
        let others: [(_, &[u8], &[u8]); 3] = [
            (node.memcached_addr(), b"set any 0 0 8\r\nshop old\r\n", b"CLIENT_ERROR"),
            (node.memcached_addr(), &sasl, &[0x81, SASL_AUTH, 0, 0, 0, 0, 0, 0x20]),
            (http, b"GET /metrics HTTP/1.1\r\nAuthorization: Basic c2hvcDpvbGQ=\r\n\r\n", b"HTTP/1.1 401"),
        ];
        let others = others.map(|(addr, request, expected)| {
            let mut stream = raw(addr);
            stream.write_all(request).expect("sent");
            (stream, expected)
        });

        signal(node, "CONT");
        for (mut client, line, expected) in clients {
            let reply = client.recv().expect(line).to_string();
            assert!(reply.starts_with(expected), "{line}: {reply}\n{}", cluster.logs());
        }
        for (mut stream, expected) in others {
            let mut reply = vec![0; expected.len()];
            stream.read_exact(&mut reply).expect("a reply");
            assert_eq!(reply, expected);
        }
        assert!(worker.recv().expect("a reply").to_string().starts_with("-NOPERM"));
    }

    /// Its files have no password. If it went by them, it would tell anybody the cluster's secret.
    #[test]
    fn a_member_without_a_majority_goes_by_its_stored_users() {
        let (mut cluster, _admin) = start("2000", &["operator", "default"]);
        restart_alone(&mut cluster, || {});
        let node = &cluster.nodes[2];
        assert!(says(&mut node.connect(), "CONFIG GET cluster-secret").starts_with("-NOAUTH"));
        cluster.nodes[..2].iter().for_each(|node| signal(node, "KILL"));
        let mut operator = session(node, "operator");
        assert!(says(&mut operator, "CLUSTER RECOVER FORCE").contains("with 1 of its 3 nodes"));
        assert_eq!(says(&mut operator, "SET k v"), "+OK");
    }

    #[test]
    fn a_node_that_has_missed_the_first_password_gives_strangers_nothing_that_lasts() {
        let (mut cluster, mut admin) = start("2000", &[]);
        restart_alone(&mut cluster, || assert_eq!(says(&mut admin, "CONFIG SET requirepass new"), "+OK"));
        let mut stranger = cluster.nodes[2].connect();
        let directives = says(&mut stranger, "CONFIG GET *");
        assert!(directives.contains("maxmemory") && !directives.contains("the-secret"));
        for line in [
            "ACL SETUSER back-door on nopass +@all",
            "CLUSTER EACH CONFIG GET cluster-secret",
            "FUNCTION FLUSH",
        ] {
            assert!(says(&mut stranger, line).starts_with('-'), "{line}");
        }
        send(&mut stranger, "SET forbidden v");
        cluster.nodes[..2].iter().for_each(|node| signal(node, "CONT"));
        assert!(stranger.closes());
        assert_eq!(says(&mut admin, "EXISTS forbidden"), ":0");
    }

    #[test]
    fn provisional_sessions_are_checked_again() {
        let (mut cluster, mut admin) =
            start("2000", &["replaced", "disabled", "deleted", "reduced", "rotating"]);
        restart_alone(&mut cluster, || {
            for change in ["replaced resetpass >new", "disabled off", "reduced -set", "rotating >new"] {
                assert_eq!(says(&mut admin, &format!("ACL SETUSER {change}")), "+OK");
            }
            assert_eq!(says(&mut admin, "ACL DELUSER deleted"), ":1");
        });
        let node = &cluster.nodes[2];
        let mut void = ["replaced", "disabled", "deleted", "reduced"].map(|user| session(node, user));
        // The later login must not vouch for the write.
        void.iter_mut().for_each(|client| send(client, "SET forbidden v\r\nAUTH rotating old"));
        let mut monitor = session(node, "replaced");
        assert!(!says(&mut monitor, "CONFIG GET cluster-secret").contains("the-secret"));
        assert_eq!(says(&mut monitor, "MONITOR EACH"), "+OK");
        let mut valid = session(node, "rotating");
        send(&mut valid, "SET allowed v");

        cluster.nodes[..2].iter().for_each(|node| signal(node, "CONT"));
        assert_eq!(valid.recv().expect("a reply").to_string(), "+OK");
        assert!(void.iter_mut().all(Client::closes));
        assert!(!says(&mut valid, "CLIENT LIST").contains("user=replaced"));
        assert_eq!(says(&mut valid, "EXISTS forbidden"), ":0");
    }
}
