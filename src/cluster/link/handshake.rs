//! The handshake that authenticates both ends of a link, before any frame is sent.
//!
//! ```text
//! connecting                                             listening
//! magic, versions, cluster, node, incarnation, nonce  ->
//!                                                     <-  magic, status, version, nonce
//! proof                                               ->
//!                                                     <-  verdict, cluster, node, incarnation, proof
//! ```
//!
//! The listening side, which anybody can reach, sends nothing that depends on the secret before the peer has proved
//! that it knows it: a proof lets its receiver try secrets at leisure. Its first message is padded with zeros to the
//! size that every version reads, so that even a node that is too old learns which versions are spoken here.
//!
//! A proof is an HMAC-SHA256 under the cluster's secret over a label for its side and everything said before:
//! both nonces, the identities, the versions offered and the one chosen. So neither side can answer with the
//! other's proof, a proof cannot be replayed, and a man in the middle cannot lower the version. The secret
//! itself is never sent.
//!
//! If no secret is configured, the members of a cluster use one that its founder made up. A node that has yet to
//! join does not know it. It proves that it knows the password of the clients, or nothing where anybody may do
//! everything anyway.
//!
//! Everything here is pure except the nonces. All messages have a fixed size: nothing is allocated before the
//! peer is authenticated.

use super::{LinkError, Tls};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// The first and the last version of the protocol between nodes that this program speaks.
pub const VERSIONS: (u16, u16) = (8, 8);
/// What 0.3.0 offers. Its protocol 8 lacks much that 0.4.0 has added, so its connections are refused. Then no process of either
/// side is admitted by the other, as a member first connects to a node that asks it (`membership/joining.rs`).
const OUTDATED_VERSIONS: (u16, u16) = (7, 8);

/// Ends in a line break, so that a server of another protocol answers with an error at once.
pub(super) const MAGIC: [u8; 8] = *b"SHOAL1\r\n";
pub(super) const HELLO: usize = 8 + 4 + 24 + 32;
pub(super) const ANSWER: usize = 8 + 1 + 4 + 24 + 32 + PROOF;
pub(super) const PROOF: usize = 32;
/// What follows a verdict, unless the peer's proof was wrong.
pub(super) const CREDENTIALS: usize = 24 + PROOF;

/// The labels of the two proofs.
const LISTENING: &[u8] = b"shoal: the listening side";
const CONNECTING: &[u8] = b"shoal: the connecting side";

const ANSWERED: u8 = 0;
const NO_COMMON_VERSION: u8 = 1;

/// What the listening side requires of a peer that it turns away before it says anything else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Requirement {
    /// Encrypted links.
    Tls = 2,
    /// A secret, as the peer is on another machine, or clients need a password.
    Secret = 3,
}

/// A node's identity, and the secret that proves its membership.
#[derive(Clone)]
pub struct Identity {
    /// The cluster's identifier; 0 if it has none yet: a node about to join matches any cluster.
    pub cluster: u64,
    /// This node's identifier.
    pub node: u64,
    /// The random identifier of its process.
    pub incarnation: u64,
    /// The configured secret that all nodes of the cluster share; may be empty.
    pub secret: Vec<u8>,
    /// What the members of a cluster prove to each other if no secret is configured; 0 before this node joins.
    pub key: u128,
    /// Whether a node that has yet to join is accepted although no secret is configured.
    pub is_open: bool,
    /// The digest of the password that clients need, which a node that has yet to join proves otherwise; may be
    /// empty.
    pub password: Vec<u8>,
    /// The first and the last protocol version it speaks, usually [`VERSIONS`].
    pub versions: (u16, u16),
    /// The TLS configuration of its links; `None` leaves them unencrypted.
    pub tls: Option<Tls>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Identity { cluster, node, incarnation, versions, .. } = self;
        write!(f, "Identity {{ {cluster:x}/{node:x}/{incarnation:x}, versions {versions:?} }}")
    }
}

/// The authenticated node at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its cluster's identifier; 0 if it has none.
    pub cluster: u64,
    /// Its identifier.
    pub node: u64,
    /// The random identifier of its process.
    pub incarnation: u64,
    /// The version of the protocol spoken on this link.
    pub version: u16,
}

/// The listening side's decision about a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Welcome = 0,
    WrongSecret = 1,
    OtherCluster = 2,
    Itself = 3,
}

/// Random bytes that are used once.
pub(super) fn nonce() -> Result<[u8; 32], LinkError> {
    let mut nonce = [0; 32];
    getrandom::fill(&mut nonce).map_err(|error| LinkError::Io(std::io::Error::other(error.to_string())))?;
    Ok(nonce)
}

