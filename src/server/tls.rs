//! Sets up TLS from the `tls-` directives and the files they name.
//!
//! Everything is read and checked before any of it is used, so a bad file changes nothing. Existing
//! connections keep their setup.

mod ciphers;
mod names;
mod private_key;
pub(crate) mod reload;
mod summary;
mod tickets;
mod verify;

pub(crate) use names::user_names;

use super::listeners::Listeners;
use crate::cluster::link;
use crate::config::table::Id;
use crate::config::{Config, ConfigChange, id, read_text, to_bytes};
use crate::error::Error;
use crate::state::certificates::InUse;
use crate::state::cluster::protection::requires_certificates;
use crate::state::{State, unix_ms};
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{NoServerSessionStorage, ResolvesServerCertUsingSni, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, InconsistentKeys, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion, version,
};
use std::path::Path;
use std::sync::Arc;
use verify::{Authorities, ClientVerifier, NodeVerifier};

/// The TLS setup, as far as TLS is configured.
#[derive(Default)]
pub(crate) struct Tls {
    /// For clients.
    pub(crate) clients: Option<Arc<ServerConfig>>,
    /// For links between nodes.
    pub(crate) links: Option<link::Tls>,
    /// The same whenever the files allow it, whatever `tls-cluster` says.
    optional_links: Option<link::Tls>,
    in_use: InUse,
    /// See [`reload::digest`].
    source: [u8; 32],
}

impl Tls {
    /// A line about each certificate that is not valid now.
    pub(crate) fn warnings(&self) -> Vec<String> {
        summary::warnings(&self.in_use, unix_ms() / 1000)
    }

    /// Has new connections use this setup. `source` is that of the node's certificates.
    pub(crate) fn install(self, state: &State, listeners: &Listeners, source: &mut [u8; 32]) {
        *listeners.tls.write() = self.clients;
        *state.cluster.protection.optional_tls.write() = self.optional_links;
        state.cluster.encrypt(self.links);
        *state.certificates.in_use.write() = self.in_use;
        *source = self.source;
    }
}

/// The directives that affect TLS.
const DIRECTIVES: [Id; 19] = [
    id::TLS_PORT,
    id::MEMCACHED_TLS_PORT,
    id::TLS_CLUSTER,
    id::TLS_REPLICATION,
    id::TLS_CERT_FILE,
    id::TLS_KEY_FILE,
    id::TLS_KEY_FILE_PASS,
    id::TLS_CLIENT_CERT_FILE,
    id::TLS_CLIENT_KEY_FILE,
    id::TLS_CLIENT_KEY_FILE_PASS,
    id::TLS_CA_CERT_FILE,
    id::TLS_CA_CERT_DIR,
    id::TLS_AUTH_CLIENTS,
    id::TLS_PROTOCOLS,
    id::TLS_CIPHERS,
    id::TLS_CIPHERSUITES,
    id::TLS_PREFER_SERVER_CIPHERS,
    id::TLS_SESSION_CACHING,
    id::TLS_SESSION_CACHE_TIMEOUT,
];

/// The first directive in `change` that requires a new TLS setup, if any.
pub(crate) fn touched(change: &ConfigChange) -> Option<Id> {
    // `port` decides what `tls-cluster auto` means.
    DIRECTIVES.into_iter().chain([id::PORT]).find(|directive| change.touches(*directive))
}

/// Loads the files that `config` names.
pub fn load(config: &Config) -> Result<Tls, Error> {
    let source = reload::digest(config);
    if config.flag(id::TLS_REPLICATION) {
        // The import reads the files when it connects, but a wrong list of ciphers is refused now.
        provider(config)?;
    }
    let clients = has_port(config).then(|| for_clients(config)).transpose()?;
    let links =
        (requires_certificates(config) || serves_only_tls(config)).then(|| for_links(config)).transpose()?;
    // Nobody has asked for these, so it is no error if the files do not suffice.
    let optional_links = links.clone().or_else(|| for_links(config).ok());
    Ok(Tls { clients, links, optional_links, in_use: in_use(config), source })
}

/// Updates what INFO tells of a node that has certificates only for connections to other servers.
pub(crate) fn note_outgoing(state: &State) {
    if !has_port(&state.config) && !requires_certificates(&state.config) {
        *state.certificates.in_use.write() = in_use(&state.config);
    }
}

fn in_use(config: &Config) -> InUse {
    if is_used(config) { summary::of_files(config) } else { InUse::default() }
}

fn has_port(config: &Config) -> bool {
    [id::TLS_PORT, id::MEMCACHED_TLS_PORT].into_iter().any(|port| config.int(port) != 0)
}

