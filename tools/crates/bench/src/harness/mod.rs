//! The components that benchmarks share.

pub mod ab;
pub mod readers;
pub mod result;
pub mod series;
pub mod sut;
