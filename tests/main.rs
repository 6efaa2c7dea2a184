//! Tests that need the `tandem` binary or the public library. `pure/` and `tidy/` are separate
//! packages.

#[cfg(feature = "net")]
mod cluster;
#[cfg(feature = "net")]
mod released;
#[cfg(all(feature = "net", feature = "hooks"))]
mod virtual_time;