/// Whether any connection is to be encrypted.
fn is_used(config: &Config) -> bool {
    has_port(config)
        || requires_certificates(config)
        || config.flag(id::TLS_REPLICATION)
        || config.upstreams().is_ok_and(|all| all.iter().flatten().any(|settings| settings.is_tls))
}

/// Whether a member wants TLS for its links although `tls-cluster` leaves that open. A gateway follows its members instead.
fn serves_only_tls(config: &Config) -> bool {
    config.choice(id::TLS_CLUSTER) == "auto"
        && !config.flag(id::GATEWAY)
        && config.int(id::PORT) == 0
        && has_port(config)
}

fn names_authorities(config: &Config) -> bool {
    [id::TLS_CA_CERT_FILE, id::TLS_CA_CERT_DIR].into_iter().any(|id| config.path(id).is_some())
}

fn for_clients(config: &Config) -> Result<Arc<ServerConfig>, Error> {
    let provider = Arc::new(provider(config)?);
    let key = key(config, id::TLS_CERT_FILE, id::TLS_KEY_FILE, &provider)?;
    server(config, &provider, Some(key), config.choice(id::TLS_AUTH_CLIENTS))
}

/// The setup for links. Unless they require certificates, it makes do with the files that the node has for its clients: the
/// handshake of links tells who a peer is, and a gateway may have no files at all.
fn for_links(config: &Config) -> Result<link::Tls, Error> {
    let (provider, is_strict) = (Arc::new(provider(config)?), requires_certificates(config));
    let needs_key = is_strict || !config.flag(id::GATEWAY) || config.path(id::TLS_CERT_FILE).is_some();
    let key = needs_key.then(|| key(config, id::TLS_CERT_FILE, id::TLS_KEY_FILE, &provider)).transpose()?;
    let algorithms = provider.signature_verification_algorithms;
    // Authorities that have not signed this node's own certificate are meant for its clients only.
    let are_for_nodes = |authorities: &Authorities| {
        let own = key.as_ref().and_then(|key| key.cert.split_first());
        is_strict
            || own.is_none_or(|(own, between)| {
                authorities.check_server(own, between, UnixTime::now(), algorithms).is_ok()
            })
    };
    let authorities = (is_strict || names_authorities(config)).then(|| authorities(config)).transpose()?;
    let signed = NodeVerifier { authorities: authorities.filter(are_for_nodes).map(Arc::new), algorithms };
    let builder =
        ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&versions(config)?);
    let builder = builder.map_err(|error| bad(id::TLS_PROTOCOLS, error))?.dangerous();
    let builder = builder.with_custom_certificate_verifier(Arc::new(signed));
    let own = match config.path(id::TLS_CLIENT_CERT_FILE) {
        Some(_) => Some(self::key(config, id::TLS_CLIENT_CERT_FILE, id::TLS_CLIENT_KEY_FILE, &provider)?),
        None => key.clone(),
    };
    let mut client = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    client.resumption = Resumption::disabled();
    let acceptor = server(config, &provider, key, if is_strict { "yes" } else { "no" })?.into();
    Ok(link::Tls { acceptor, connector: Arc::new(client).into() })
}

/// The setup of a listening side, which refuses all if it has no `key`. `auth_clients` is a word of `tls-auth-clients`.
fn server(
    config: &Config,
    provider: &Arc<CryptoProvider>,
    key: Option<CertifiedKey>,
    auth_clients: &str,
) -> Result<Arc<ServerConfig>, Error> {
    let builder =
        ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&versions(config)?);
    let builder = builder.map_err(|error| bad(id::TLS_PROTOCOLS, error))?;
    let builder = if auth_clients == "no" {
        builder.with_no_client_auth()
    } else {
        let authorities = Arc::new(authorities(config)?);
        let signed = WebPkiClientVerifier::builder_with_provider(
            Arc::new(authorities.roots.clone()),
            provider.clone(),
        );
        let signed = if auth_clients == "optional" { signed.allow_unauthenticated() } else { signed };
        let signed = signed.build().map_err(|error| bad(id::TLS_CA_CERT_FILE, error))?;
        builder.with_client_cert_verifier(Arc::new(ClientVerifier { authorities, signed }))
    };
    let mut server = match key {
        Some(key) => builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new())),
    };
    server.ignore_client_order = config.flag(id::TLS_PREFER_SERVER_CIPHERS);
    // The server stores no sessions: clients keep them, encrypted.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    if config.flag(id::TLS_SESSION_CACHING) {
        server.ticketer = tickets::with_timeout(config.int(id::TLS_SESSION_CACHE_TIMEOUT) as u32)
            .map_err(|error| bad(id::TLS_SESSION_CACHING, error))?;
    } else {
        server.send_tls13_tickets = 0;
    }
    Ok(Arc::new(server))
}

