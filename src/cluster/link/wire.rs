//! The transport of a link: a plain connection, or one encrypted by TLS.

use crate::tls::{ServerName, TlsAcceptor, TlsConnector, TlsStream};
use std::io;
use std::mem;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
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
}

impl Wire {
    /// Sets up the connecting side; encrypts if there is `tls`.
    pub async fn connect(stream: TcpStream, tls: Option<&Tls>) -> io::Result<Wire> {
        let Some(tls) = tls else { return Ok(Wire::Plain(stream)) };
        let nobody = ServerName::from(std::net::IpAddr::from(Ipv4Addr::UNSPECIFIED));
        Ok(Wire::Tls(Box::new(tls.connector.connect(nobody, stream).await?.into())))
    }

    /// Sets up the listening side; encrypts if there is `tls`.
    pub async fn accept(stream: TcpStream, tls: Option<&Tls>) -> io::Result<Wire> {
        let Some(tls) = tls else { return Ok(Wire::Plain(stream)) };
        Ok(Wire::Tls(Box::new(tls.acceptor.accept(stream).await?.into())))
    }

    /// For how long the peer's machine has confirmed nothing, although it was sent something; zero if nothing is
    /// unconfirmed. A machine confirms what it receives even if the process that should read it is stopped.
    pub fn unconfirmed_for(&self) -> Duration {
        let info = self.info();
        // While this machine has no way to the peer, data stay here although the peer has room for them. If it has no
        // room, probes ask whether that is still so.
        let is_held_back = info.tcpi_notsent_bytes > 0 && info.tcpi_snd_wnd >= info.tcpi_snd_mss;
        let is_unconfirmed = info.tcpi_unacked > 0 || is_held_back || info.tcpi_probes > 1;
        Duration::from_millis(if is_unconfirmed { info.tcpi_last_ack_recv.into() } else { 0 })
    }

    /// The shortest recent round trip.
    pub(super) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.info().tcpi_min_rtt.into())
    }

    /// Has the present thread's runtime watch the socket, in place of the one that has opened or accepted it.
    pub(crate) fn adopt(&mut self) -> io::Result<()> {
        let stream = match self {
            Wire::Plain(stream) => stream,
            Wire::Tls(stream) => stream.get_mut().0,
        };
        *stream = TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// What the kernel knows of the connection; zeros where it does not tell.
    fn info(&self) -> libc::tcp_info {
        let stream = match self {
            Wire::Plain(stream) => stream,
            Wire::Tls(stream) => stream.get_ref().0,
        };
        // SAFETY: zeros are valid for this structure of integers.
        let mut info: libc::tcp_info = unsafe { mem::zeroed() };
        let mut length = mem::size_of_val(&info) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes to `info`.
        unsafe {
            libc::getsockopt(
                stream.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            )
        };
        info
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
        }
    }
}

impl AsyncWrite for Wire {
    fn poll_write(self: Pin<&mut Self>, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Wire::Plain(stream) => Pin::new(stream).poll_write(task, bytes),
            Wire::Tls(stream) => Pin::new(stream).poll_write(task, bytes),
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
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Wire::Plain(stream) => Pin::new(stream).poll_flush(task),
            Wire::Tls(stream) => Pin::new(stream).poll_flush(task),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Wire::Plain(stream) => Pin::new(stream).poll_shutdown(task),
            Wire::Tls(stream) => Pin::new(stream).poll_shutdown(task),
        }
    }
}
