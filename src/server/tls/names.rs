//! `tls-auth-clients-user`: the names of users in a client's certificate.

use crate::config::{Config, id};
use crate::tls::ServerStream;
use tokio::net::TcpStream;
use x509_cert::Certificate;
use x509_cert::der::{self, Decode};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// The users that the client of a finished handshake may be. After an error it must be refused, as the default user
/// may have more rights than the one that could not be read.
pub(crate) fn user_names(config: &Config, stream: &ServerStream<TcpStream>) -> std::io::Result<Vec<String>> {
    match (config.choice(id::TLS_AUTH_CLIENTS_USER), stream.get_ref().1.peer_certificates()) {
        ("off", _) | (_, None | Some([])) => Ok(Vec::new()),
        (field, Some([certificate, ..])) => names(field, certificate).map_err(|error| {
            std::io::Error::other(format!("the {field} of its certificate cannot be read: {error}"))
        }),
    }
}

fn names(field: &str, certificate: &[u8]) -> der::Result<Vec<String>> {
    let certificate = Certificate::from_der(certificate)?;
    let signed = certificate.tbs_certificate();
    if field == "CN" {
        return Ok(Vec::from_iter(signed.subject().common_name()?.map(|name| name.value().into_owned())));
    }
    let Some((_, SubjectAltName(names))) = signed.get_extension()? else { return Ok(Vec::new()) };
    let uri = |name| match name {
        GeneralName::UniformResourceIdentifier(uri) => Some(uri.to_string()),
        _ => None,
    };
    Ok(names.into_iter().filter_map(uri).collect())
}
