//! Chooses an identity among the files that `tandem-certs` has written to a directory.

use std::fs::{self, File};
use std::path::PathBuf;

use tandem_protocol::identity::{Identity, IdentityRole, META_ID};

use crate::CredentialFiles;

/// An error message lists at most this many names.
const NAMES_MAX: usize = 10;

/// The roles that a task can run as.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RequiredRole {
    Admin,
    /// A client, or an admin on a machine that has no client's files.
    Client,
    /// A client. An application runs as an admin only if the user selects that identity.
    ClientOnly,
    /// Also a server or a metaserver, which may read the status of the cluster.
    Any,
}

impl RequiredRole {
    /// The roles, from the most preferred.
    #[must_use]
    pub fn roles(self) -> &'static [IdentityRole] {
        use IdentityRole::{Admin, Client, Meta, Server};
        match self {
            RequiredRole::Admin => &[Admin],
            RequiredRole::Client => &[Client, Admin],
            RequiredRole::ClientOnly => &[Client],
            RequiredRole::Any => &[Client, Admin, Server, Meta],
        }
    }
}

/// An identity without its cluster, as a file name spells it.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub(super) struct CertificateHolder {
    pub role: IdentityRole,
    pub id: String,
}

impl CertificateHolder {
    fn of_file(name: &str) -> Option<CertificateHolder> {
        let stem = name.strip_suffix(".pem")?;
        let (role, id) = stem.split_once('-').unwrap_or((stem, META_ID));
        let Identity { role, id, .. } = Identity::new("any", role.parse().ok()?, id).ok()?;
        Some(CertificateHolder { role, id })
    }

    fn is_node(&self) -> bool {
        matches!(self.role, IdentityRole::Server | IdentityRole::Meta)
    }
}

/// The `[certs]` directory of a file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CertificateDirectory {
    pub(super) path: PathBuf,
    /// The clients and admins that the file lists, in its order.
    pub(super) listed: Vec<CertificateHolder>,
}

impl CertificateDirectory {
    /// The files of the client or admin called `name`, which may be missing.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<CredentialFiles> {
        self.users().iter().find(|it| it.id == name).map(|it| self.files(it))
    }

    /// The files of a client, which may be missing, or newer than the configuration.
    #[must_use]
    #[doc(hidden)]
    pub fn of_client(&self, name: &str) -> CredentialFiles {
        self.files(&CertificateHolder { role: IdentityRole::Client, id: name.to_owned() })
    }

    /// The names of all clients and admins.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.users().into_iter().map(|it| it.id).collect()
    }

    /// The files of the most preferred identity that this process can read. If there is none,
    /// returns the files of the most preferred identity, so that loading them explains the problem.
    ///
    /// A task that needs a client never skips a client with incomplete or unreadable files, because
    /// the next identity has other permissions.
    #[must_use]
    pub fn default_for(&self, required: RequiredRole) -> Option<CredentialFiles> {
        let mut holders = self.users();
        if required == RequiredRole::Any {
            holders.extend(self.found().filter(CertificateHolder::is_node));
        }
        let with_role = |role| holders.iter().filter(move |it| it.role == role);
        let preferred = || required.roles().iter().copied().flat_map(with_role);
        let needs_client = matches!(required, RequiredRole::Client | RequiredRole::ClientOnly);
        let is_candidate = |it: &&CertificateHolder| {
            if needs_client && it.role == IdentityRole::Client {
                let files = self.files(it);
                files.certificate.exists() || files.key.exists()
            } else {
                self.is_readable(it)
            }
        };
        let holder = preferred().find(is_candidate).or_else(|| preferred().next());
        holder.map(|it| self.files(it))
    }

    /// Describes the identities that this machine has, unless `wanted` is one of them.
    #[must_use]
    pub fn alternatives_to(&self, wanted: &CredentialFiles) -> Option<String> {
        let mut present = self.users();
        present.retain(|it| self.is_readable(it));
        if is_readable(wanted) {
            None
        } else if !present.is_empty() {
            let names: Vec<&str> = present.iter().take(NAMES_MAX).map(|it| &it.id[..]).collect();
            let names = names.join(", ");
            Some(format!("this machine has certificates for: {names}; select one with --as NAME"))
        } else {
            self.found().any(|it| it.is_node() && self.is_readable(&it)).then(|| {
                "this machine has only a node's certificate, which can only read the status".into()
            })
        }
    }

    /// The listed clients and admins, or those in the directory if the file lists none.
    fn users(&self) -> Vec<CertificateHolder> {
        match self.listed.is_empty() {
            true => self.found().filter(|it| !it.is_node()).collect(),
            false => self.listed.clone(),
        }
    }

    /// The holders of the certificates in the directory, sorted. An unreadable directory has none.
    fn found(&self) -> impl Iterator<Item = CertificateHolder> {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let mut holders: Vec<_> =
            entries.filter_map(|it| CertificateHolder::of_file(it.file_name().to_str()?)).collect();
        holders.sort_unstable();
        holders.into_iter()
    }

    fn files(&self, holder: &CertificateHolder) -> CredentialFiles {
        let identity =
            Identity { cluster: String::new(), role: holder.role, id: holder.id.clone() };
        CredentialFiles::in_directory(&self.path, &identity)
    }

    fn is_readable(&self, holder: &CertificateHolder) -> bool {
        is_readable(&self.files(holder))
    }
}

fn is_readable(files: &CredentialFiles) -> bool {
    File::open(&files.certificate).is_ok() && File::open(&files.key).is_ok()
}
