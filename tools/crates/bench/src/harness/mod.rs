//! The components that benchmarks and drills share.

pub mod ab;
pub mod background;
pub mod chart;
mod context;
pub mod cpu;
pub mod fixture;
pub mod load;
pub mod options;
pub mod pace;
pub mod prometheus;
pub mod readers;
pub mod redis;
mod result;
pub mod rounds;
pub mod sut;
pub mod timing;

pub use context::{BenchContext, in_memory};
pub use result::Report;
pub(crate) use result::metrics;
