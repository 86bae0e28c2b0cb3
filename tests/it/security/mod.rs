//! Who may connect and what they may do: TLS, secrets, rights and protective settings.

mod admission;
mod index_rights;
mod protections;
mod rotations;
pub mod tls;
