//! `tls-ciphers`: evaluates a cipher list of OpenSSL for the six suites of TLS 1.2 that rustls has.
//!
//! As in OpenSSL, an unknown word matches nothing. So a list may name weaker ciphers, which are never offered.

use crate::ordered::ColdSort;
use rustls::SupportedCipherSuite;

/// The words that match all suites.
const COMMON: &str = "ALL DEFAULT HIGH TLSv1.2 ECDH ECDHE EECDH kECDHE kEECDH";
/// The words for each kind of certificate, and of encryption.
const RSA: &str = "aRSA";
const ECDSA: &str = "aECDSA ECDSA";
const AES_256: &str = "AES256 AES AESGCM FIPS";
const AES_128: &str = "AES128 AES AESGCM FIPS";
const CHACHA: &str = "CHACHA20";

#[derive(Clone, Copy, PartialEq)]
struct Suite {
    name: &'static str,
    certificate: &'static str,
    encryption: &'static str,
    own: SupportedCipherSuite,
}

impl Suite {
    /// All of them, in OpenSSL's order.
    fn all() -> [Suite; 6] {
        use rustls::crypto::aws_lc_rs::cipher_suite::*;
        [
            ("ECDHE-ECDSA-AES256-GCM-SHA384", ECDSA, AES_256, TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
            ("ECDHE-RSA-AES256-GCM-SHA384", RSA, AES_256, TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
            ("ECDHE-ECDSA-CHACHA20-POLY1305", ECDSA, CHACHA, TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
            ("ECDHE-RSA-CHACHA20-POLY1305", RSA, CHACHA, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
            ("ECDHE-ECDSA-AES128-GCM-SHA256", ECDSA, AES_128, TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
            ("ECDHE-RSA-AES128-GCM-SHA256", RSA, AES_128, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
        ]
        .map(|(name, certificate, encryption, own)| Suite { name, certificate, encryption, own })
    }

    /// Whether it matches all `words`, which are joined by `+`.
    fn matches(&self, words: &str) -> bool {
        let standard_name = self.own.suite().as_str().unwrap_or(self.name);
        let known = [self.name, standard_name, self.certificate, self.encryption, COMMON];
        words.split('+').all(|word| known.iter().any(|list| list.split(' ').any(|known| known == word)))
    }
}

/// The suites that `list` allows, in its order: at least one.
pub(super) fn select(list: &str) -> Result<Vec<SupportedCipherSuite>, String> {
    let mut unused = Suite::all().to_vec();
    let mut chosen: Vec<Suite> = Vec::new();
    // A command needs no separator before it.
    for rule in list.replace('@', ":@").split([':', ',', ';', ' ']) {
        let matches = |suite: &Suite| suite.matches(rule.trim_start_matches(['!', '-', '+']));
        match rule.as_bytes() {
            b"@STRENGTH" => chosen.cold_sort_by_key(|suite| suite.encryption == AES_128),
            // rustls accepts no weaker keys and signatures than level 2 does.
            b"@SECLEVEL=0" | b"@SECLEVEL=1" | b"@SECLEVEL=2" => {}
            _ if rule.starts_with('@') || rule.starts_with("SUITEB") => {
                return Err(format!("{rule} cannot be enforced: name the ciphers instead"));
            }
            [b'!', ..] => {
                chosen.retain(|suite| !matches(suite));
                unused.retain(|suite| !matches(suite));
            }
            [b'-', ..] => _ = unused.splice(..0, chosen.extract_if(.., |suite| matches(suite))),
            [b'+', ..] => chosen.cold_sort_by_key(matches),
            _ => chosen.extend(unused.extract_if(.., |suite| matches(suite))),
        }
    }
    if chosen.is_empty() {
        let names = Suite::all().map(|suite| suite.name).join(", ");
        return Err(format!("it allows none of the ciphers that there are: {names}"));
    }
    Ok(chosen.iter().map(|suite| suite.own).collect())
}
