//! The header of a request that is forwarded to another node. The request itself follows it.
//!
//! The requests of a bundle share one header. Each adds only its own part: its place in its pipeline, its connection and its
//! number.

use super::dedup::Again;
use crate::engine::record::report::Detail;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::completions::Attempt;
use bytes::Buf;
use shoal_protocol::resp::Proto;

/// Flag: the keys that the request reads are tracked for the client.
pub const TRACKS: u8 = 1;
/// Flag: the request's reads do not update the access clock.
pub(crate) const NO_TOUCH: u8 = 2;
/// Flag: the request imports another server's data.
pub(crate) const IMPORTS: u8 = 4;
/// Flag: the request was sent after another one of the same connection, and may run only if that one did.
pub const FOLLOWS: u8 = 8;
/// Flag: see [`Attempt::is_followed`].
const IS_FOLLOWED: u8 = 64;
/// In the byte of the protocol version: see [`RequestHeader::holds`].
const HOLDS: u8 = 2;
/// In the same byte: see [`RequestHeader::reads_copy`].
const READS_COPY: u8 = 4;
/// In the same byte: see [`RequestHeader::is_validated`]. A node of 0.4.0 then answers in RESP2, but such an answer is read again.
const IS_VALIDATED: u8 = 8;
/// In the byte of the kind: [`Again::first_known`] follows the length of the user's name.
const HAS_FIRST_KNOWN: u8 = 128;
/// In the byte of the kind: [`RequestHeader::regions`] is present, just before the user's name.
const HAS_REGIONS: u8 = 64;
/// Flag: no other request of the same connection is on its way, so this one may wait while later frames are handled.
pub(crate) const ALONE: u8 = 128;
/// Flag: the request is counted at its client's node, and its answer ends with a report for that.
pub(crate) const REPORTS: u8 = 16;
/// Flag, with [`REPORTS`]: the report includes the arguments of all commands that a script runs.
pub(crate) const REPORTS_COMMANDS: u8 = 32;

/// The kind of a forwarded request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A command.
    Single,
    /// The queued commands of a transaction.
    Transaction,
    /// A memcached request, as the client sent it.
    Memcached,
}

/// What the node that answers a forwarded request must know besides the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestHeader<'h> {
    /// The database.
    pub db: u32,
    /// The version of the map that the request is sent under.
    pub known: u64,
    /// The version of the table of regions that it was placed by.
    pub(crate) regions: u64,
    /// The protocol version of the reply.
    pub(crate) proto: Proto,
    /// The kind of request.
    pub kind: Kind,
    /// Flags of its connection: [`TRACKS`] and the following.
    pub flags: u8,
    /// Whether the messages that the request publishes are held back until the sender releases them.
    pub holds: bool,
    /// Whether a replica may answer the request. Only gateways ask for that.
    pub(crate) reads_copy: bool,
    /// Whether the report has to say for how long the keys have been unchanged.
    pub(crate) is_validated: bool,
    /// The id of its connection at the sending node.
    pub client: u64,
    /// Which request this is, if it is recorded.
    pub attempt: Attempt,
    /// Where to look for the record, if it is sent again.
    pub again: Again,
    /// The user whose rights apply to what the request runs, of at most 65535 bytes; empty if everything is
    /// allowed.
    pub user: &'h [u8],
    /// The partitions to which the request is restricted, if any. Never set for a transaction.
    pub(crate) cover: Option<PartitionSet>,
}

/// The header of a bundle, up to the user's name.
pub(crate) struct SharedPart {
    bytes: [u8; RequestHeader::LEN + 8],
    len: usize,
}

impl std::ops::Deref for SharedPart {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl<'h> RequestHeader<'h> {
    /// Length of the fixed part. It is followed by [`Again::first_known`], `regions`, `user` and `cover`, as far as they are
    /// present.
    pub(crate) const LEN: usize = 4 + 8 + 1 + 1 + 1 + 8 + 8 + 1 + 1 + 4 + 2;
    /// Length of the part of the header that each request of a bundle has for itself.
    pub(crate) const OWN_LEN: usize = 1 + 8 + 8;
    /// Offset of the client's id.
    const CLIENT_AT: usize = 4 + 8 + 1 + 1 + 1;

    /// How much the answer must report.
    pub(crate) fn detail(&self) -> Detail {
        match (self.flags & REPORTS, self.flags & REPORTS_COMMANDS) {
            (0, _) => Detail::Off,
            (_, 0) => Detail::Figures,
            _ => Detail::Commands,
        }
    }

    /// Appends the header to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.fixed());
        if let Some(version) = self.again.first_known {
            out.extend_from_slice(&version.to_le_bytes());
        }
        if self.regions != 0 {
            out.extend_from_slice(&self.regions.to_le_bytes());
        }
        out.extend_from_slice(self.user);
        if let Some(partitions) = self.cover {
            out.extend_from_slice(&partitions.to_bytes());
        }
    }

