//! The components that benchmarks and drills share.

pub mod ab;
mod context;
pub mod cpu;
pub mod fixture;
pub mod load;
pub mod readers;
mod result;
pub mod rounds;
pub mod sut;

pub use context::{BenchContext, in_memory};
pub use result::Report;
pub(crate) use result::metrics;
