//! Access control and certificates.

mod access;
mod certificate_expiry;
mod certificate_renewal;
mod revocation;
