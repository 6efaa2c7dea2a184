//! Errors in a `cluster.toml`, each shown as one line with location, key, problem and remedy.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// An error from loading a configuration file.
#[derive(Debug)]
pub enum ConfigError {
    /// The file cannot be read.
    Unreadable { path: PathBuf, cause: std::io::Error },
    /// The file is invalid.
    Wrong {
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The column in characters, starting at 1.
        column: usize,
        /// The key with its section, such as `cluster.grace`; empty if the text is not valid TOML.
        key: String,
        problem: String,
        remedy: String,
    },
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigError::Unreadable { path, cause } => write!(
                f,
                "cannot read the configuration file {}: {cause}; pass its path with --config or \
                 TANDEM_CONFIG, or create a file with `tandem example-config`",
                path.display()
            ),
            ConfigError::Wrong { path, line, column, key, problem, remedy } => {
                write!(f, "{}:{line}:{column}: ", path.display())?;
                if !key.is_empty() {
                    write!(f, "{key}: ")?;
                }
                write!(f, "{problem}; {remedy}")
            }
        }
    }
}

// No `source`: the message contains its cause, which would then be printed twice.
impl std::error::Error for ConfigError {}

/// Characters that word processors and web pages substitute for ASCII, with the remedy for each.
const LOOKALIKES: &[(&str, &str)] = &[
    (
        "\u{201c}\u{201d}\u{201e}\u{201f}\u{ab}\u{bb}\u{2033}",
        "replace the typographic quotes with \"",
    ),
    ("\u{2018}\u{2019}\u{201a}\u{201b}\u{2032}\u{b4}", "replace the typographic quotes with '"),
    ("\u{a0}\u{2007}\u{202f}\u{200b}\u{3000}", "replace the Unicode space with an ASCII space"),
    (
        "\u{2010}\u{2011}\u{2012}\u{2013}\u{2014}\u{2212}",
        "replace the dash with an ASCII hyphen (-)",
    ),
];

/// The text of a configuration and its path, to turn byte ranges into lines and columns.
#[derive(Clone, Copy)]
pub(super) struct ConfigSource<'a> {
    pub path: &'a Path,
    pub text: &'a str,
}

impl ConfigSource<'_> {
    /// Creates an error for the text at `span`.
    pub fn error(
        &self,
        span: &Range<usize>,
        key: &str,
        problem: impl Into<String>,
        remedy: impl Into<String>,
    ) -> ConfigError {
        let before = self.text.get(..span.start).unwrap_or(self.text);
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        ConfigError::Wrong {
            path: self.path.to_path_buf(),
            line: self.line(span),
            column: before[line_start..].chars().count() + 1,
            key: key.to_owned(),
            problem: problem.into(),
            remedy: remedy.into(),
        }
    }

    /// The remedy for a lookalike character in the line where `span` starts, if there is one.
    pub fn lookalike_remedy(&self, span: &Range<usize>) -> Option<&'static str> {
        let start = self.text.get(..span.start)?.rfind('\n').map_or(0, |newline| newline + 1);
        let line = self.text[start..].lines().next()?;
        let remedy = |it| LOOKALIKES.iter().find(|(those, _)| those.contains(it)).map(|it| it.1);
        line.chars().find_map(remedy)
    }

    /// The 1-based line number where `span` starts.
    pub fn line(&self, span: &Range<usize>) -> usize {
        let before = self.text.get(..span.start).unwrap_or(self.text);
        before.matches('\n').count() + 1
    }
}
