//! Opens all TCP connections of a node, so that they come from `bind-source-addr`.

use std::io;
use std::net::SocketAddr;
use tokio::net::{TcpSocket, TcpStream, ToSocketAddrs, lookup_host};

/// Connects to the first address of `target` that answers, from the host `source` unless that is empty.
pub(crate) async fn connect(source: &str, target: impl ToSocketAddrs) -> io::Result<TcpStream> {
    if source.is_empty() {
        return TcpStream::connect(target).await;
    }
    let sources: Vec<SocketAddr> = lookup_host((source, 0)).await.map_err(unusable)?.collect();
    let mut failure = unusable("it has another version of IP than the other side");
    for target in lookup_host(target).await? {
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
