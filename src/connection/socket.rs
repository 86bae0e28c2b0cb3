//! A connected socket of any kind.

use super::pipe::Pipe;
use crate::os::{self, AsyncLocalStream};
use crate::tls::ServerStream;
use shoal_protocol::resp::Output;
use socket2::SockRef;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Slices handed to one `writev`.
const SLICES: usize = 64;

/// A client's socket.
pub enum Stream {
    /// Over TCP.
    Tcp(TcpStream),
    /// Over a Unix socket.
    Unix(AsyncLocalStream),
    /// Over TCP, encrypted.
    Tls(Box<Encrypted>),
    /// In memory, from the program that embeds the node.
    Pipe(Pipe),
}

impl Stream {
    /// Reads available bytes into `buf`.
    #[inline]
    pub fn poll_read(&mut self, task: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tcp(stream) => Pin::new(stream).poll_read(task, buf),
            Stream::Unix(stream) => Pin::new(stream).poll_read(task, buf),
            Stream::Tls(encrypted) => Pin::new(&mut encrypted.stream).poll_read(task, buf),
            Stream::Pipe(pipe) => pipe.poll_read(task, buf),
        }
    }

    /// Appends available bytes to `bytes`, as far as it has spare capacity.
    pub fn poll_append(&mut self, task: &mut Context<'_>, bytes: &mut Vec<u8>) -> Poll<io::Result<()>> {
        let start = bytes.len();
        let mut buf = ReadBuf::uninit(bytes.spare_capacity_mut());
        ready!(self.poll_read(task, &mut buf))?;
        let len = buf.filled().len();
        // SAFETY: the read initialised the `len` bytes that follow the first `start`.
        unsafe { bytes.set_len(start + len) };
        Poll::Ready(Ok(()))
    }

    /// Ready when there may be bytes to read.
    #[inline]
    pub fn poll_read_ready(&self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tcp(stream) => stream.poll_read_ready(task),
            Stream::Unix(stream) => stream.poll_read_ready(task),
            Stream::Tls(encrypted) if encrypted.has_read() => Poll::Ready(Ok(())),
            Stream::Tls(encrypted) => encrypted.socket().poll_read_ready(task),
            Stream::Pipe(pipe) => pipe.poll_read_ready(task),
        }
    }

    /// Ready with true if the input of a TCP client seems to have ended, and with false if there is more. This reads nothing.
    pub(super) fn poll_end(&self, task: &mut Context<'_>) -> Poll<bool> {
        /// The most that TLS takes to say that it closes.
        const CLOSE_NOTIFY_BYTES: usize = 31;
        let (socket, most) = match self {
            Stream::Tcp(stream) => (stream, 0),
            Stream::Tls(encrypted) if !encrypted.has_read() => (encrypted.socket(), CLOSE_NOTIFY_BYTES),
            _ => return Poll::Ready(false),
        };
        socket
            .poll_peek(task, &mut ReadBuf::new(&mut [0; CLOSE_NOTIFY_BYTES + 1]))
            .map(|peeked| peeked.unwrap_or(0) <= most)
    }

    /// Whether input has arrived that has not been read. This asks the kernel, as the runtime may not know yet.
    pub(super) fn has_unread(&self) -> bool {
        match self {
            Stream::Tls(encrypted) if encrypted.has_read() => true,
            Stream::Pipe(pipe) => pipe.unread() > 0,
            _ => self
                .socket()
                .is_some_and(|socket| matches!(socket.peek(&mut [MaybeUninit::uninit()]), Ok(1..))),
        }
    }

    /// The most input that can be unread now, in bytes.
    pub(super) fn max_unread(&self) -> usize {
        match self {
            Stream::Pipe(pipe) => pipe.unread(),
            _ => self.socket().and_then(|socket| socket.recv_buffer_size().ok()).unwrap_or(0),
        }
    }

    fn socket(&self) -> Option<SockRef<'_>> {
        match self {
            Stream::Tcp(stream) => Some(stream.into()),
            Stream::Unix(stream) => Some(stream.into()),
            Stream::Tls(encrypted) => Some(encrypted.socket().into()),
            Stream::Pipe(_) => None,
        }
    }

    /// Ready when the socket is writable.
    pub fn poll_write_ready(&self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tcp(stream) => stream.poll_write_ready(task),
            Stream::Unix(stream) => stream.poll_write_ready(task),
            Stream::Tls(encrypted) => encrypted.socket().poll_write_ready(task),
            Stream::Pipe(pipe) => pipe.poll_write_ready(task),
        }
    }

    /// Waits until the socket is writable.
    pub async fn writable(&self) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => stream.writable().await,
            Stream::Unix(stream) => stream.writable().await,
            Stream::Tls(encrypted) => encrypted.socket().writable().await,
            Stream::Pipe(pipe) => std::future::poll_fn(|task| pipe.poll_write_ready(task)).await,
        }
    }

    /// Writes what the socket takes of `output` at once. Nearly all replies are one piece, for which a plain
    /// `send` costs the kernel less.
    #[inline]
    pub fn try_write_output(&mut self, output: &Output) -> io::Result<usize> {
        match output.contiguous() {
            Some(bytes) => self.try_write(bytes),
            None => self.try_write_pieces(output),
        }
    }

    #[cold]
    fn try_write_pieces(&mut self, output: &Output) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); SLICES];
        let count = output.io_slices(&mut slices);
        self.try_write_vectored(&slices[..count])
    }

    /// Writes what the socket takes at once.
    #[inline]
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.try_write(bytes),
            Stream::Unix(stream) => stream.try_write(bytes),
            Stream::Tls(encrypted) => encrypted.try_write(&[IoSlice::new(bytes)]),
            Stream::Pipe(pipe) => pipe.try_write(&[IoSlice::new(bytes)]),
        }
    }

    /// Writes what the socket takes at once of several slices.
    fn try_write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.try_write_vectored(slices),
            Stream::Unix(stream) => stream.try_write_vectored(slices),
            Stream::Tls(encrypted) => encrypted.try_write(slices),
            Stream::Pipe(pipe) => pipe.try_write(slices),
        }
    }

    /// Tells the client that nothing more will be written.
    pub fn poll_shutdown(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tcp(stream) => Pin::new(stream).poll_shutdown(task),
            Stream::Unix(stream) => Pin::new(stream).poll_shutdown(task),
            Stream::Tls(encrypted) => Pin::new(&mut encrypted.stream).poll_shutdown(task),
            Stream::Pipe(_) => Poll::Ready(Err(io::ErrorKind::Unsupported.into())),
        }
    }

    /// Sends a client that is turned away the reason, if the socket takes it. `try_write` would not always: tokio
    /// does not know yet whether a new socket is writable.
    pub fn turn_away(&mut self, reason: &[u8]) {
        let _ = match self {
            Stream::Tcp(stream) => SockRef::from(&*stream).send(reason),
            Stream::Unix(stream) => SockRef::from(&*stream).send(reason),
            Stream::Tls(encrypted) => encrypted.try_write(&[IoSlice::new(reason)]),
            Stream::Pipe(pipe) => pipe.try_write(&[IoSlice::new(reason)]),
        };
    }

    /// Has the present thread's runtime watch it. It keeps its descriptor, which other threads know, unless this fails.
    pub(super) fn adopt(&mut self) -> io::Result<()> {
        // TLS only lends its socket, so a duplicate stands in for a moment.
        let socket = match self {
            Stream::Tcp(stream) => stream,
            Stream::Tls(encrypted) => encrypted.stream.get_mut().0,
            Stream::Unix(stream) => {
                let duplicate = AsyncLocalStream::from_std(SockRef::from(&*stream).try_clone()?.into())?;
                *stream = AsyncLocalStream::from_std(std::mem::replace(stream, duplicate).into_std()?)?;
                return Ok(());
            }
            Stream::Pipe(_) => return Ok(()),
        };
        let duplicate = TcpStream::from_std(SockRef::from(&*socket).try_clone()?.into())?;
        *socket = TcpStream::from_std(std::mem::replace(socket, duplicate).into_std()?)?;
        Ok(())
    }

    /// Its file descriptor; negative if it has none.
    pub fn fd(&self) -> i32 {
        match self {
            Stream::Tcp(stream) => os::descriptor(stream),
            Stream::Unix(stream) => os::descriptor(stream),
            Stream::Tls(encrypted) => os::descriptor(encrypted.socket()),
            Stream::Pipe(_) => -1,
        }
    }
}

