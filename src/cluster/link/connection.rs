//! Connections between nodes: how both sides carry out the [handshake](super::handshake).

use super::handshake::{self, ANSWER, CREDENTIALS, HELLO, MAGIC, PROOF, Requirement, Verdict};
use super::{Identity, LinkError, Peer, Tls, Wire, wire};
use crate::gateways::is_gateway;
use shoal_base::ordered::VecSet;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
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
    pub is_ours: bool,
    /// When its handshake began.
    pub(super) since: Instant,
    secret: Vec<u8>,
}

/// What protects a connection. It has no `Debug`, as it holds a secret.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Terms {
    /// The configured secret that both sides have proved; may be empty.
    pub secret: Vec<u8>,
    pub is_encrypted: bool,
}

/// Whom the listening side accepts.
pub struct Admission {
    /// Its identity with each secret or password that it takes.
    pub identities: Vec<Identity>,
    /// For peers that want TLS, if the identity does not.
    pub optional_tls: Option<Tls>,
    /// The members that need no TLS, even if the identity wants it.
    pub plain_members: VecSet<u64>,
    /// Whether gateways need none either.
    pub takes_plain_gateways: bool,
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
        let admission = Admission {
            identities: vec![me.clone()],
            optional_tls: None,
            plain_members: VecSet::new(),
            takes_plain_gateways: false,
        };
        Connection::admit(stream, admission, limit).await
    }

    /// [`Connection::accept`] for a node that takes more than one kind of peer.
    pub async fn admit(
        stream: TcpStream,
        admission: Admission,
        limit: Duration,
    ) -> Result<Connection, LinkError> {
        let Admission { mut identities, optional_tls, plain_members, takes_plain_gateways } = admission;
        within(limit, async {
            stream.set_nodelay(true)?;
            let is_near = stream.peer_addr()?.ip().to_canonical().is_loopback();
            identities.retain(|me| is_near || !me.secret.is_empty());
            let Some(me) = identities.first() else {
                let mut stream = Wire::Plain(stream);
                // A peer that sends no hello is told nothing.
                if read_hello(&mut stream).await.is_ok() {
                    turn_away(stream, Requirement::Secret).await;
                }
                return Err(LinkError::NoSecret { ours: true });
            };
            let mut first = [0];
            stream.peek(&mut first).await?;
            let own_tls =
                me.tls.as_ref().or(optional_tls.as_ref()).ok_or(LinkError::Encryption { ours: false });
            let tls = (first == [wire::TLS_HANDSHAKE]).then_some(own_tls).transpose()?;
            let mut stream = Wire::accept(stream, tls).await.map_err(LinkError::Tls)?;
            let (since, hello) = (Instant::now(), read_hello(&mut stream).await?);
            let (cluster, node) = handshake::sender(&hello);
            let is_excused = cluster == me.cluster && plain_members.contains(&node)
                || takes_plain_gateways && is_gateway(node);
            if tls.is_none() && me.tls.is_some() && !is_excused {
                turn_away(stream, Requirement::Tls).await;
                return Err(LinkError::Encryption { ours: true });
            }
            examine(stream, since, hello, identities).await
        })
        .await
    }

    /// One end of a simulated connection, which needs no handshake.
    pub fn in_memory(stream: DuplexStream, peer: Peer, name: u64, is_ours: bool) -> Connection {
        let wire = Wire::Memory(stream);
        Connection { wire, peer, name, is_relayed: false, is_ours, since: Instant::now(), secret: Vec::new() }
    }

    pub fn terms(&self) -> Terms {
        Terms { secret: self.secret.clone(), is_encrypted: matches!(self.wire, Wire::Tls(_)) }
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
                secret: me.secret.clone(),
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
async fn turn_away(mut stream: Wire, requirement: Requirement) {
    let _ = stream.write_all(&handshake::turned_away(requirement)).await;
}

async fn read_hello(stream: &mut Wire) -> Result<[u8; HELLO], LinkError> {
    let mut hello = [0; HELLO];
    stream.read_exact(&mut hello[..MAGIC.len()]).await?;
    if !hello.starts_with(&MAGIC) {
        return Err(LinkError::NotShoal);
    }
    stream.read_exact(&mut hello[MAGIC.len()..]).await?;
    Ok(hello)
}

/// The handshake of the listening side after `hello`, as the one of its `identities` whose secret the peer proves.
async fn examine(
    mut stream: Wire,
    since: Instant,
    hello: [u8; HELLO],
    mut identities: Vec<Identity>,
) -> Result<Connection, LinkError> {
    identities.retain(|me| !handshake::lacks_secret(me, &hello));
    // Only the answer of an identity without a secret asks for a password, and peers that have a secret ignore that.
    let Some(me) = identities.iter().find(|me| me.secret.is_empty()).or(identities.first()) else {
        turn_away(stream, Requirement::Secret).await;
        return Err(LinkError::NoSecret { ours: true });
    };
    let (answer, peer) = handshake::answer(me, &handshake::nonce()?, &hello);
    stream.write_all(&answer).await?;
    let peer = peer?;
    let mut proof = [0; PROOF];
    stream.read_exact(&mut proof).await?;
    let mut verdicts =
        identities.iter().map(|me| (me, handshake::verdict(me, &peer, &hello, &answer, &proof)));
    let proved = verdicts.find(|(_, verdict)| *verdict != Verdict::WrongSecret);
    let (me, verdict) = proved.unwrap_or((&identities[0], Verdict::WrongSecret));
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
        secret: me.secret.clone(),
        since,
    })
}
