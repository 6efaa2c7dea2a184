//! The output format of the commands.

use clap::ValueEnum;

/// As text for people, or as JSON for scripts.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Output {
    Text,
    Json,
}
