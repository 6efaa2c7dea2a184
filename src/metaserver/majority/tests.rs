//! Goal: metaservers whose disks are all slow still elect an active one.
//! Method: three stores on a perfect network, with a fixed duration for every sync.

use std::collections::VecDeque;

use super::*;

fn elects_within_a_minute(sync: Span) -> bool {
    let listed = BTreeSet::from([1, 2, 3].map(MetaserverId));
    let mut stores = [1, 2, 3].map(|id| {
        let options = MajorityOptions {
            id: MetaserverId(id),
            listed: listed.clone(),
            process: VoterProcess::default(),
            random: id.into(),
            is_disk_intact: true,
        };
        MajorityStore::new(options, VoterDisk::empty(VoterDiskId(id.into())), Time(0))
    });
    let mut sync_ends: [Option<Time>; 3] = [None; 3];
    for now in (0..1_200).map(|step| Time(0) + Span::from_millis(50 * step)) {
        let mut inputs =
            VecDeque::from([(0, MajorityInput::Create { origin: 1, rows: Bytes::new() })]);
        for (index, end) in sync_ends.iter_mut().enumerate() {
            let is_synced = end.take_if(|end| *end <= now).is_some();
            inputs.push_back((
                index,
                if is_synced { MajorityInput::Synced } else { MajorityInput::Tick },
            ));
        }
        while let Some((index, input)) = inputs.pop_front() {
            let mut effects = Vec::new();
            stores[index].handle(now, input, &mut effects);
            for effect in effects {
                match effect {
                    MajorityEffect::Send { to, report } => {
                        inputs.push_back((usize::from(to.0) - 1, MajorityInput::Report(report)));
                    }
                    MajorityEffect::Sync(_) => sync_ends[index] = Some(now + sync),
                    MajorityEffect::Activated { .. } => return true,
                    _ => {}
                }
            }
        }
    }
    false
}

#[test]
fn equally_slow_disks_elect_a_metaserver() {
    for ms in [10, 1_500, 2_500, 5_000] {
        assert!(elects_within_a_minute(Span::from_millis(ms)), "syncs of {ms} ms");
    }
}
