//! A cache of verified certificate chains, so that their signatures are checked only once.
//!
//! The instances of an application present the same chain, and a client reconnects to the same
//! servers. The result of a verification depends only on the chain's bytes, the trusted CAs and the
//! time. Reloaded credentials start with an empty cache, and an entry applies only while every
//! certificate of its chain is valid. The peer still proves possession of the private key in every
//! handshake.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustls::pki_types::CertificateDer;

use super::certificate::PeerCertificate;

/// The capacity of the cache, which is cleared when it is full, and the size of the largest cached
/// chain.
const CHAINS_MAX: usize = 256;
const CHAIN_BYTES_MAX: usize = 8 << 10;

/// Maps a chain to the period in which all its certificates are valid, in Unix seconds.
type ChainValidityMap = BTreeMap<Vec<Vec<u8>>, RangeInclusive<i64>>;

/// The chains that one verifier has accepted.
#[derive(Debug, Default)]
pub(crate) struct ChainCache(Mutex<ChainValidityMap>);

impl ChainCache {
    /// Accepts a cached chain. Otherwise calls `verify`, and caches the chain if it is accepted.
    ///
    /// # Errors
    /// The error of `verify`.
    pub(crate) fn verify_cached<T, E>(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: i64,
        verify: impl FnOnce() -> Result<T, E>,
    ) -> Result<(), E> {
        let chain: Vec<Vec<u8>> =
            [leaf].into_iter().chain(intermediates).map(|it| it.to_vec()).collect();
        if self.table().get(&chain).is_some_and(|valid| valid.contains(&now)) {
            return Ok(());
        }
        verify()?;
        let is_short = chain.iter().map(Vec::len).sum::<usize>() <= CHAIN_BYTES_MAX;
        if is_short && let Some(valid) = validity(&chain) {
            let mut table = self.table();
            if table.len() >= CHAINS_MAX {
                table.clear();
            }
            table.insert(chain, valid);
        }
        Ok(())
    }

    fn table(&self) -> MutexGuard<'_, ChainValidityMap> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn validity(chain: &[Vec<u8>]) -> Option<RangeInclusive<i64>> {
    chain.iter().try_fold(i64::MIN..=i64::MAX, |valid, der| {
        let it = PeerCertificate::parse(der)?;
        Some(it.valid_from.max(*valid.start())..=it.valid_until.min(*valid.end()))
    })
}

#[cfg(test)]
mod tests {
    //! Goal: verification is skipped only for an identical chain, and only while that chain is
    //! valid.
    //! Method: certificates with known validity periods, and a mock verifier.

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    fn certificate(from: i32, until: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.not_before = date_time_ymd(from, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        params.self_signed(&KeyPair::generate().expect("a key")).expect("a certificate").into()
    }

    /// Whether `chain` is accepted at the start of `year`, if a verification would return
    /// `verdict`.
    fn accepts(
        chains: &ChainCache,
        chain: &[CertificateDer<'_>],
        year: i32,
        verdict: bool,
    ) -> bool {
        let now = date_time_ymd(year, 1, 1).unix_timestamp();
        chains
            .verify_cached(&chain[0], &chain[1..], now, || verdict.then_some(()).ok_or(()))
            .is_ok()
    }

    #[test]
    fn a_chain_is_cached_while_all_its_certificates_are_valid() {
        let (chains, chain) =
            (ChainCache::default(), [certificate(2030, 2040), certificate(2020, 2035)]);
        assert!(!accepts(&chains, &chain, 2031, false));
        assert!(!accepts(&chains, &chain, 2031, false), "a refusal is not remembered");
        assert!(accepts(&chains, &chain, 2031, true));
        let years = [2029, 2030, 2035, 2036].map(|year| accepts(&chains, &chain, year, false));
        assert_eq!(years, [false, true, true, false]);
        assert!(!accepts(&chains, &chain[..1], 2031, false), "another chain of the same leaf");
    }

    #[test]
    fn the_cache_is_bounded() {
        let chains = ChainCache::default();
        for _ in 0..=CHAINS_MAX {
            assert!(accepts(&chains, &[certificate(2030, 2040)], 2031, true));
        }
        assert!(accepts(&chains, &vec![certificate(2030, 2040); 100], 2031, true));
        assert_eq!(chains.table().len(), 1);
    }
}