/// A client's TLS connection.
///
/// Invariant: bytes count as written once the kernel has taken all of their ciphertext, so, as with any other
/// socket, a connection with nothing left to write has sent everything.
pub struct Encrypted {
    stream: ServerStream<TcpStream>,
    /// How many bytes at the front of the next write are already encrypted.
    encrypted: usize,
}

impl Encrypted {
    /// Wraps a connection whose handshake is done.
    pub fn new(stream: ServerStream<TcpStream>) -> Encrypted {
        Encrypted { stream, encrypted: 0 }
    }

    fn socket(&self) -> &TcpStream {
        self.stream.get_ref().0
    }

    /// Whether the TLS session has taken bytes, or their end, from the socket and not handed them on yet.
    fn has_read(&self) -> bool {
        !self.stream.get_ref().1.wants_read()
    }

    /// Writes what the socket takes at once, up to what the TLS session buffers. If the socket takes no more,
    /// the caller must come back with the same bytes.
    fn try_write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        // The caller waits for the socket with `poll_write_ready`.
        match self.poll_write(&mut Context::from_waker(Waker::noop()), slices) {
            Poll::Ready(written) => written,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn poll_write(&mut self, task: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if self.encrypted == 0 {
            self.encrypted = ready!(Pin::new(&mut self.stream).poll_write_vectored(task, slices))?;
        }
        ready!(Pin::new(&mut self.stream).poll_flush(task))?;
        // A connection that is about to close may have less to write than before.
        let given = slices.iter().map(|slice| slice.len()).sum();
        Poll::Ready(Ok(std::mem::take(&mut self.encrypted).min(given)))
    }
}

/// Tells the client that this node has closed the connection, so that it is not taken for cut off by an
/// attacker.
impl Drop for Encrypted {
    fn drop(&mut self) {
        let _ = Pin::new(&mut self.stream).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }
}
