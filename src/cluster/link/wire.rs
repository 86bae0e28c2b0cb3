//! The transport of a link: a plain connection, or one encrypted by TLS.

use shoal_base::os;
use shoal_base::tls::{ServerName, TlsAcceptor, TlsConnector, TlsStream};
use socket2::SockRef;
use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::TcpStream;

/// The first byte of a TLS handshake.
pub(super) const TLS_HANDSHAKE: u8 = 0x16;

/// The TLS configuration for links: the node's certificate, and the authorities it trusts.
#[derive(Clone)]
pub struct Tls {
    /// For links that other nodes open.
    pub acceptor: TlsAcceptor,
    /// For links that this node opens. It must not check the name in a certificate: nodes prove their
    /// identity in the link's own handshake.
    pub connector: TlsConnector,
}

/// A connection between nodes.
pub enum Wire {
    /// An unencrypted connection.
    Plain(TcpStream),
    /// A connection encrypted by TLS.
    Tls(Box<TlsStream<TcpStream>>),
    /// A simulated connection.
    Memory(DuplexStream),
}

impl Wire {
    /// Sets up the connecting side; encrypts if there is `tls`.
    pub async fn connect(stream: TcpStream, tls: Option<&Tls>) -> io::Result<Wire> {
        let Some(tls) = tls else { return Ok(Wire::Plain(stream)) };
        let nobody = ServerName::from(std::net::IpAddr::from(Ipv4Addr::UNSPECIFIED));
        Ok(Wire::Tls(Box::new(tls.connector.connect(nobody, stream).await?.into())))
    }

    /// Sets up the listening side; encrypts if there is `tls`.
    pub(crate) async fn accept(stream: TcpStream, tls: Option<&Tls>) -> io::Result<Wire> {
        let Some(tls) = tls else { return Ok(Wire::Plain(stream)) };
        Ok(Wire::Tls(Box::new(tls.acceptor.accept(stream).await?.into())))
    }

    /// For how long the peer's machine has confirmed nothing, although it was sent something; zero if nothing is
    /// unconfirmed. A machine confirms what it receives even if the process that should read it is stopped.
    pub(crate) fn unconfirmed_for(&self) -> Duration {
        self.socket().map_or(Duration::ZERO, os::unconfirmed_for)
    }

    /// The shortest recent round trip.
    pub(super) fn round_trip(&self) -> Duration {
        self.socket().map_or(Duration::ZERO, os::round_trip)
    }

    /// Has the present thread's runtime watch the socket, in place of the one that has opened or accepted it.
    pub fn adopt(&mut self) -> io::Result<()> {
        let stream = match self {
            Wire::Plain(stream) => stream,
            Wire::Tls(stream) => stream.get_mut().0,
            Wire::Memory(_) => return Ok(()),
        };
        *stream = TcpStream::from_std(SockRef::from(&*stream).try_clone()?.into())?;
        Ok(())
    }

    fn socket(&self) -> Option<&TcpStream> {
        match self {
            Wire::Plain(stream) => Some(stream),
            Wire::Tls(stream) => Some(stream.get_ref().0),
            Wire::Memory(_) => None,
        }
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Wire::Plain(stream) => Pin::new(stream).poll_read(task, buf),
            Wire::Tls(stream) => Pin::new(stream).poll_read(task, buf),
            Wire::Memory(stream) => Pin::new(stream).poll_read(task, buf),
        }
    }
}

impl AsyncWrite for Wire {
    fn poll_write(self: Pin<&mut Self>, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Wire::Plain(stream) => Pin::new(stream).poll_write(task, bytes),
            Wire::Tls(stream) => Pin::new(stream).poll_write(task, bytes),
            Wire::Memory(stream) => Pin::new(stream).poll_write(task, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        runs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Wire::Plain(stream) => Pin::new(stream).poll_write_vectored(task, runs),
            Wire::Tls(stream) => Pin::new(stream).poll_write_vectored(task, runs),
            Wire::Memory(stream) => Pin::new(stream).poll_write_vectored(task, runs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Wire::Plain(stream) => Pin::new(stream).poll_flush(task),
            Wire::Tls(stream) => Pin::new(stream).poll_flush(task),
            Wire::Memory(stream) => Pin::new(stream).poll_flush(task),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Wire::Plain(stream) => Pin::new(stream).poll_shutdown(task),
            Wire::Tls(stream) => Pin::new(stream).poll_shutdown(task),
            Wire::Memory(stream) => Pin::new(stream).poll_shutdown(task),
        }
    }
}
