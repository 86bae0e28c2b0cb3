//! Tests of what users bring to start a node: the files and command lines of Redis and memcached, and the
//! restrictions in them.

use std::net::{SocketAddr, TcpStream};

use shoal_testkit::Server;

use crate::harness;

/// The new sockets shared the port with the other process, which lost half of its clients.
#[test]
fn bind_does_not_take_the_port_of_another_process() {
    let first = harness::node(&[]);
    let port = first.resp_addr().port();
    let mut command = harness::command();
    command.args([
        "--bind",
        "127.0.0.2",
        "--port",
        &port.to_string(),
        "--memcached-port",
        "0",
        "--workers",
        "1",
    ]);
    let at = |last: u8| SocketAddr::from(([127, 0, 0, last], port));
    let second = Server::other(command, Some(at(2)), None).expect("it starts");
    let mut client = first.connect();
    let mut bind =
        |addresses: &str| !client.call(&["CONFIG", "SET", "bind", addresses]).expect("a reply").is_error();
    for addresses in ["127.0.0.1 127.0.0.2", "127.0.0.2", "127.0.0.1 -127.0.0.2", "*"] {
        assert!(!bind(addresses), "{addresses}");
    }
    assert!(bind("127.0.0.1 127.0.0.3"));
    drop(second);
    assert!(bind("127.0.0.2 127.0.0.3"));
    assert_eq!([1, 2, 3].map(|last| TcpStream::connect(at(last)).is_ok()), [false, true, true]);
}
