//! The integration tests of the checkers.

mod anomalies;
mod brute;
mod builder;
mod lines;
mod list_append;
mod random;