    /// Whether the request can be part of a bundle: it is sent for the first time, and is restricted to no partitions.
    #[inline]
    pub(crate) fn fits_bundle(&self) -> bool {
        self.attempt.before == 0 && self.again == Again::default() && self.cover.is_none()
    }

    /// Splits the header of a request that [fits a bundle](RequestHeader::fits_bundle) into the shared part, up to the user's
    /// name, and the request's own part.
    #[inline]
    pub(crate) fn split(&self) -> (SharedPart, [u8; RequestHeader::OWN_LEN]) {
        let shared = RequestHeader {
            flags: self.flags & !FOLLOWS,
            client: 0,
            attempt: Attempt::default(),
            again: Again::default(),
            cover: None,
            ..*self
        };
        let mut own_part = [0; _];
        own_part[0] = (self.flags & FOLLOWS) | if self.attempt.is_followed { IS_FOLLOWED } else { 0 };
        own_part[1..9].copy_from_slice(&self.client.to_le_bytes());
        own_part[9..].copy_from_slice(&self.attempt.request.to_le_bytes());
        let mut bytes = [0; _];
        bytes[..RequestHeader::LEN].copy_from_slice(&shared.fixed());
        bytes[RequestHeader::LEN..].copy_from_slice(&self.regions.to_le_bytes());
        (SharedPart { bytes, len: RequestHeader::LEN + if self.regions == 0 { 0 } else { 8 } }, own_part)
    }

