//! The kinds of problems, and the section of `docs/runbook.md` for each.

macro_rules! problem_kinds {
    ($($kind:ident => $section:literal,)*) => {
        /// Among problems of equal severity, an earlier kind matters more.
        #[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
        pub enum ProblemKind {
            $($kind,)*
        }

        impl ProblemKind {
            #[cfg(test)]
            pub const ALL: &[ProblemKind] = &[$(ProblemKind::$kind,)*];

            /// The anchor of the runbook's section.
            pub fn runbook_section(self) -> &'static str {
                match self {
                    $(ProblemKind::$kind => $section,)*
                }
            }
        }
    };
}

problem_kinds! {
    StateLost => "the-metaservers-state-is-lost",
    NotInitialized => "start-here",
    KeySetsLost => "key-sets-are-lost",
    KeySetsUnavailable => "key-sets-are-unavailable",
    KeySetsReadOnly => "a-server-is-down",
    WritesLost => "key-sets-are-lost",
    KeysDamaged => "keys-are-damaged-on-every-replica",
    HostDown => "a-host-is-lost",
    ServerDown => "a-server-is-down",
    MetaserverSpace => "a-disk-is-full",
    ServerSpace => "a-disk-is-full",
    ServerUnreachable => "a-server-is-unreachable",
    SlowDisk => "requests-are-slow",
    SidecarsSilent => "a-sidecar-is-silent",
    NamespaceFull => "a-namespace-is-full",
    NamespaceOffline => "a-namespace-is-offline",
    RepairBlocked => "a-repair-is-blocked",
    Rebuilding => "a-server-is-down",
    UnderReplicated => "a-repair-is-blocked",
    TransactionsBlocked => "key-sets-are-unavailable",
    MetaserverMissing => "a-metaserver-is-missing",
    StandbysUnknown => "a-metaserver-is-missing",
    DamageFound => "a-scrub-finds-damage",
    Certificate => "a-certificate-expires",
    ClockSkew => "clocks-differ",
    Settings => "start-here",
    BackupOld => "backups-are-old",
    ScrubOverdue => "a-scrub-finds-damage",
    Placement => "the-cluster-is-at-risk",
    NoFailureTolerated => "the-cluster-is-at-risk",
    ChannelMismatch => "the-cluster-is-at-risk",
    NoBackup => "backups-are-old",
}
