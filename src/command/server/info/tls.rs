//! INFO tls: the certificates, as Valkey shows them, and how the links between nodes are protected.

use super::line;
use crate::engine::table::command::Cx;
use crate::state::unix_ms;

pub(super) fn tls(cx: &mut Cx, text: &mut Vec<u8>) {
    let all = cx.state.certificates.in_use.read().clone();
    for (role, certificate) in [("server", all.server), ("client", all.client), ("ca", all.authority)] {
        let left = certificate.as_ref().map_or(0, |it| it.validity.end() - unix_ms() / 1000);
        line(text, &format!("tls_{role}_cert_serial"), certificate.as_ref().map_or("none", |it| &it.serial));
        line(text, &format!("tls_{role}_cert_expires_in_seconds"), left.max(0));
    }
    let (cluster, wanted) = (&cx.state.cluster, cx.state.wanted_terms());
    let links: Vec<_> = cluster.protection.links().iter().map(|link| link.steering.terms()).collect();
    let encrypted = links.iter().filter(|terms| terms.is_encrypted).count();
    line(text, "links_encrypted", encrypted);
    line(text, "links_plain", links.len() - encrypted);
    line(
        text,
        "links_plain_accepted",
        u8::from(!wanted.is_encrypted || !cluster.protection.unmarked().is_empty()),
    );
    line(text, "links_previous_secret", links.iter().filter(|terms| terms.secret != wanted.secret).count());
}
