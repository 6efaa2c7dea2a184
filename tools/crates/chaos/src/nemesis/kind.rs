//! The kinds of faults, as named by `--nemesis`.

use std::fmt;

use clap::ValueEnum;

/// A kind of fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, ValueEnum)]
pub enum FaultKind {
    /// Partition two nodes, in one or both directions.
    Cut,
    /// Repeatedly cut and restore a link.
    Flap,
    /// Partition a node from all others.
    Isolate,
    /// Drop 1 to 30 % of the packets of one node or of all nodes.
    Loss,
    /// Delay packets with jitter, which reorders them.
    Delay,
    /// Duplicate packets.
    Duplicate,
    /// Corrupt packets, which QUIC must discard.
    Corrupt,
    /// Limit a link's bandwidth, and drop the excess.
    Rate,
    /// `kill -9` a server, and restart it immediately or after a delay, with or without its disk.
    Kill,
    /// SIGSTOP a server for longer than its lease and grace period, then SIGCONT.
    Pause,
    /// `kill -9` the metaserver, and restart it after a delay.
    KillMeta,
    /// SIGSTOP the metaserver, then SIGCONT.
    PauseMeta,
    /// Rolling restart of all servers with SIGTERM.
    Restart,
    /// Drain a server, then refill it.
    Drain,
    /// Forbid a server, then let it rejoin with or without its replicas.
    Join,
    /// Temporarily add one replica to each key set.
    Copies,
    /// Require all replicas for writes, kill a server, and lower the requirement again.
    Floor,
    /// Move all primaries to one server, then rebalance.
    Rebalance,
    /// Kill a server, pause another, kill the metaserver and degrade the network, all at once.
    Storm,
    /// Damage the tables and logs of a server that is running, stopped or being resynced.
    Disk,
    /// Damage the files of one of three metaservers. Needs `--hosts`.
    MetaDisk,
    /// Repeatedly cut the power of all disks and processes. Cannot be combined with other faults.
    Power,
}

impl FaultKind {
    /// The kinds that can be combined. Power cuts run alone, because they leave no running process.
    pub const ALL: [FaultKind; 21] = [
        FaultKind::Cut,
        FaultKind::Flap,
        FaultKind::Isolate,
        FaultKind::Loss,
        FaultKind::Delay,
        FaultKind::Duplicate,
        FaultKind::Corrupt,
        FaultKind::Rate,
        FaultKind::Kill,
        FaultKind::Pause,
        FaultKind::KillMeta,
        FaultKind::PauseMeta,
        FaultKind::Restart,
        FaultKind::Drain,
        FaultKind::Join,
        FaultKind::Copies,
        FaultKind::Floor,
        FaultKind::Rebalance,
        FaultKind::Storm,
        FaultKind::Disk,
        FaultKind::MetaDisk,
    ];

    /// Whether this fault makes an affected key set unavailable. Lost, delayed, duplicated, corrupt
    /// and rate-limited packets only slow it down; a graceful stop and an absent metaserver have no
    /// effect.
    pub fn blocks(self) -> bool {
        match self {
            FaultKind::Cut
            | FaultKind::Flap
            | FaultKind::Isolate
            | FaultKind::Kill
            | FaultKind::Pause
            | FaultKind::Floor
            | FaultKind::Storm => true,
            FaultKind::Power => true,
            FaultKind::Loss
            | FaultKind::Delay
            | FaultKind::Duplicate
            | FaultKind::Corrupt
            | FaultKind::Rate
            | FaultKind::KillMeta
            | FaultKind::PauseMeta
            | FaultKind::Restart
            | FaultKind::Drain
            | FaultKind::Join
            | FaultKind::Copies
            | FaultKind::Disk
            | FaultKind::MetaDisk
            | FaultKind::Rebalance => false,
        }
    }

    /// Whether this fault makes a share of the packets useless.
    pub fn loses_packets(self) -> bool {
        matches!(self, FaultKind::Loss | FaultKind::Corrupt)
    }

    /// Whether this fault damages files.
    pub fn is_damage(self) -> bool {
        matches!(self, FaultKind::Disk | FaultKind::MetaDisk)
    }

    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Cut => "cut",
            FaultKind::Flap => "flap",
            FaultKind::Isolate => "isolate",
            FaultKind::Loss => "loss",
            FaultKind::Delay => "delay",
            FaultKind::Duplicate => "duplicate",
            FaultKind::Corrupt => "corrupt",
            FaultKind::Rate => "rate",
            FaultKind::Kill => "kill",
            FaultKind::Pause => "pause",
            FaultKind::KillMeta => "kill-meta",
            FaultKind::PauseMeta => "pause-meta",
            FaultKind::Restart => "restart",
            FaultKind::Drain => "drain",
            FaultKind::Join => "join",
            FaultKind::Copies => "copies",
            FaultKind::Floor => "floor",
            FaultKind::Rebalance => "rebalance",
            FaultKind::Storm => "storm",
            FaultKind::Disk => "disk",
            FaultKind::MetaDisk => "meta-disk",
            FaultKind::Power => "power",
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
