//! Goal: a copied disk gives no host a second vote, and gets its own disk ID without an operator.
//! Method: three stores with instant syncs, on a network from which one host can be cut off.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::majority::{RowSnapshot, Stamp, VotersVersion};

use super::*;

#[derive(Default)]
struct Hosts {
    stores: BTreeMap<MetaserverId, MajorityStore>,
    now: Time,
    isolated: Option<MetaserverId>,
    activated: Vec<MetaserverId>,
    committed: Vec<Voters>,
}

impl Hosts {
    /// Metaserver N starts on the disk `disks[N - 1]`. Without `listed`, the disks are empty.
    fn start(disks: [u64; 3], listed: Option<[u64; 3]>) -> Hosts {
        let ids = [1, 2, 3].map(MetaserverId);
        let snapshot = listed.map(|listed| {
            let current = ids.into_iter().zip(listed.map(VoterDiskId)).collect();
            let version = VotersVersion { origin: 1, changes: 0 };
            let stamp = Stamp { term: Term::default(), batch: 1 };
            RowSnapshot {
                stamp,
                voters: Voters { version, current, next: None },
                rows: Bytes::new(),
            }
        });
        let store = |(id, disk): (MetaserverId, u64)| {
            let options = MajorityOptions {
                id,
                listed: ids.into(),
                process: VoterProcess::default(),
                random: 100 + u64::from(id.0),
                is_disk_intact: false,
            };
            let disk =
                VoterDisk { snapshot: snapshot.clone(), ..VoterDisk::empty(VoterDiskId(disk)) };
            (id, MajorityStore::new(options, disk, Time(0)))
        };
        Hosts { stores: ids.into_iter().zip(disks).map(store).collect(), ..Hosts::default() }
    }

    /// Runs for longer than the startup check and an election.
    fn run(&mut self) {
        for _ in 0..100 {
            self.now += REPORT_INTERVAL;
            let create = MajorityInput::Create { origin: 1, rows: Bytes::new() };
            let mut inputs =
                VecDeque::from_iter(self.stores.keys().map(|&id| (id, create.clone())));
            while let Some((id, input)) = inputs.pop_front() {
                let mut effects = Vec::new();
                self.stores.get_mut(&id).expect("it is listed").handle(
                    self.now,
                    input,
                    &mut effects,
                );
                inputs.extend(effects.into_iter().filter_map(|effect| self.perform(id, effect)));
            }
        }
    }

    fn perform(
        &mut self,
        id: MetaserverId,
        effect: MajorityEffect,
    ) -> Option<(MetaserverId, MajorityInput)> {
        match effect {
            MajorityEffect::Send { to, report }
                if ![Some(id), Some(to)].contains(&self.isolated) =>
            {
                return Some((to, MajorityInput::Report(report)));
            }
            MajorityEffect::Sync(_) => return Some((id, MajorityInput::Synced)),
            MajorityEffect::Activated { .. } => self.activated.push(id),
            MajorityEffect::Voters(voters) => self.committed.push(voters),
            _ => {}
        }
        None
    }

    fn disks(&self) -> Vec<u64> {
        self.stores.values().map(|store| store.disk().id.0).collect()
    }

    fn assert_all_vote_with_distinct_disks(&self) {
        let voters = self.committed.last().expect("a metaserver is active");
        assert_eq!(Vec::from_iter(voters.all().map(|(_, disk)| disk.0)), self.disks());
        assert_eq!(BTreeSet::from_iter(self.disks()).len(), 3, "{voters:?}");
    }
}

#[test]
fn an_isolated_copy_is_no_majority_and_later_joins_with_a_new_disk_id() {
    // The second list is one that version 0.2.0 has committed.
    for listed in [[1, 2, 3], [1, 2, 2]] {
        let mut hosts = Hosts::start([1, 2, 2], Some(listed));
        hosts.isolated = Some(MetaserverId(3));
        hosts.run();
        assert_eq!(hosts.activated, [MetaserverId(1)], "{listed:?}");
        hosts.isolated = None;
        hosts.run();
        hosts.assert_all_vote_with_distinct_disks();
        let mut new_lists = hosts.committed.iter().filter_map(|voters| voters.next.as_ref());
        assert!(new_lists.all(|list| BTreeSet::from_iter(list.values()).len() == 3));
    }
}

#[test]
fn hosts_from_one_machine_image_get_distinct_disk_ids() {
    for listed in [None, Some([1, 1, 1])] {
        let mut hosts = Hosts::start([1, 1, 1], listed);
        // An active metaserver keeps its disk ID, so metaserver 1 has to win the election.
        for isolated in [Some(MetaserverId(2)), None] {
            hosts.isolated = isolated;
            hosts.run();
        }
        hosts.assert_all_vote_with_distinct_disks();
    }
}

#[test]
fn swapped_directories_elect_nobody_and_keep_their_disk_ids() {
    let mut hosts = Hosts::start([1, 3, 2], Some([1, 2, 3]));
    hosts.run();
    assert_eq!((hosts.disks(), hosts.activated), (vec![1, 3, 2], Vec::new()));
}
