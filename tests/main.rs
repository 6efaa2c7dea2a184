//! The one test binary of the product, for tests that need more than one module.

#[cfg(feature = "net")]
mod cluster;
mod idle;
mod pauses;
#[cfg(feature = "net")]
mod released;
mod scenarios;
mod simulation;
#[cfg(feature = "net")]
mod tidy;
#[cfg(all(feature = "net", feature = "hooks"))]
mod virtual_time;
