//! Mutual TLS: credentials and their reloading, certificate verification, and revocation.

pub(crate) mod certificate;
pub(crate) mod chain_cache;
pub(crate) mod credentials;
mod key_exchange;
pub(crate) mod pem_files;
mod random;
pub(crate) mod reload;
pub(crate) mod trust;
pub(crate) mod verifier;
