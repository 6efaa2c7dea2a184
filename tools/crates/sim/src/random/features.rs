//! The optional features of a random world. Each seed draws its own subset (swarm testing).
//!
//! A feature that is always on can hide a bug that needs its absence, so the share of enabled
//! features is drawn too: some worlds have almost none, and some have almost all.

use std::fmt;
use std::ops::BitOr;
use std::str::FromStr;

use crate::named_enum::named_enum;
use crate::rng::Rng;

named_enum! {
    /// Something that a random world may contain in addition to reads, writes and the basic faults.
    #[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
    pub enum Feature {
        /// Clients watch prefixes and keys, and resume from saved positions.
        Watches = "watches",
        /// Clients append, set bits, change TTLs and store conditionally.
        Updates = "updates",
        /// Clients change several keys atomically.
        Transactions = "transactions",
        /// Clients ask for primary-only acknowledgement.
        PrimaryOnly = "primary-only",
        /// `[[keys]]` rules ask for primary-only acknowledgement.
        KeyRules = "key-rules",
        ConfirmedReads = "confirmed-reads",
        /// Faults and requests pause until workers become idle.
        Idle = "idle",
        /// An operator drains servers, scales, and changes the number of replicas.
        Moves = "moves",
        /// Standby metaservers that share a store take over. No metaserver spawns servers then.
        Standbys = "standbys",
        /// Other files fill the servers' disks, and key sets differ in size.
        Space = "space",
        /// Servers and clones start from old disk images, and at the end the metaserver starts from
        /// an old state. All servers are durable then.
        Images = "images",
        /// The metaserver's state is lost, and an operator rebuilds it.
        Rebuild = "rebuild",
        /// All members of a key set are lost, and an operator reopens it from an old replica.
        Recover = "recover",
        /// All members of a key set are lost, and an operator reopens it empty.
        Revive = "revive",
        /// An operator raises all revisions, as before a restore.
        Raises = "raises",
        /// An operator edits the files of all metaservers, applies settings and revokes
        /// certificates.
        Settings = "settings",
        /// Clients run batches and transactions on any keys. Their coordinators crash and pause.
        CrossShard = "cross-shard",
        /// Clients acquire, renew, revoke and abandon leases, and attach keys to them.
        Leases = "leases",
        /// Clients contend for locks.
        Locks = "locks",
        /// Some store reads are slow, and complete out of order.
        SlowReads = "slow-reads",
        /// Clients use lists, hashes, sorted sets and streams, block on queues, and publish
        /// messages.
        Collections = "collections",
        /// An operator changes `min_write_copies`, and replicates all key sets on all servers.
        Replication = "replication",
        /// Clients count the keys of key sets.
        Counts = "counts",
        /// Stores limit and pause the resyncs that they receive.
        Backpressure = "backpressure",
        /// Redis clients use several sidecars. Only a run that is given an `Application` has them.
        Redis = "redis",
        /// Clients and sidecars stage transactions in tiny parts, page values and move collections.
        Staging = "staging",
        /// Three or five metaservers commit by majority, lose their disks, and are replaced. No
        /// metaserver spawns servers then.
        Majority = "majority",
        /// Some keys are in caches, and servers ask for evictions.
        Caches = "caches",
        /// The sidecars report to the metaserver, and have users that call functions and subscribe.
        Users = "users",
        /// Redis clients move jobs on full servers, whose disks then fill up completely.
        Draining = "draining",
        /// Servers lose ranges of rows, and secondaries compare theirs. All servers are durable
        /// then.
        Damage = "damage",
        /// Some faults outlast the others, and the cluster must recover in spite of them.
        Liveness = "liveness",
        /// An operator creates, changes and deletes namespaces, which Redis clients use meanwhile.
        Namespaces = "namespaces",
        /// The fields of hashes get TTLs. It needs `Collections`.
        FieldTtls = "field-ttls",
    }
}

/// A set of features. Its text is a comma-separated list of names, `all` or `none`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Features(u64);

impl Features {
    pub const NONE: Features = Features(0);
    pub const ALL: Features = Features((1 << Feature::ALL.len()) - 1);

    #[must_use]
    pub fn has(self, feature: Feature) -> bool {
        self.0 & Features::from(feature).0 != 0
    }

