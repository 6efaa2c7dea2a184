//! Rejects the contents of a credentials file in the place of its path.
//!
//! Error messages quote paths, so a private key that is taken for a path would end up in logs.

use std::path::Path;

use crate::CredentialFiles;

pub(super) const PROBLEM: &str = "the value is PEM text or has several lines";

pub(super) const REMEDY: &str = "specify the path of the file, not its contents";

pub(super) fn is_file_contents(path: &Path) -> bool {
    let text = path.to_string_lossy();
    text.contains("-----BEGIN") || text.contains('\n')
}

impl CredentialFiles {
    /// Checks that `path`, the value of `option`, is safe to quote in a message.
    ///
    /// # Errors
    /// The value looks like the contents of a file. The message does not quote the value.
    #[doc(hidden)]
    pub fn check_path(option: &str, path: &Path) -> Result<(), String> {
        if is_file_contents(path) { Err(format!("{option}: {PROBLEM}; {REMEDY}")) } else { Ok(()) }
    }
}
