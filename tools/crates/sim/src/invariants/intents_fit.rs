//! The parts that the replicas on one server hold fit in its free space twice (rule 79).
//!
//! The primaries decide concurrently, so the newest part of each transaction may exceed the space.
//! The check also omits what no primary has checked for this server: parts that only remove data,
//! and those from before the current epoch.

use std::collections::BTreeMap;

use tandem_protocol::message::{BatchRole, Command, Step, TransactionNonce};
use tandem_protocol::system::ResidentKey;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, KeySet};

use super::Invariant;
use crate::oracle::commits::Commit;
use crate::oracle::{Fact, GroundTruth};
use crate::storage::intent_space::IntentSpace;

#[derive(Clone, Debug, Default)]
pub struct IntentsFit {
    /// `None` while the space is unlimited.
    pub space: Option<IntentSpace>,
    /// Whether a segment may add data, by the number of its first part.
    segments: BTreeMap<(KeySet, TransactionNonce, u32), bool>,
    /// The sizes of the parts of each intent whose resolution has not begun.
    parts: BTreeMap<(KeySet, TransactionNonce, Epoch), Vec<u64>>,
}

impl Invariant for IntentsFit {
    const NAME: &'static str = "intents-fit";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        let (Some(_), &Fact::Received { set, command: Command::Batch(command) }) =
            (self.space, fact)
        else {
            return Ok(());
        };
        let (nonce, first_part) = match command.role {
            BatchRole::Upload { nonce, first_part, .. } => (nonce, first_part),
            BatchRole::Stage { id, first_part, .. } => (id.nonce, first_part),
            _ => return Ok(()),
        };
        let stores = command.batch.steps.iter().any(Step::stores);
        *self.segments.entry((set, nonce, first_part)).or_default() |= stores;
        Ok(())
    }

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let (Some(space), &Commit { set, ref entry, .. }) = (self.space, commit) else {
            return Ok(());
        };
        for nonce in entry.deleted_intents().filter_map(ResidentKey::intent_nonce) {
            self.parts.retain(|key, _| (key.0, key.1) != (set, nonce));
        }
        let Some((ResidentKey::IntentPart(nonce, number), part)) = entry.new_intent_row() else {
            return Ok(());
        };
        let segment = self.segments.range((set, nonce, 0)..=(set, nonce, number)).next_back();
        if segment.is_some_and(|(_, stores)| *stores) {
            let bytes = part.encode().len() as u64;
            self.parts.entry((set, nonce, entry.id.epoch)).or_default().push(bytes);
        }
        self.parts.retain(|(set, _, epoch), _| truth.configurations[set].epoch == *epoch);
        for server in truth.configurations[&set].members().map(|member| member.server) {
            let held = self.parts.iter().filter(|((set, ..), _)| {
                truth.configurations[set].members().any(|member| member.server == server)
            });
            let bytes: u64 = held.flat_map(|(_, parts)| parts.iter().rev().skip(1)).sum();
            let free = space.free_at(server).with_reserve;
            if 2 * bytes > free {
                return Err(format!("leaves {bytes} bytes of parts in {free} bytes at {server}"));
            }
        }
        Ok(())
    }
}
