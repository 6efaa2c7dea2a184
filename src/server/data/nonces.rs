//! Replaces the transaction nonces of clients with their hashes (rule 36).
//!
//! Whoever knows a nonce can abort the transaction's intents, even after its commit. A client that
//! may only read can see the stored intents, as a backup does. So key sets store the hash, and only
//! the coordinator knows the preimage. Servers call each other with the stored nonce.

use aws_lc_rs::digest::{SHA256, digest};
use tandem_protocol::message::{
    BatchRole, Command, Decision, Requirement, Resolution, TransactionNonce,
};
use tandem_protocol::types::Revision;

/// Converts the nonces in a coordinator's command to their stored form.
#[inline]
pub fn hash_nonces(command: &mut Command) {
    match command {
        Command::Batch(it) => {
            match &mut it.role {
                BatchRole::Prepare { id, .. }
                | BatchRole::Commit { id, .. }
                | BatchRole::Stage { id, .. } => id.nonce = hash(id.nonce),
                BatchRole::Upload { nonce, .. } => *nonce = hash(*nonce),
                BatchRole::Standalone | BatchRole::Script(_) => {}
            }
            if let Some(first) = it.batch.conditions.first_mut()
                && let Requirement::Reserved(reservation, _) = &mut first.requires
            {
                reservation.nonce = hash(reservation.nonce);
            }
        }
        Command::KeepAlive { nonce, .. } => *nonce = hash(*nonce),
        Command::Resolve(it) => {
            for Resolution { nonce, decision } in &mut it.resolutions {
                *nonce = hash(*nonce);
                // Only a record key set needs a confirmation, which can cost an entry (rule 40). A
                // resolution needs no permission and has no rate limit, so a client gets none.
                if let Decision::Commit { intent, .. } = decision {
                    *intent = Revision::default();
                }
            }
        }
        _ => {}
    }
}

/// The first half of the SHA-256. All servers of all versions must agree on this function.
fn hash(TransactionNonce(nonce): TransactionNonce) -> TransactionNonce {
    let digest = digest(&SHA256, &nonce.to_le_bytes());
    TransactionNonce(u128::from_le_bytes(std::array::from_fn(|index| digest.as_ref()[index])))
}

#[cfg(test)]
mod tests {
    //! Goal: the stored form of a nonce never changes, and a client cannot force a log entry.
    //! Method: the output of `head -c 16 /dev/zero | sha256sum`, and a resolution beyond any log.

    use tandem_protocol::message::ResolveCommand;
    use tandem_protocol::types::{KeySet, Op};

    use super::*;

    #[test]
    fn a_client_cannot_name_an_intent_beyond_the_log() {
        let record = Revision { op: Op(u64::MAX), ..Revision::default() };
        let resolve = |nonce, intent| {
            let decision = Decision::Commit { record, intent };
            let resolutions = vec![Resolution { nonce, decision }];
            Command::Resolve(Box::new(ResolveCommand { set: KeySet(0), resolutions }))
        };
        let mut command = resolve(TransactionNonce(1), record);
        hash_nonces(&mut command);
        assert_eq!(command, resolve(hash(TransactionNonce(1)), Revision::default()));
    }

    #[test]
    fn the_hash_is_a_truncated_sha_256() {
        let expected = 0x3747_08ff_f771_9dd5_979e_c875_d56c_d228_u128.swap_bytes();
        assert_eq!(hash(TransactionNonce(0)), TransactionNonce(expected));
    }
}
