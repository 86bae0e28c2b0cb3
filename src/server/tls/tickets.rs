//! `tls-session-cache-timeout`: session tickets that expire. Those of rustls last until their key is replaced.

use crate::process::uptime_ns;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::server::ProducesTickets;
use std::sync::Arc;

/// Makes tickets that are valid for `timeout_s`, or as long as their key if that is 0.
pub(super) fn with_timeout(timeout_s: u32) -> Result<Arc<dyn ProducesTickets>, rustls::Error> {
    let keys = Ticketer::new()?;
    Ok(if timeout_s == 0 { keys } else { Arc::new(Expiring { keys, timeout_s }) })
}

/// Encrypts the time of expiry along with each session.
#[derive(Debug)]
struct Expiring {
    keys: Arc<dyn ProducesTickets>,
    timeout_s: u32,
}

impl ProducesTickets for Expiring {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.timeout_s.min(self.keys.lifetime())
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let expiry_ns = uptime_ns() + u64::from(self.timeout_s) * 1_000_000_000;
        self.keys.encrypt(&[&expiry_ns.to_le_bytes(), session].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let plain = self.keys.decrypt(ticket)?;
        let (expiry_ns, session) = plain.split_first_chunk()?;
        (uptime_ns() < u64::from_le_bytes(*expiry_ns)).then(|| session.to_vec())
    }
}
