//! Decides which certificates of clients and nodes are trusted: those that an authority has signed, and, as in
//! OpenSSL, those of the authorities themselves.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use std::sync::Arc;

/// The trusted authorities.
#[derive(Debug)]
pub(super) struct Authorities {
    pub(crate) roots: RootCertStore,
    pub(crate) certificates: Vec<CertificateDer<'static>>,
}

impl Authorities {
    pub(crate) fn none() -> Authorities {
        Authorities { roots: RootCertStore::empty(), certificates: Vec::new() }
    }

    pub(crate) fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), rustls::Error> {
        self.roots.add(certificate.clone())?;
        self.certificates.push(certificate);
        Ok(())
    }

    /// Checks the `certificate` of a server, whatever its name.
    pub(crate) fn check_server(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<(), rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let verdict =
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, between, now, algorithms.all);
        self.excuse(certificate, verdict)
    }

    /// Accepts an authority's own `certificate` if the `verdict` holds against it only that it is an
    /// authority's, which `openssl req -x509` makes every certificate. The library checks the dates first.
    fn excuse(
        &self,
        certificate: &CertificateDer<'_>,
        verdict: Result<(), rustls::Error>,
    ) -> Result<(), rustls::Error> {
        verdict.or_else(|error| {
            // rustls has no variant for this error of the library beneath it.
            let is_authority = format!("{error:?}").contains("CaUsedAsEndEntity");
            if is_authority && self.certificates.iter().any(|own| own == certificate) {
                Ok(())
            } else {
                Err(error)
            }
        })
    }
}

/// Checks the certificates of clients, and of nodes that open a link.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(crate) authorities: Arc<Authorities>,
    /// The library's verifier for these authorities.
    pub(crate) signed: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.signed.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.signed.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verdict = self.signed.verify_client_cert(certificate, between, now);
        self.authorities.excuse(certificate, verdict.map(|_| ()))?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signed.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signed.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signed.supported_verify_schemes()
    }
}

/// Accepts any certificate signed by a trusted authority, whatever its name: nodes prove their identity in
/// the handshake of links.
#[derive(Debug)]
pub(super) struct NodeVerifier {
    /// Without any, every certificate is accepted. That protects against those who only listen.
    pub(crate) authorities: Option<Arc<Authorities>>,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(authorities) = &self.authorities {
            authorities.check_server(certificate, between, now, self.algorithms)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
