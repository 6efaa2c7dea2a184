//! Parsers of option values that several scenarios share.

use std::time::Duration;

use clap::builder::TypedValueParser;

/// A positive number of whole seconds.
pub fn seconds() -> impl TypedValueParser<Value = Duration> {
    clap::value_parser!(u16).range(1..).map(|seconds: u16| Duration::from_secs(seconds.into()))
}
