//! Connections between nodes: how both sides carry out the [handshake](super::handshake).

use super::handshake::{self, ANSWER, CREDENTIALS, HELLO, MAGIC, PROOF, Requirement, Verdict};
use super::{Identity, LinkError, Peer, Wire, wire};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

/// A connection after its handshake. It begins a [`Link`](super::Link), or [continues](super::Steering) one.
pub struct Connection {
    /// Its transport.
    pub wire: Wire,
    /// The node at the other end.
    pub peer: Peer,
    /// A random number that both sides know. A link is named after the connection that began it.
    pub name: u64,
    /// Whether another node passes everything on.
    pub is_relayed: bool,
    /// Whether this side has opened it.
    pub(super) is_ours: bool,
    /// When its handshake began.
    pub(super) since: Instant,
}

impl Connection {
    /// Performs the handshake as the connecting side, within `limit`.
    pub async fn open(stream: TcpStream, me: &Identity, limit: Duration) -> Result<Connection, LinkError> {
        within(limit, async {
            stream.set_nodelay(true)?;
            introduce(Wire::connect(stream, me.tls.as_ref()).await.map_err(LinkError::Tls)?, me).await
        })
        .await
    }

    /// Sends `request` to the peer, which is to relay the connection, and performs the handshake with the node to
    /// which it passes everything on, within `limit`.
    pub async fn extend(
        mut self,
        request: &[u8],
        me: &Identity,
        limit: Duration,
    ) -> Result<Connection, LinkError> {
        within(limit, async {
            self.wire.write_all(request).await?;
            Ok(Connection { is_relayed: true, ..introduce(self.wire, me).await? })
        })
        .await
    }

    /// Performs the handshake as the listening side, within `limit`. Until the peer is authenticated, no memory is
    /// used except what TLS needs.
    pub async fn accept(stream: TcpStream, me: &Identity, limit: Duration) -> Result<Connection, LinkError> {
        within(limit, async {
            stream.set_nodelay(true)?;
            if me.secret.is_empty() && !stream.peer_addr()?.ip().to_canonical().is_loopback() {
                turn_away(stream, Requirement::Secret).await;
                return Err(LinkError::NoSecret { ours: true });
            }
            let mut first = [0];
            stream.peek(&mut first).await?;
            match (first == [wire::TLS_HANDSHAKE], &me.tls) {
                (true, None) => Err(LinkError::Encryption { ours: false }),
                (false, Some(_)) => {
                    turn_away(stream, Requirement::Tls).await;
                    Err(LinkError::Encryption { ours: true })
                }
                (_, tls) => {
                    examine(Wire::accept(stream, tls.as_ref()).await.map_err(LinkError::Tls)?, me).await
                }
            }
        })
        .await
    }
}

async fn within(
    limit: Duration,
    handshake: impl Future<Output = Result<Connection, LinkError>>,
) -> Result<Connection, LinkError> {
    timeout(limit, handshake).await.unwrap_or(Err(LinkError::Timeout))
}

/// The handshake of the connecting side.
async fn introduce(mut stream: Wire, me: &Identity) -> Result<Connection, LinkError> {
    let (since, hello) = (Instant::now(), handshake::hello(me, &handshake::nonce()?));
    stream.write_all(&hello).await?;
    let mut answer = [0; ANSWER];
    // A server of another protocol sends a shorter answer.
    stream.read_exact(&mut answer[..MAGIC.len()]).await?;
    if !answer.starts_with(&MAGIC) {
        return Err(LinkError::NotShoal);
    }
    stream.read_exact(&mut answer[MAGIC.len()..]).await?;
    match handshake::judge(me, &hello, &answer) {
        Ok(proof) => {
            stream.write_all(&proof).await?;
            let verdict = stream.read_u8().await?;
            if verdict == Verdict::WrongSecret as u8 {
                return Err(handshake::wrong_secret(me, &answer));
            }
            let mut credentials = [0; CREDENTIALS];
            stream.read_exact(&mut credentials).await?;
            let peer = handshake::judge_credentials(me, &hello, &answer, &credentials)?;
            handshake::read_verdict(verdict, me, &peer)?;
            handshake::fits(me, &peer)?;
            Ok(Connection {
                wire: stream,
                peer,
                name: handshake::name(&hello),
                is_relayed: false,
                is_ours: true,
                since,
            })
        }
        Err(error) => {
            // Without a valid proof, the other side can also report what is wrong.
            let _ = stream.write_all(&[0; PROOF]).await;
            Err(error)
        }
    }
}

/// Tells a connecting node what it lacks.
async fn turn_away(mut stream: TcpStream, requirement: Requirement) {
    let mut hello = [0; HELLO];
    // A peer that sends no hello, or does not listen, is told nothing.
    if stream.read_exact(&mut hello).await.is_ok() && hello.starts_with(&MAGIC) {
        let _ = stream.write_all(&handshake::turned_away(requirement)).await;
    }
}

/// The handshake of the listening side.
async fn examine(mut stream: Wire, me: &Identity) -> Result<Connection, LinkError> {
    let (since, mut hello) = (Instant::now(), [0; HELLO]);
    stream.read_exact(&mut hello[..MAGIC.len()]).await?;
    if !hello.starts_with(&MAGIC) {
        return Err(LinkError::NotShoal);
    }
    stream.read_exact(&mut hello[MAGIC.len()..]).await?;
    if handshake::lacks_secret(me, &hello) {
        let _ = stream.write_all(&handshake::turned_away(Requirement::Secret)).await;
        return Err(LinkError::NoSecret { ours: true });
    }
    let (answer, peer) = handshake::answer(me, &handshake::nonce()?, &hello);
    stream.write_all(&answer).await?;
    let peer = peer?;
    let mut proof = [0; PROOF];
    stream.read_exact(&mut proof).await?;
    let verdict = handshake::verdict(me, &peer, &hello, &answer, &proof);
    let mut last = vec![verdict as u8];
    if verdict != Verdict::WrongSecret {
        last.extend(handshake::credentials(me, &hello, &answer));
    }
    let told = stream.write_all(&last).await;
    match verdict {
        Verdict::Welcome => told?,
        Verdict::WrongSecret if me.secret.is_empty() && handshake::proves_password(&answer) => {
            return Err(LinkError::NoSecret { ours: true });
        }
        Verdict::WrongSecret => return Err(LinkError::WrongSecret),
        Verdict::OtherCluster => {
            return Err(LinkError::OtherCluster { ours: me.cluster, theirs: peer.cluster });
        }
        Verdict::Itself => return Err(LinkError::Itself),
    }
    Ok(Connection {
        wire: stream,
        peer,
        name: handshake::name(&hello),
        is_relayed: false,
        is_ours: false,
        since,
    })
}
