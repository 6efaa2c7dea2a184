//! Answers a connection's requests about namespaces, at servers and at the metaserver (rule 84).

use aws_lc_rs::digest::{SHA256, digest};
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, NamespacePassword, NamespaceRequest,
};
use tandem_protocol::settings::{ConnectionLogins, NamespaceDirectory, PasswordHash};

#[must_use]
pub fn hash_password(password: &NamespacePassword) -> PasswordHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, password.as_bytes()).as_ref());
    PasswordHash(hash)
}

pub(crate) fn answer(
    logins: &mut ConnectionLogins,
    directory: &NamespaceDirectory,
    request: &NamespaceRequest,
) -> ClusterAnswer {
    ClusterAnswer::Namespaces(Box::new(match request {
        NamespaceRequest::LogIn { password, version } => {
            logins.log_in(directory, hash_password(password), *version)
        }
        NamespaceRequest::List { known_version } => logins.list(directory, *known_version),
        NamespaceRequest::Configure { .. } => {
            return ClusterAnswer::Refused(ClusterRefusal::NotMetaserver);
        }
    }))
}
