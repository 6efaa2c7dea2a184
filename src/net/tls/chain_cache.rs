//! Certificate chains that were accepted, so that their signatures are checked once.
//!
//! The programs of a service show the same chain, and a client meets the same servers again. The
//! verdict on a chain depends only on its bytes, the trusted authorities and the time. Renewed
//! credentials begin with an empty table, and an entry holds only while every certificate of its
//! chain is valid. A peer still proves in each handshake that it has the chain's private key.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustls::pki_types::CertificateDer;

use super::certificate::PeerCertificate;

/// Chains that are kept, and the bytes of the longest one.
const CHAINS_MAX: usize = 256;
const CHAIN_BYTES_MAX: usize = 8 << 10;

/// When all certificates of a chain are valid, in seconds since 1970.
type Table = BTreeMap<Vec<Vec<u8>>, RangeInclusive<i64>>;

/// The chains that one verifier has accepted.
#[derive(Debug, Default)]
pub(crate) struct Chains(Mutex<Table>);

impl Chains {
    /// Accepts a chain that `verify` has accepted before, or calls it.
    ///
    /// # Errors
    /// Those of `verify`.
    pub(crate) fn judge<T, E>(
        &self,
        leaf: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: i64,
        verify: impl FnOnce() -> Result<T, E>,
    ) -> Result<(), E> {
        let chain: Vec<Vec<u8>> = [leaf].into_iter().chain(between).map(|it| it.to_vec()).collect();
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

    fn table(&self) -> MutexGuard<'_, Table> {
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
    //! Goal: only the very chain that was accepted is spared its check, and only while it is valid.
    //! Method: certificates with known years, and a verifier whose verdict the test chooses.

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    fn certificate(from: i32, until: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.not_before = date_time_ymd(from, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        params.self_signed(&KeyPair::generate().expect("a key")).expect("a certificate").into()
    }

    /// Whether `chain` is accepted at the start of `year`, where a check gives `verdict`.
    fn accepts(chains: &Chains, chain: &[CertificateDer<'_>], year: i32, verdict: bool) -> bool {
        let now = date_time_ymd(year, 1, 1).unix_timestamp();
        chains.judge(&chain[0], &chain[1..], now, || verdict.then_some(()).ok_or(())).is_ok()
    }

    #[test]
    fn a_chain_is_remembered_while_all_of_it_is_valid() {
        let (chains, chain) =
            (Chains::default(), [certificate(2030, 2040), certificate(2020, 2035)]);
        assert!(!accepts(&chains, &chain, 2031, false));
        assert!(!accepts(&chains, &chain, 2031, false), "a refusal is not remembered");
        assert!(accepts(&chains, &chain, 2031, true));
        let years = [2029, 2030, 2035, 2036].map(|year| accepts(&chains, &chain, year, false));
        assert_eq!(years, [false, true, true, false]);
        assert!(!accepts(&chains, &chain[..1], 2031, false), "another chain of the same leaf");
    }

    #[test]
    fn the_table_is_bounded() {
        let chains = Chains::default();
        for _ in 0..=CHAINS_MAX {
            assert!(accepts(&chains, &[certificate(2030, 2040)], 2031, true));
        }
        assert!(accepts(&chains, &vec![certificate(2030, 2040); 100], 2031, true));
        assert_eq!(chains.table().len(), 1);
    }
}
