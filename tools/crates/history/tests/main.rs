//! The integration tests of the checkers.

mod anomalies;
mod brute;
mod builder;
mod lines;
mod random;
