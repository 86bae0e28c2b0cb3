//! The types of TLS connections without the feature `tls`. No setup or stream has a value, so the code that holds one needs
//! no `cfg`, and cannot fall back to plain text.

use crate::config::optional::NO_TLS;
use std::convert::Infallible;
use std::future::Ready;
use std::io;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub type ServerConfig = Never;
pub type TlsAcceptor = Never;
pub type TlsConnector = Never;
pub type ServerStream<S> = TlsStream<S, true>;

/// A setup or a session.
#[derive(Clone)]
pub struct Never(Infallible);

impl Never {
    pub fn accept<S>(&self, _: S) -> Ready<io::Result<TlsStream<S, true>>> {
        match self.0 {}
    }

    pub fn connect<S>(&self, _: ServerName, _: S) -> Ready<io::Result<TlsStream<S, true>>> {
        match self.0 {}
    }

    pub fn wants_read(&self) -> bool {
        match self.0 {}
    }
}

impl From<Arc<Never>> for Never {
    fn from(config: Arc<Never>) -> Never {
        match config.0 {}
    }
}

pub struct ServerName;

impl From<IpAddr> for ServerName {
    fn from(_: IpAddr) -> ServerName {
        ServerName
    }
}

impl TryFrom<String> for ServerName {
    type Error = &'static str;

    fn try_from(_: String) -> Result<ServerName, &'static str> {
        Err(NO_TLS)
    }
}

/// A stream. As in rustls, that of one side converts to a type for both sides.
pub struct TlsStream<S, const OF_ONE_SIDE: bool = false>(Infallible, PhantomData<S>);

impl<S> From<TlsStream<S, true>> for TlsStream<S> {
    fn from(stream: TlsStream<S, true>) -> Self {
        match stream.0 {}
    }
}

impl<S, const OF_ONE_SIDE: bool> TlsStream<S, OF_ONE_SIDE> {
    pub fn get_ref(&self) -> (&S, &Never) {
        match self.0 {}
    }

    pub fn get_mut(&mut self) -> (&mut S, &mut Never) {
        match self.0 {}
    }
}

impl<S, const OF_ONE_SIDE: bool> AsyncRead for TlsStream<S, OF_ONE_SIDE> {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.0 {}
    }
}

impl<S, const OF_ONE_SIDE: bool> AsyncWrite for TlsStream<S, OF_ONE_SIDE> {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        match self.0 {}
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.0 {}
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.0 {}
    }
}
