//! The components that benchmarks share.

pub mod ab;
pub mod cpu;
pub mod readers;
pub mod result;
pub mod series;
pub mod sut;
