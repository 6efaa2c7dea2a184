//! The demo's namespace. Its password is a file in the demo's directory, so that the URL stays the
//! same after a restart.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};

use super::directory::replace;
use crate::commands::namespace::NewPassword;

pub const NAME: &str = "demo";

const PASSWORD_FILE: &str = "demo.password";

/// It exists until the namespace has been created, so later starts keep the user's changes.
pub const DECLARATION: &str = "new-namespace.toml";

/// Returns the password. At the first start, it also writes the declaration.
pub fn prepare(directory: &Path) -> Result<String> {
    let file = directory.join(PASSWORD_FILE);
    if !file.exists() {
        let password = NewPassword::generate().map_err(|error| anyhow!(error.message))?;
        let text =
            format!("[[namespace]]\nname = \"{NAME}\"\npassword_file = \"{PASSWORD_FILE}\"\n");
        replace(directory, &directory.join(DECLARATION), &text)?;
        replace(directory, &file, &password.text)?;
    }
    let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()));
    Ok(text?.trim().to_owned())
}
