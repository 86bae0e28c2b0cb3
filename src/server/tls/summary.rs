//! Reads the serial numbers and dates of certificates, which rustls does not tell.

use super::verify::Authorities;
use super::{authorities, certificates, read};
use crate::config::{Config, id};
use crate::state::certificates::{InUse, Summary};
use rustls::pki_types::CertificateDer;
use x509_cert::Certificate;
use x509_cert::der::Decode;

/// The certificates in the files that `config` names, as far as they can be read.
pub(super) fn of_files(config: &Config) -> InUse {
    let first = |directive| {
        let (path, bytes) = read(config, directive).ok()?;
        of(certificates(directive, &path, &bytes).ok()?.first()?)
    };
    let authorities = authorities(config).unwrap_or_else(|_| Authorities::none());
    InUse {
        server: first(id::TLS_CERT_FILE),
        client: first(id::TLS_CLIENT_CERT_FILE),
        authority: authorities.certificates.iter().filter_map(of).min_by_key(|it| *it.validity.end()),
    }
}

fn of(certificate: &CertificateDer<'_>) -> Option<Summary> {
    let parsed = Certificate::from_der(certificate)
        .inspect_err(|error| tracing::warn!("INFO cannot tell when a certificate expires: {error}"))
        .ok()?;
    let signed = parsed.tbs_certificate();
    let serial = match signed.serial_number().as_bytes() {
        // This byte only keeps the number positive.
        [0, rest @ ..] if !rest.is_empty() => rest,
        all => all,
    };
    let [from, to] = [signed.validity().not_before, signed.validity().not_after]
        .map(|time| time.to_unix_duration().as_secs() as i64);
    Some(Summary { serial: serial.iter().map(|byte| format!("{byte:02X}")).collect(), validity: from..=to })
}
