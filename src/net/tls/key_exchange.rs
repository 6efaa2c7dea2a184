//! The hybrid key exchange X25519MLKEM768, with secrets from [`KernelRandom`].
//!
//! rustls's implementation calls AWS-LC's random number generator, which `random` avoids. This one
//! is interoperable with it. AWS-LC still computes X25519 and the ML-KEM decapsulation. It has no
//! safe interface that takes a seed for ML-KEM key generation and encapsulation, so libcrux
//! computes those two.
//!
//! ```text
//!   client's share:  ML-KEM public key (1,184 bytes)  | X25519 public key (32 bytes)
//!   server's share:  ML-KEM ciphertext (1,088 bytes)  | X25519 public key (32 bytes)
//!   shared secret:   ML-KEM secret (32 bytes)         | X25519 secret (32 bytes)
//! ```

use aws_lc_rs::agreement::{self, PrivateKey, PublicKey, UnparsedPublicKey, X25519};
use aws_lc_rs::kem::{DecapsulationKey, ML_KEM_768};
use libcrux_ml_kem::mlkem768::{self, MlKem768Ciphertext, MlKem768PublicKey};
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

use super::random::KernelRandom;

const X25519_BYTES: usize = 32;

const INVALID_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

#[derive(Debug)]
pub(crate) struct HybridKeyExchange;

impl SupportedKxGroup for HybridKeyExchange {
    /// Starts the client's side.
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let x25519 = X25519Pair::generate()?;
        let pair = mlkem768::generate_key_pair(KernelRandom::array()?);
        let ml_kem = DecapsulationKey::new(&ML_KEM_768, pair.sk()).map_err(generation_failed)?;
        let share = [pair.pk(), x25519.public.as_ref()].concat();
        Ok(Box::new(ClientKeys { x25519, ml_kem, share }))
    }

    /// Runs the server's side.
    fn start_and_complete(&self, share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (ml_kem, peer) = share.split_last_chunk::<X25519_BYTES>().ok_or(INVALID_SHARE)?;
        let ml_kem = MlKem768PublicKey::try_from(ml_kem).ok();
        // FIPS 203, section 7.2, requires this check.
        let ml_kem = ml_kem.filter(mlkem768::validate_public_key).ok_or(INVALID_SHARE)?;
        let x25519 = X25519Pair::generate()?;
        let classical = x25519.agree(peer)?;
        let (ciphertext, secret) = mlkem768::encapsulate(&ml_kem, KernelRandom::array()?);
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: [ciphertext.as_ref(), x25519.public.as_ref()].concat(),
            secret: [&secret, classical.secret_bytes()].concat().into(),
        })
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

/// The ephemeral keys of a client that waits for the server's share.
struct ClientKeys {
    x25519: X25519Pair,
    ml_kem: DecapsulationKey,
    share: Vec<u8>,
}

impl ActiveKeyExchange for ClientKeys {
    fn complete(self: Box<Self>, share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, peer) = share.split_last_chunk::<X25519_BYTES>().ok_or(INVALID_SHARE)?;
        if ciphertext.len() != MlKem768Ciphertext::len() {
            return Err(INVALID_SHARE);
        }
        let classical = self.x25519.agree(peer)?;
        let secret = self.ml_kem.decapsulate(ciphertext.into()).map_err(|_| INVALID_SHARE)?;
        Ok([secret.as_ref(), classical.secret_bytes()].concat().into())
    }

    /// Also offers X25519 alone, which saves a round trip with an etcd or Redis server that has no
    /// ML-KEM.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((NamedGroup::X25519, self.x25519.public.as_ref()))
    }

    fn complete_hybrid_component(self: Box<Self>, share: &[u8]) -> Result<SharedSecret, Error> {
        self.x25519.agree(share.try_into().map_err(|_| INVALID_SHARE)?)
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

struct X25519Pair {
    private: PrivateKey,
    public: PublicKey,
}

impl X25519Pair {
    /// Any 32 bytes are a private key (RFC 7748, section 6.1).
    fn generate() -> Result<X25519Pair, Error> {
        let secret = KernelRandom::array::<X25519_BYTES>()?;
        let private = PrivateKey::from_private_key(&X25519, &secret).map_err(generation_failed)?;
        let public = private.compute_public_key().map_err(generation_failed)?;
        Ok(X25519Pair { private, public })
    }

    /// AWS-LC rejects a public key of low order, which would make the secret zero.
    fn agree(&self, peer: &[u8; X25519_BYTES]) -> Result<SharedSecret, Error> {
        let peer = UnparsedPublicKey::new(&X25519, peer);
        agreement::agree(&self.private, peer, INVALID_SHARE, |secret| Ok(secret.into()))
    }
}

fn generation_failed(error: impl std::error::Error) -> Error {
    Error::General(format!("cannot generate an ephemeral key: {error}"))
}

#[cfg(test)]
mod tests {
    //! Goal: the key exchange agrees with rustls's, which older versions of Tandem use. It uses
    //! fresh keys, and rejects malformed shares.
    //! Method: run each side against both implementations, and damage valid shares.

    use rustls::crypto::aws_lc_rs::kx_group;

    use super::*;

    #[test]
    fn both_sides_agree_with_rustls() {
        let both: [&dyn SupportedKxGroup; 2] = [&HybridKeyExchange, kx_group::X25519MLKEM768];
        for (client, server) in both.iter().flat_map(|client| both.map(|it| (client, it))) {
            let keys = client.start().expect("keys");
            let reply = server.start_and_complete(keys.pub_key()).expect("a valid share");
            let secret = keys.complete(&reply.pub_key).expect("a valid share");
            assert_eq!(secret.secret_bytes(), reply.secret.secret_bytes());
        }
    }

    #[test]
    fn a_server_may_select_x25519_alone() {
        let keys = HybridKeyExchange.start().expect("keys");
        let (_, share) = keys.hybrid_component().expect("an X25519 share");
        let reply = kx_group::X25519.start_and_complete(share).expect("a valid share");
        let secret = keys.complete_hybrid_component(&reply.pub_key).expect("a valid share");
        assert_eq!(secret.secret_bytes(), reply.secret.secret_bytes());
    }

    #[test]
    fn both_parts_of_every_share_are_fresh() {
        let client = || HybridKeyExchange.start().expect("keys").pub_key().to_vec();
        let share = client();
        let server = || HybridKeyExchange.start_and_complete(&share).expect("a reply").pub_key;
        for (one, other) in [(client(), client()), (server(), server())] {
            let x25519 = one.len() - X25519_BYTES;
            assert_ne!(one[..x25519], other[..x25519]);
            assert_ne!(one[x25519..], other[x25519..]);
        }
    }

    #[test]
    fn malformed_shares_are_rejected() {
        let damaged = |share: &[u8]| {
            let low_order = [&share[..share.len() - X25519_BYTES], &[0; X25519_BYTES]].concat();
            vec![Vec::new(), share[1..].to_vec(), [share, &[0]].concat(), low_order]
        };
        let start = || HybridKeyExchange.start().expect("keys");
        let share = start().pub_key().to_vec();
        let above_modulus = [&[0xff; 3], &share[3..]].concat();
        for share in damaged(&share).into_iter().chain([above_modulus]) {
            assert_eq!(HybridKeyExchange.start_and_complete(&share).err(), Some(INVALID_SHARE));
        }
        let reply = HybridKeyExchange.start_and_complete(&share).expect("a valid share");
        for share in damaged(&reply.pub_key) {
            assert_eq!(start().complete(&share).err(), Some(INVALID_SHARE));
        }
    }
}
