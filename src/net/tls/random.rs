//! The kernel's random numbers, for all secrets of a handshake.
//!
//! AWS-LC collects CPU jitter entropy before it returns the first random number of a process, which
//! takes about 70 ms of CPU time. Only an environment variable of the build disables that, and a
//! library cannot set the variable for its users. So Tandem does not call AWS-LC's generator.

use rustix::io::retry_on_intr;
use rustix::rand::{GetRandomFlags, getrandom};
use rustls::crypto::{GetRandomFailed, SecureRandom};

/// The `getrandom` system call.
#[derive(Debug)]
pub(crate) struct KernelRandom;

impl KernelRandom {
    pub(crate) fn array<const N: usize>() -> Result<[u8; N], GetRandomFailed> {
        let mut bytes = [0; N];
        KernelRandom.fill(&mut bytes)?;
        Ok(bytes)
    }
}

impl SecureRandom for KernelRandom {
    fn fill(&self, mut buffer: &mut [u8]) -> Result<(), GetRandomFailed> {
        while !buffer.is_empty() {
            match retry_on_intr(|| getrandom(&mut *buffer, GetRandomFlags::empty())) {
                Ok(filled @ 1..) => buffer = &mut buffer[filled..],
                Ok(0) | Err(_) => return Err(GetRandomFailed),
            }
        }
        Ok(())
    }
}
