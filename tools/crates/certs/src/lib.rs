//! Checks the certificates of a cluster and rotates its CA. `tandem-pki` issues the certificates.
//!
//! Tests and tools create certificates with `make_ca` and `issue_leaf`, or populate a directory
//! with `init`.

mod check;
mod rotation;
mod scope;

use tandem_pki::{authority, directory, info, init, redis};

pub use authority::{Authority, Pem, Validity, issue_leaf, make_ca};
pub use check::{Finding, Level, check, check_scope};
pub use directory::{LockedDirectory, PairState};
pub use info::CertificateInfo;
pub use init::{IssueOptions, Issued, init, issue};
pub use redis::{RedisCertificate, existing as redis_certificates, issue as issue_redis};
pub use rotation::{add_ca, retire_ca};
pub use scope::CheckScope;
