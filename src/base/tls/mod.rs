//! The types of rustls that connections hold. `absent.rs` replaces them without the feature `tls`; `server/tls.rs` sets them up.

pub use rustls::ServerConfig;
pub use rustls::pki_types::ServerName;
pub use tokio_rustls::server::TlsStream as ServerStream;
pub use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
