//! The PKI of a cluster: one CA, and a leaf certificate for each identity in `cluster.toml`.
//!
//! A leaf has its identity (`tandem://<cluster>/<role>/<id>`) as its only URI, and a constant DNS
//! name that TLS clients expect. Metaserver and server certificates are valid for both server and
//! client authentication; client and admin certificates only for client authentication. Keys are
//! Ed25519: small, fast, and of fixed size.
//!
//! Tests and tools create certificates with `make_ca` and `issue_leaf`, or populate a directory
//! with `init`.

mod authority;
mod check;
mod directory;
mod info;
mod init;
mod rotation;
mod scope;

pub use authority::{Authority, Pem, Validity, issue_leaf, make_ca};
pub use check::{Finding, Level, check, check_scope};
pub use directory::{LockedDirectory, PairState};
pub use info::CertificateInfo;
pub use init::{IssueOptions, Issued, init, issue};
pub use rotation::{add_ca, retire_ca};
pub use scope::CheckScope;
