//! Parsing and formatting of numbers, compatible with Redis.

pub use tandem_protocol::collections::number::{canonical_integer as integer, float, sum};
