//! Issues the certificates of a cluster, for `tandem-certs` and `tandem demo`: one CA, and a leaf
//! certificate for each identity in `cluster.toml`.
//!
//! A leaf has its identity (`tandem://<cluster>/<role>/<id>`) as its only URI, and a constant DNS
//! name that TLS clients expect. Metaserver and server certificates are valid for both server and
//! client authentication; client and admin certificates only for client authentication. Keys are
//! Ed25519: small, fast, and of fixed size.

pub mod authority;
pub mod directory;
pub mod info;
pub mod init;
pub mod redis;