/// The first message of the connecting side.
pub(super) fn hello(me: &Identity, nonce: &[u8; 32]) -> [u8; HELLO] {
    let mut out = Writer { bytes: [0; HELLO], at: 0 };
    out.put(&MAGIC);
    out.put(&me.versions.0.to_le_bytes());
    out.put(&me.versions.1.to_le_bytes());
    out.identity(me);
    out.put(nonce);
    out.bytes
}

/// The name of the connection that began with `hello`: a part of its nonce.
pub(super) fn name(hello: &[u8; HELLO]) -> u64 {
    Reader { bytes: &hello[HELLO - 8..] }.u64()
}

/// The cluster and the node that `hello` claims to come from.
pub(super) fn sender(hello: &[u8; HELLO]) -> (u64, u64) {
    let peer = Reader { bytes: &hello[MAGIC.len() + 4..] }.peer(0);
    (peer.cluster, peer.node)
}

/// The answer to a peer that does not meet `requirement`.
pub(super) fn turned_away(requirement: Requirement) -> [u8; ANSWER] {
    let mut out = Writer { bytes: [0; ANSWER], at: 0 };
    out.put(&MAGIC);
    out.put(&[requirement as u8]);
    out.bytes
}

/// The listening side's answer to a hello, and the peer's identity, which is not proven yet.
pub(super) fn answer(
    me: &Identity,
    nonce: &[u8; 32],
    hello: &[u8; HELLO],
) -> ([u8; ANSWER], Result<Peer, LinkError>) {
    let mut input = Reader { bytes: &hello[MAGIC.len()..] };
    let theirs = (input.u16(), input.u16());
    let version = me.versions.1.min(theirs.1);
    let common = version >= me.versions.0.max(theirs.0) && theirs != OUTDATED_VERSIONS;
    let mut out = Writer { bytes: [0; ANSWER], at: 0 };
    out.put(&MAGIC);
    if !common {
        out.put(&[NO_COMMON_VERSION]);
        out.put(&me.versions.0.to_le_bytes());
        out.put(&me.versions.1.to_le_bytes());
        return (out.bytes, Err(LinkError::Version { ours: me.versions, theirs }));
    }
    out.put(&[ANSWERED]);
    out.put(&version.to_le_bytes());
    out.put(&u16::from(wants_password(me, hello)).to_le_bytes());
    out.put(&[0; 24]);
    out.put(nonce);
    (out.bytes, Ok(input.peer(version)))
}

/// Checks the answer on the connecting side; returns this side's proof.
pub(super) fn judge(
    me: &Identity,
    hello: &[u8; HELLO],
    answer: &[u8; ANSWER],
) -> Result<[u8; PROOF], LinkError> {
    let mut input = Reader { bytes: &answer[MAGIC.len()..] };
    let status = input.take::<1>()[0];
    let (version, last) = (input.u16(), input.u16());
    if status == NO_COMMON_VERSION {
        return Err(LinkError::Version { ours: me.versions, theirs: (version, last) });
    }
    if status == Requirement::Tls as u8 {
        return Err(LinkError::Encryption { ours: false });
    }
    if status == Requirement::Secret as u8 {
        return Err(LinkError::NoSecret { ours: false });
    }
    if status != ANSWERED || version < me.versions.0 || version > me.versions.1 {
        return Err(LinkError::NotShoal);
    }
    Ok(prove(me, CONNECTING, hello, answer).finalize().into_bytes().into())
}

/// The error of a connecting side that has another secret than the side that gave `answer`.
pub(super) fn wrong_secret(me: &Identity, answer: &[u8; ANSWER]) -> LinkError {
    let is_for_password = me.secret.is_empty() && proves_password(answer);
    if is_for_password { LinkError::NoSecret { ours: false } } else { LinkError::WrongSecret }
}

/// The listening side's identity and proof, for a peer that has proved itself.
pub(super) fn credentials(me: &Identity, hello: &[u8; HELLO], answer: &[u8; ANSWER]) -> [u8; CREDENTIALS] {
    let mut out = Writer { bytes: [0; CREDENTIALS], at: 0 };
    out.identity(me);
    let proof = prove(me, LISTENING, hello, answer).chain_update(&out.bytes[..CREDENTIALS - PROOF]);
    out.put(&proof.finalize().into_bytes());
    out.bytes
}

/// Checks the listening side's `credentials` on the connecting side.
pub(super) fn judge_credentials(
    me: &Identity,
    hello: &[u8; HELLO],
    answer: &[u8; ANSWER],
    credentials: &[u8; CREDENTIALS],
) -> Result<Peer, LinkError> {
    let (identity, proof) = credentials.split_at(CREDENTIALS - PROOF);
    let expected = prove(me, LISTENING, hello, answer).chain_update(identity);
    expected.verify_slice(proof).map_err(|_| wrong_secret(me, answer))?;
    let version = Reader { bytes: &answer[MAGIC.len() + 1..] }.u16();
    Ok(Reader { bytes: identity }.peer(version))
}

