//! Opens all TCP connections of a node, so that they come from `bind-source-addr`.

use super::names::{self, Host};
use std::io;
use std::net::SocketAddr;
use tokio::net::{TcpSocket, TcpStream};

/// Connects to the first of the `targets` that answers, from the host `source` unless that is empty.
pub(crate) async fn connect(source: &str, targets: &[SocketAddr]) -> io::Result<TcpStream> {
    if source.is_empty() {
        return TcpStream::connect(targets).await;
    }
    let sources = names::resolve(Host::Node, source, 0).await.map_err(unusable)?;
    let mut failure = unusable("it has another version of IP than the other side");
    for &target in targets {
        let Some(source) = sources.iter().find(|source| source.is_ipv4() == target.is_ipv4()) else {
            continue;
        };
        let socket = if source.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind(*source).map_err(unusable)?;
        match socket.connect(target).await {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Fails unless `source` is empty, or connections can come from it.
pub(crate) fn probe(source: &str) -> io::Result<()> {
    if source.is_empty() {
        return Ok(());
    }
    std::net::TcpListener::bind((source, 0)).map(drop).map_err(|error| unusable(format!("{source}: {error}")))
}

fn unusable(why: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("bind-source-addr: {why}"))
}
