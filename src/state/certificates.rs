//! What INFO tells of the certificates in use. `server/tls.rs` reads them.

use parking_lot::{Mutex, RwLock};

/// The certificates of a node.
#[derive(Default)]
pub(crate) struct Certificates {
    pub(crate) in_use: RwLock<InUse>,
    /// A digest of the directives and files that they were read from. Whoever replaces them holds this lock from before
    /// it reads, so that an older setup never replaces a newer one.
    pub(crate) source: Mutex<[u8; 32]>,
}

#[derive(Clone, Default)]
pub(crate) struct InUse {
    pub(crate) server: Option<Summary>,
    /// That of `tls-client-cert-file`.
    pub(crate) client: Option<Summary>,
    /// Of the certificates that follow those two in their files, the one that expires first.
    pub(crate) intermediate: Option<Summary>,
    /// The authority that expires first.
    pub(crate) authority: Option<Summary>,
}

#[derive(Clone)]
pub(crate) struct Summary {
    /// In hexadecimal, as OpenSSL prints it.
    pub(crate) serial: String,
    /// When it is valid, as Unix time in seconds.
    pub(crate) validity: std::ops::RangeInclusive<i64>,
}