    /// The reverse of [`RequestHeader::split`]: joins this shared header of a bundle with one request's `own_part`.
    #[inline]
    pub fn with_own(&self, own_part: &[u8; RequestHeader::OWN_LEN]) -> RequestHeader<'h> {
        let mut own_part = &own_part[..];
        let flags = own_part.get_u8();
        let client = own_part.get_u64_le();
        let request = own_part.get_u64_le();
        let attempt = Attempt { request, before: 0, is_followed: flags & IS_FOLLOWED != 0 };
        RequestHeader { flags: self.flags | (flags & FOLLOWS), client, attempt, ..*self }
    }

    /// The part that every header has.
    #[inline(always)]
    fn fixed(&self) -> [u8; RequestHeader::LEN] {
        let kind = match (self.kind, self.cover) {
            (Kind::Single, None) => 0,
            (Kind::Transaction, _) => 1,
            (Kind::Memcached, None) => 2,
            (Kind::Single, Some(_)) => 3,
            (Kind::Memcached, Some(_)) => 4,
        };
        let mut fixed = [0; RequestHeader::LEN];
        let mut len = 0;
        let mut put = |bytes: &[u8]| {
            fixed[len..][..bytes.len()].copy_from_slice(bytes);
            len += bytes.len();
        };
        put(&self.db.to_le_bytes());
        put(&self.known.to_le_bytes());
        let kind = kind | if self.again.first_known.is_some() { HAS_FIRST_KNOWN } else { 0 };
        let kind = kind | if self.regions != 0 { HAS_REGIONS } else { 0 };
        let flags = self.flags | if self.attempt.is_followed { IS_FOLLOWED } else { 0 };
        let proto = u8::from(self.proto == Proto::Resp3) | if self.holds { HOLDS } else { 0 };
        let proto = proto | if self.is_validated { IS_VALIDATED } else { 0 };
        put(&[proto | if self.reads_copy { READS_COPY } else { 0 }, kind, flags]);
        put(&self.client.to_le_bytes());
        put(&self.attempt.request.to_le_bytes());
        put(&[self.attempt.before, self.again.partition]);
        put(&self.again.age_ms.to_le_bytes());
        put(&(self.user.len() as u16).to_le_bytes());
        fixed
    }

    /// Splits a forwarded request into its header and the request itself.
    pub fn read(bytes: &'h [u8]) -> Option<(RequestHeader<'h>, &'h [u8])> {
        let (db, bytes) = bytes.split_first_chunk()?;
        let (known, bytes) = bytes.split_first_chunk()?;
        let ([proto, kind, flags], bytes) = bytes.split_first_chunk()?;
        let (client, bytes) = bytes.split_first_chunk()?;
        let (request, bytes) = bytes.split_first_chunk()?;
        let (&[before, partition], bytes) = bytes.split_first_chunk()?;
        let (age_ms, bytes) = bytes.split_first_chunk()?;
        let (len, mut bytes) = bytes.split_first_chunk()?;
        let first_known = if kind & HAS_FIRST_KNOWN == 0 { None } else { Some(bytes.try_get_u64_le().ok()?) };
        let regions = if kind & HAS_REGIONS == 0 { 0 } else { bytes.try_get_u64_le().ok()? };
        let (user, mut bytes) = bytes.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
        let (kind, is_restricted) = match kind & !(HAS_FIRST_KNOWN | HAS_REGIONS) {
            0 => (Kind::Single, false),
            1 => (Kind::Transaction, false),
            2 => (Kind::Memcached, false),
            3 => (Kind::Single, true),
            4 => (Kind::Memcached, true),
            _ => return None,
        };
        let mut cover = None;
        if is_restricted {
            let (partitions, rest) = bytes.split_first_chunk()?;
            bytes = rest;
            cover = Some(PartitionSet::from_bytes(partitions));
        }
        let header = RequestHeader {
            db: u32::from_le_bytes(*db),
            known: u64::from_le_bytes(*known),
            regions,
            proto: if proto & 1 != 0 { Proto::Resp3 } else { Proto::Resp2 },
            kind,
            flags: flags & !IS_FOLLOWED,
            holds: proto & HOLDS != 0,
            reads_copy: proto & READS_COPY != 0,
            is_validated: proto & IS_VALIDATED != 0,
            client: u64::from_le_bytes(*client),
            attempt: Attempt {
                request: u64::from_le_bytes(*request),
                before,
                is_followed: flags & IS_FOLLOWED != 0,
            },
            again: Again { partition, age_ms: u32::from_le_bytes(*age_ms), first_known },
            user,
            cover,
        };
        Some((header, bytes))
    }

    /// Whether a forwarded request has the flag [`ALONE`], without reading the rest.
    pub(crate) fn is_alone(bytes: &[u8]) -> bool {
        bytes.get(Self::CLIENT_AT - 1).is_some_and(|flags| flags & ALONE != 0)
    }

    /// The id of the client that sent a forwarded request, without reading the rest; 0 if the request is too
    /// short.
    pub(crate) fn client_of(bytes: &[u8]) -> u64 {
        let client = bytes.get(Self::CLIENT_AT..).and_then(|bytes| bytes.first_chunk());
        client.map_or(0, |client| u64::from_le_bytes(*client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requests_of_a_bundle_get_their_headers_back() {
        let header = |flags, client, request, is_followed| RequestHeader {
            db: 3,
            known: 1 << 40,
            regions: 1 << 45,
            proto: Proto::Resp3,
            kind: Kind::Single,
            flags: REPORTS | flags,
            holds: true,
            reads_copy: true,
            is_validated: true,
            client,
            attempt: Attempt { request, before: 0, is_followed },
            again: Again::default(),
            user: b"alice",
            cover: None,
        };
        let sent = [header(0, 7, 0, false), header(FOLLOWS, u64::MAX, 1 << 50, true)];
        let head = [&sent[0].split().0[..], b"alice"].concat();
        for header in sent {
            assert!(header.fits_bundle() && head.starts_with(&header.split().0));
            assert_eq!(RequestHeader::read(&head).unwrap().0.with_own(&header.split().1), header);
        }
    }

    #[test]
    fn a_header_is_read_as_it_was_written() {
        let kinds = [
            (Kind::Single, None),
            (Kind::Single, Some(PartitionSet::ALL)),
            (Kind::Transaction, None),
            (Kind::Memcached, None),
            (Kind::Memcached, Some(PartitionSet::default())),
        ];
        for (kind, cover) in kinds {
            for (proto, user) in [(Proto::Resp2, &b""[..]), (Proto::Resp3, b"alice")] {
                let flags = TRACKS | FOLLOWS;
                let db = 3;
                let known = 1 << 40;
                let client = u64::MAX - 1;
                let attempt = Attempt { request: 1 << 50, before: 2, is_followed: user.is_empty() };
                let again = Again { partition: 7, age_ms: 70_000, first_known: cover.map(|_| 1 << 33) };
                let regions = cover.map_or(0, |_| 1 << 45);
                let header = RequestHeader {
                    db,
                    known,
                    regions,
                    proto,
                    kind,
                    flags,
                    holds: kind == Kind::Transaction,
                    reads_copy: kind == Kind::Single,
                    is_validated: kind == Kind::Memcached,
                    client,
                    attempt,
                    again,
                    user,
                    cover,
                };
                let mut bytes = Vec::new();
                header.write(&mut bytes);
                let len = bytes.len();
                assert_eq!(
                    len,
                    RequestHeader::LEN + user.len() + cover.map_or(0, |set| 16 + set.to_bytes().len())
                );
                bytes.extend_from_slice(b"PING\r\n");
                assert_eq!(RequestHeader::read(&bytes), Some((header, &b"PING\r\n"[..])));
                assert_eq!(RequestHeader::client_of(&bytes), client);
                assert_eq!(RequestHeader::read(&bytes[..len - 1]), None);
            }
        }
    }
}
