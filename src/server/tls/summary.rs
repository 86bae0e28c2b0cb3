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
    let chain = |directive| {
        let (path, bytes) = read(config, directive).ok()?;
        certificates(directive, &path, &bytes).ok()
    };
    let [server, client] =
        [id::TLS_CERT_FILE, id::TLS_CLIENT_CERT_FILE].map(|file| chain(file).unwrap_or_default());
    let intermediates = server.iter().skip(1).chain(client.iter().skip(1));
    let authorities = authorities(config).unwrap_or_else(|_| Authorities::none());
    InUse {
        server: server.first().and_then(of),
        client: client.first().and_then(of),
        intermediate: intermediates.filter_map(of).min_by_key(|it| *it.validity.end()),
        authority: authorities.certificates.iter().filter_map(of).min_by_key(|it| *it.validity.end()),
    }
}

/// A line for the log about each certificate that is not valid at the Unix time `now_s`.
pub(super) fn warnings(in_use: &InUse, now_s: i64) -> Vec<String> {
    let all = [
        ("the certificate of tls-cert-file", &in_use.server),
        ("the certificate of tls-client-cert-file", &in_use.client),
        ("an intermediate certificate of this node", &in_use.intermediate),
        ("the certificate of a trusted authority", &in_use.authority),
    ];
    let warning = |(which, summary): (&str, &Option<Summary>)| {
        let Summary { serial, validity } = summary.as_ref().filter(|it| !it.validity.contains(&now_s))?;
        let fault = if now_s < *validity.start() { "is not valid yet" } else { "has expired" };
        Some(format!("{which} {fault} (serial {serial}): whoever checks it refuses new connections"))
    };
    all.into_iter().filter_map(warning).collect()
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