    pub fn iter(self) -> impl Iterator<Item = Feature> {
        Feature::ALL.into_iter().filter(move |it| self.has(*it))
    }

    #[must_use]
    pub fn without(self, other: Features) -> Features {
        Features(self.0 & !other.0)
    }

    /// The subset whose operations use system rows.
    #[must_use]
    pub fn with_system_rows(self) -> Features {
        use Feature::{Collections, Counts, CrossShard, Leases, Locks};
        let needs = |it: &Feature| matches!(it, CrossShard | Leases | Locks | Collections | Counts);
        self.iter().filter(needs).collect()
    }

    /// A world has one store for its metaservers. Of two, it keeps the one that is `forced`, and
    /// otherwise the majority store if its seed is even.
    pub(crate) fn with_one_store(self, seed: u64, forced: Features) -> Features {
        use Feature::{Majority, Standbys};
        let dropped = match (forced.has(Majority), forced.has(Standbys)) {
            _ if !self.has(Majority) || !self.has(Standbys) => return self,
            (true, false) => Standbys,
            (false, true) => Majority,
            _ if seed.is_multiple_of(2) => Standbys,
            _ => Majority,
        };
        self.without(dropped.into())
    }

    pub(crate) fn draw(rng: &mut Rng) -> Features {
        let share = [100_000, 500_000, 500_000, 900_000][rng.below(4) as usize];
        // These force durable servers, and worlds with the in-memory engine need their share.
        let share_of = |feature| match feature {
            Feature::Images | Feature::Damage => share / 2,
            _ => share,
        };
        // These have their own generator, so that they do not change the rest of a seed's world.
        let mut own = Rng::new(rng.clone().next_u64() ^ u64::from_be_bytes(*b"liveness"));
        let is_drawn = |feature: &Feature| match feature {
            Feature::Liveness | Feature::Namespaces | Feature::FieldTtls => own.chance(500_000),
            _ => rng.chance(share_of(*feature)),
        };
        Feature::ALL.into_iter().filter(is_drawn).collect()
    }
}

impl From<Feature> for Features {
    fn from(feature: Feature) -> Features {
        Features(1 << feature as u32)
    }
}

impl BitOr for Features {
    type Output = Features;

    fn bitor(self, other: Features) -> Features {
        Features(self.0 | other.0)
    }
}

impl FromIterator<Feature> for Features {
    fn from_iter<I: IntoIterator<Item = Feature>>(features: I) -> Features {
        features.into_iter().fold(Features::NONE, |all, it| all | it.into())
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Features::NONE => f.write_str("none"),
            Features::ALL => f.write_str("all"),
            some => f.write_str(&some.iter().map(Feature::name).collect::<Vec<_>>().join(",")),
        }
    }
}

impl FromStr for Features {
    type Err = String;

    fn from_str(text: &str) -> Result<Features, String> {
        let by_name = |name: &str| {
            // The name in version 0.2.0.
            let name = if name.trim() == "format-3" { "staging" } else { name.trim() };
            Feature::ALL.into_iter().find(|it| it.name() == name).ok_or_else(|| {
                let names = Feature::ALL.map(Feature::name).join(", ");
                format!("unknown feature '{name}': use all, none, or a list of {names}")
            })
        };
        match text {
            "all" => Ok(Features::ALL),
            "none" => Ok(Features::NONE),
            names => names.split(',').map(by_name).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: every pair of features occurs together and apart, and a set survives its text form.
    //! Method: the sets of a few hundred draws.

    use super::*;

    #[test]
    fn every_pair_is_drawn_together_and_apart() {
        let mut rng = Rng::new(1);
        let drawn: Vec<Features> = (0..200).map(|_| Features::draw(&mut rng)).collect();
        for one in Feature::ALL {
            for other in Feature::ALL.into_iter().filter(|it| *it != one) {
                assert!(drawn.iter().any(|it| it.has(one) && it.has(other)));
                assert!(drawn.iter().any(|it| it.has(one) && !it.has(other)));
            }
        }
        for features in drawn.into_iter().chain([Features::ALL, Features::NONE]) {
            assert_eq!(features.to_string().parse(), Ok(features));
        }
        assert!("moves,typo".parse::<Features>().is_err_and(|it| it.contains("'typo'")));
    }
}