/// The setup for connections to other servers. If `config` names authorities, any certificate that they have signed is
/// accepted, as in Redis. Otherwise it must be for the server's name, and of an authority that the system trusts.
pub(crate) fn connector(config: &Config) -> Result<tokio_rustls::TlsConnector, Error> {
    let provider = Arc::new(provider(config)?);
    let builder =
        ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&versions(config)?);
    let builder = builder.map_err(|error| bad(id::TLS_PROTOCOLS, error))?;
    let builder = if names_authorities(config) {
        let algorithms = provider.signature_verification_algorithms;
        let signed = NodeVerifier { authorities: Some(Arc::new(authorities(config)?)), algorithms };
        builder.dangerous().with_custom_certificate_verifier(Arc::new(signed))
    } else {
        builder.with_root_certificates(system_authorities()?)
    };
    let own = [(id::TLS_CLIENT_CERT_FILE, id::TLS_CLIENT_KEY_FILE), (id::TLS_CERT_FILE, id::TLS_KEY_FILE)];
    let client = match own.into_iter().find(|(cert, _)| config.path(*cert).is_some()) {
        Some((cert, private)) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key(
            config, cert, private, &provider,
        )?))),
        None => builder.with_no_client_auth(),
    };
    Ok(Arc::new(client).into())
}

/// The [`connector`], if the servers of any database need one.
pub(crate) fn for_upstreams(config: &Config) -> Result<Option<tokio_rustls::TlsConnector>, Error> {
    let upstreams = config.upstreams().map_err(Error::Conflict)?;
    upstreams.iter().flatten().any(|settings| settings.is_tls).then(|| connector(config)).transpose()
}

/// The authorities that the system trusts, from where Linux distributions keep them.
fn system_authorities() -> Result<rustls::RootCertStore, Error> {
    let usual =
        ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];
    let mut paths = std::env::var_os("SSL_CERT_FILE").into_iter().chain(usual.map(Into::into));
    let bytes = paths.find_map(|path| std::fs::read(path).ok());
    let bytes = bytes
        .ok_or_else(|| bad(id::TLS_CA_CERT_FILE, "this is not set, and the system has no authorities"))?;
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&bytes).flatten());
    Ok(roots)
}

fn bad(directive: Id, reason: impl ToString) -> Error {
    Error::Tls { directive: directive.name().into(), reason: reason.to_string() }
}

/// The error for an unusable file that `directive` names.
fn bad_file(directive: Id, path: &Path, reason: impl std::fmt::Display) -> Error {
    bad(directive, format!("{}: {reason}", path.display()))
}

/// Reads the file that `directive` names; also returns its path.
fn read(config: &Config, directive: Id) -> Result<(std::path::PathBuf, Vec<u8>), Error> {
    let path = config.path(directive).ok_or_else(|| bad(directive, "TLS is wanted, and this is not set"))?;
    if config.text(directive).contains("-----BEGIN") {
        return Err(bad(directive, "this takes the name of a file, not its contents"));
    }
    let bytes = read_text(&path).map_err(|error| bad_file(directive, &path, error))?;
    Ok((path, bytes))
}

/// The certificates, at least one, in the file at `path` that `directive` names.
fn certificates(directive: Id, path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    // The file may hold the key, too, and the library fails at the headers of an encrypted one.
    let is_header = |line: &&[u8]| line.starts_with(b"Proc-Type:") || line.starts_with(b"DEK-Info:");
    let lines: Vec<_> =
        bytes.split_inclusive(|byte| *byte == b'\n').filter(|line| !is_header(line)).collect();
    match CertificateDer::pem_slice_iter(&lines.concat()).collect::<Result<Vec<_>, _>>() {
        Ok(all) if all.is_empty() => Err(bad_file(directive, path, "there is no certificate (PEM) in it")),
        Ok(all) => Ok(all),
        // The library's error quotes the line, which may be a key.
        Err(_) => Err(bad_file(
            directive,
            path,
            "it is not valid PEM: a line is damaged, or an END line is missing",
        )),
    }
}

