//! The file of a sidecar's `--resp-users`.

use std::path::Path;

use tandem_protocol::identity;
use tandem_protocol::message::CertificateId;
use toml::Spanned;

use crate::error::ConfigSource;
use crate::section::TomlSection;
use crate::{ConfigError, CredentialFiles, parse, read_text};

const USER: &[&str] = &["name", "password_sha256", "client", "certificate", "key"];

const EMPTY_PASSWORD_HASH: &str =
    "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// Each user has connections to all servers, on each thread of its sidecar.
const USERS_MAX: usize = 256;

/// A section `[[user]]`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RedisUser {
    pub name: String,
    /// Several allow a password to be replaced without downtime.
    pub password_hashes: Vec<[u8; 32]>,
    /// The client in the certificate directory, unless it has the user's name.
    pub client: Option<String>,
    pub files: Option<CredentialFiles>,
}

impl RedisUser {
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn load_all(path: &Path) -> Result<Vec<RedisUser>, ConfigError> {
        users(ConfigSource { path, text: &read_text(path)? })
    }
}

fn users(source: ConfigSource<'_>) -> Result<Vec<RedisUser>, ConfigError> {
    let parsed = parse::document(source)?;
    let root = TomlSection::new(source, "", &["user"], parsed.get_ref(), 0..0)?;
    let mut users: Vec<RedisUser> = Vec::new();
    for (table, span) in root.tables("user")? {
        let section = TomlSection::new(source, "user", USER, table, span)?;
        let name = section.required("name", section.text("name")?)?.into_inner();
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            let remedy = "use printable ASCII without spaces";
            return Err(section.error_at("name", "invalid name", remedy));
        }
        if name == "default" {
            let remedy = "give it a password with --resp-password-file";
            return Err(section.error_at("name", "reserved name", remedy));
        }
        if users.iter().any(|user| user.name == name) || users.len() == USERS_MAX {
            let remedy = format!("list each user once, and at most {USERS_MAX}");
            return Err(section.error_at("name", "duplicate name, or too many users", remedy));
        }
        let hashes = match section.text("password_sha256") {
            Ok(single) => single.map(|hash| vec![hash]),
            Err(_) => section.texts("password_sha256")?.map(Spanned::into_inner),
        };
        // A certificate's ID is a SHA-256 hash in the same notation.
        let hashes = section.required("password_sha256", hashes)?.into_iter();
        let hashes =
            hashes.map(|hash| hash.get_ref().trim().parse().map(|CertificateId(hash)| hash));
        let remedy = "use the 64 digits that `printf %s PASSWORD | sha256sum` prints";
        let password_hashes: Vec<[u8; 32]> = hashes
            .collect::<Result<_, _>>()
            .map_err(|_| section.error_at("password_sha256", "not a SHA-256 hash", remedy))?;
        if EMPTY_PASSWORD_HASH.parse().is_ok_and(|CertificateId(it)| password_hashes.contains(&it))
        {
            let remedy = "hash a password that is not empty; the variable may have been unset";
            return Err(section.error_at(
                "password_sha256",
                "the hash of an empty password",
                remedy,
            ));
        }
        let client = section.text("client")?.map(|client| client.into_inner().to_owned());
        if client.as_ref().is_some_and(|client| identity::check_name(client).is_err()) {
            let remedy = "use the name of a [[client]]";
            return Err(section.error_at("client", "invalid client name", remedy));
        }
        let files = section.credentials()?;
        users.push(RedisUser { name: name.to_owned(), password_hashes, client, files });
    }
    // An editor truncates the file before it writes it, which must not disconnect everybody.
    if users.is_empty() {
        return Err(root.error("user", &root.span(), "missing", "add a [[user]] section"));
    }
    Ok(users)
}