/// Checks the proof of `peer` on the listening side.
pub(super) fn verdict(
    me: &Identity,
    peer: &Peer,
    hello: &[u8; HELLO],
    answer: &[u8; ANSWER],
    proof: &[u8; PROOF],
) -> Verdict {
    let expected = prove(me, CONNECTING, hello, answer);
    if expected.verify_slice(proof).is_err() {
        return Verdict::WrongSecret;
    }
    match fits(me, peer) {
        Ok(()) => Verdict::Welcome,
        Err(LinkError::Itself) => Verdict::Itself,
        Err(_) => Verdict::OtherCluster,
    }
}

/// Whether the connecting side and this one are both members of clusters, and prove that it is the same one.
fn shares_key(me: &Identity, hello: &[u8; HELLO]) -> bool {
    let cluster = Reader { bytes: &hello[MAGIC.len() + 4..] }.u64();
    cluster != 0 && me.key != 0
}

/// Whether the connecting side has to prove that it knows the password of the clients.
fn wants_password(me: &Identity, hello: &[u8; HELLO]) -> bool {
    me.secret.is_empty() && !me.is_open && !shares_key(me, hello)
}

/// Whether both sides prove that password, as `answer` says.
pub(super) fn proves_password(answer: &[u8]) -> bool {
    Reader { bytes: &answer[MAGIC.len() + 3..] }.u16() == 1
}

/// Whether the connecting side cannot prove anything, and must be refused for that.
pub(super) fn lacks_secret(me: &Identity, hello: &[u8; HELLO]) -> bool {
    wants_password(me, hello) && me.password.is_empty()
}

/// Whether an authenticated peer is another node of the same cluster.
pub(super) fn fits(me: &Identity, peer: &Peer) -> Result<(), LinkError> {
    if peer.node == me.node {
        return Err(LinkError::Itself);
    }
    if peer.cluster != me.cluster && peer.cluster != 0 && me.cluster != 0 {
        return Err(LinkError::OtherCluster { ours: me.cluster, theirs: peer.cluster });
    }
    Ok(())
}

/// Converts a verdict to a result on the connecting side.
pub(super) fn read_verdict(verdict: u8, me: &Identity, peer: &Peer) -> Result<(), LinkError> {
    match verdict {
        v if v == Verdict::Welcome as u8 => Ok(()),
        v if v == Verdict::WrongSecret as u8 => Err(LinkError::WrongSecret),
        v if v == Verdict::OtherCluster as u8 => {
            Err(LinkError::OtherCluster { ours: me.cluster, theirs: peer.cluster })
        }
        v if v == Verdict::Itself as u8 && peer.incarnation != me.incarnation => Err(LinkError::Cloned),
        v if v == Verdict::Itself as u8 => Err(LinkError::Itself),
        _ => Err(LinkError::NotShoal),
    }
}

/// A proof over everything said before: `hello` and `answer`.
fn prove(me: &Identity, label: &[u8], hello: &[u8; HELLO], answer: &[u8]) -> Hmac<Sha256> {
    let key = me.key.to_le_bytes();
    let secret = match &me.secret[..] {
        b"" if shares_key(me, hello) => &key[..],
        b"" if proves_password(answer) => &me.password,
        secret => secret,
    };
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes keys of any length");
    mac.update(label);
    mac.update(hello);
    mac.update(answer);
    mac
}

/// Fills an array from the front.
struct Writer<const N: usize> {
    bytes: [u8; N],
    at: usize,
}

impl<const N: usize> Writer<N> {
    fn put(&mut self, bytes: &[u8]) {
        self.bytes[self.at..self.at + bytes.len()].copy_from_slice(bytes);
        self.at += bytes.len();
    }

    fn identity(&mut self, me: &Identity) {
        self.put(&me.cluster.to_le_bytes());
        self.put(&me.node.to_le_bytes());
        self.put(&me.incarnation.to_le_bytes());
    }
}

/// Reads fields from messages of fixed size, which are always long enough.
struct Reader<'a> {
    bytes: &'a [u8],
}

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        let (taken, rest) = self.bytes.split_first_chunk().expect("messages have a fixed size");
        self.bytes = rest;
        *taken
    }

    fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.take())
    }

    fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.take())
    }

    fn peer(&mut self, version: u16) -> Peer {
        Peer { cluster: self.u64(), node: self.u64(), incarnation: self.u64(), version }
    }
}

#[cfg(test)]
mod tests;