/// Reads a certificate chain and its private key.
fn key(config: &Config, cert: Id, key: Id, provider: &CryptoProvider) -> Result<CertifiedKey, Error> {
    let (path, bytes) = read(config, cert)?;
    let chain = certificates(cert, &path, &bytes)?;
    let (key_path, bytes) = read(config, key)?;
    let passphrase =
        if key == id::TLS_KEY_FILE { id::TLS_KEY_FILE_PASS } else { id::TLS_CLIENT_KEY_FILE_PASS };
    let private = private_key::parse(&bytes, &to_bytes(&config.text(passphrase)))
        .map_err(|why| bad_file(key, &key_path, why))?;
    let private = provider.key_provider.load_private_key(private);
    let own = CertifiedKey::new(chain, private.map_err(|error| bad_file(key, &key_path, error))?);
    match own.keys_match() {
        Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(own),
        Err(rustls::Error::InconsistentKeys(_)) => Err(bad_file(
            key,
            &key_path,
            format!("it is not the key of the certificate in {}", path.display()),
        )),
        Err(error) if error.to_string().contains("UnsupportedCertVersion") => Err(bad_file(
            cert,
            &path,
            "the certificate is of X.509 version 1, and 3 is needed: 'openssl x509 -req' makes that with -extfile",
        )),
        Err(error) => Err(bad_file(cert, &path, error)),
    }
}

/// Reads the trusted authorities.
fn authorities(config: &Config) -> Result<Authorities, Error> {
    let mut authorities = Authorities::none();
    if config.path(id::TLS_CA_CERT_FILE).is_some() {
        let (path, bytes) = read(config, id::TLS_CA_CERT_FILE)?;
        for certificate in certificates(id::TLS_CA_CERT_FILE, &path, &bytes)? {
            authorities.add(certificate).map_err(|error| bad_file(id::TLS_CA_CERT_FILE, &path, error))?;
        }
    }
    if let Some(path) = config.path(id::TLS_CA_CERT_DIR) {
        let before = authorities.roots.len();
        let files = std::fs::read_dir(&path).map_err(|error| bad_file(id::TLS_CA_CERT_DIR, &path, error))?;
        // The directory may contain other files.
        for bytes in files.flatten().filter_map(|file| std::fs::read(file.path()).ok()) {
            for certificate in CertificateDer::pem_slice_iter(&bytes).flatten() {
                let _ = authorities.add(certificate);
            }
        }
        if authorities.roots.len() == before {
            return Err(bad_file(id::TLS_CA_CERT_DIR, &path, "there is no certificate (PEM) in its files"));
        }
    }
    if authorities.roots.is_empty() {
        Err(bad(
            id::TLS_CA_CERT_FILE,
            "neither this nor tls-ca-cert-dir is set, by which certificates of clients and nodes are checked; for clients \
             'tls-auth-clients no' asks for none",
        ))
    } else {
        Ok(authorities)
    }
}

fn versions(config: &Config) -> Result<Vec<&'static SupportedProtocolVersion>, Error> {
    let text = config.text(id::TLS_PROTOCOLS);
    let version = |word: &str| match word.to_ascii_lowercase().as_str() {
        "tlsv1.2" => Ok(&version::TLS12),
        "tlsv1.3" => Ok(&version::TLS13),
        _ => Err(bad(id::TLS_PROTOCOLS, format!("{word} is neither TLSv1.2 nor TLSv1.3"))),
    };
    let versions = text.split_ascii_whitespace().map(version).collect::<Result<Vec<_>, _>>()?;
    Ok(if versions.is_empty() { rustls::ALL_VERSIONS.to_vec() } else { versions })
}

/// The cryptography provider, restricted to the configured cipher suites.
fn provider(config: &Config) -> Result<CryptoProvider, Error> {
    let mut provider = aws_lc_rs::default_provider();
    let (mut newer, mut older): (Vec<_>, Vec<_>) =
        provider.cipher_suites.into_iter().partition(|suite| matches!(suite, SupportedCipherSuite::Tls13(_)));
    // In this library, names start with TLS13 instead of TLS.
    let bears = |suite: &SupportedCipherSuite, name: &str| {
        let own = suite.suite().as_str().unwrap_or_default().replacen("TLS13_", "TLS_", 1);
        own.eq_ignore_ascii_case(name)
    };
    let find = |name: &str| {
        let found = newer.iter().copied().find(|suite| bears(suite, name));
        found.ok_or_else(|| bad(id::TLS_CIPHERSUITES, format!("{name} is not known")))
    };
    let [suites, ciphers] = [id::TLS_CIPHERSUITES, id::TLS_CIPHERS].map(|directive| config.text(directive));
    if !suites.is_empty() {
        newer = suites.split(':').map(find).collect::<Result<_, _>>()?;
    }
    if versions(config)?.contains(&&version::TLS12) && !ciphers.is_empty() {
        older = ciphers::select(&ciphers).map_err(|why| bad(id::TLS_CIPHERS, why))?;
    }
    provider.cipher_suites = [newer, older].concat();
    Ok(provider)
}
