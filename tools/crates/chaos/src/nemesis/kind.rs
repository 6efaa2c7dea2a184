//! The kinds of faults, as named by `--nemesis`.

use std::fmt;

use clap::ValueEnum;

/// A kind of fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, ValueEnum)]
pub enum FaultKind {
    /// A link between two nodes cut, one way or both.
    Cut,
    /// A link that comes and goes.
    Flap,
    /// A node cut off from all others.
    Isolate,
    /// 1 to 30 % of the packets of a node, or of all nodes, lost.
    Loss,
    /// Packets late, each by its own measure, so that they overtake each other.
    Delay,
    /// Packets that arrive twice.
    Duplicate,
    /// Packets with wrong bytes, which QUIC must discard.
    Corrupt,
    /// A slow line that drops what it cannot carry.
    Rate,
    /// `kill -9` of a server, which comes back at once or a little later, with its disk or without.
    Kill,
    /// SIGSTOP of a server beyond lease and grace, and SIGCONT.
    Pause,
    /// `kill -9` of the metaserver, which comes back a little later.
    KillMeta,
    /// SIGSTOP of the metaserver, and SIGCONT.
    PauseMeta,
    /// SIGTERM of every server, one after the other.
    Restart,
    /// A server emptied by an administrator, and given its share again.
    Drain,
    /// A server forbidden by an administrator, which joins again with or without copies left.
    Join,
    /// One more copy of each key set, for a while.
    Copies,
    /// All primaries moved to one server, and a rebalancing.
    Rebalance,
    /// A killed server, a paused one, a dead metaserver and a bad network, all at once.
    Storm,
    /// The power of all disks cut, and every process gone with it, again and again. Goes alone.
    Power,
}

impl FaultKind {
    /// The kinds that can be combined. Power cuts run alone, because they leave no running process.
    pub const ALL: [FaultKind; 18] = [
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
        FaultKind::Rebalance,
        FaultKind::Storm,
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
            | FaultKind::Rebalance => false,
        }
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
            FaultKind::Rebalance => "rebalance",
            FaultKind::Storm => "storm",
            FaultKind::Power => "power",
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
